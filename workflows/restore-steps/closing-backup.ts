/** The backup that ends a repair. Without it, the newest backup would still contain the mistake. */
import { CancellationScope, condition, workflowInfo } from '@temporalio/workflow'
import { attributeWarnings } from '../../src/core/warnings.ts'
import { startChildRun } from '../lib/define-workflow.ts'
import { rootFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'

/**
 * How long a repair waits for the backup. A longer backup continues alone, so that the repair can report its result.
 */
const MAX_WAIT_MS = 120_000

/**
 * Backs up the repaired source. A failure degrades the run. Call this function without holding locks, so that the next
 * repair can preempt the backup. A parent workflow, such as a migration or the recovery of a set, decides itself when
 * to take a backup.
 *
 * @returns The ID of the recovery point, or undefined if the backup failed or still runs.
 */
export async function takeClosingBackup(run: Run, source: string, description: string): Promise<string | undefined> {
  if (workflowInfo().parent) return undefined
  run.phase('backup')
  const input = { source, kind: 'post_restore', description, wait: true } as const
  const backUp = async () =>
    (await startChildRun('backup', 'closing', input, { parentClosePolicy: 'ABANDON' })).result()

  // The repair is complete, so a cancellation only ends the wait.
  let isDone = false
  let id: string | undefined
  CancellationScope.nonCancellable(() => run.step('closingBackup', backUp, { describe: ({ id }) => id }))
    .then(
      (backup) => {
        id = backup.id
        const isUnsafe = ({ id }: { id: string }) => id === 'verification-failed' || id === 'not-replicated'
        run.addWarnings(attributeWarnings('closing backup', backup.warnings.filter(isUnsafe)))
      },
      (error: unknown) =>
        run.warn(
          'step-failed',
          `No backup has this repair yet: ${rootFailure(error).reason}. Take one now: holdfast backup ${source}`,
        ),
    )
    .finally(() => (isDone = true))
  await condition(() => isDone, MAX_WAIT_MS).catch(() => {})
  if (isDone) return id

  run.setStep('closingBackup', 'skipped', 'it continues as a run of its own')
  run.notes.push(
    `The backup of the repaired data continues. To see when it has finished: holdfast run show ${workflowInfo().workflowId}/closing`,
  )
  return undefined
}
