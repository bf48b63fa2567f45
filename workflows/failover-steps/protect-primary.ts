/** Backs up the new primary after a failover or failback. */
import { CancellationScope, condition, upsertMemo } from '@temporalio/workflow'
import type { FailoverReport, UnprotectedSource } from '../../src/contract/failover.ts'
import type { StepId } from '../../src/contract/steps.ts'
import { startChildRun } from '../lib/define-workflow.ts'
import { rootFailure } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'
import type { SwitchJob } from './step-runner.ts'

/**
 * How long a failover waits for the backup. A longer backup continues alone, so that the failover can report its
 * result.
 */
const MAX_WAIT_MS = 120_000

/**
 * Records in the memo of the run that the new primary needs a backup. The status reports a P1 until one exists, however
 * the run ends.
 */
export function markUnprotected(job: SwitchJob): void {
  const { source } = job.plan
  if (source === undefined || isRehearsal() || job.isUnprotected) return
  job.isUnprotected = true
  upsertMemo({ unprotected: { source, since: new Date().toISOString() } satisfies UnprotectedSource })
}

/**
 * Backs up the new primary, and also archives a segment if it has no standby. A failure degrades the run. Call this
 * function without holding locks, so that the next switch can preempt the backup.
 *
 * @param source - The source to back up. By default, a backup is taken only if `markUnprotected` was called.
 */
export async function protectNewPrimary(
  { run, steps, plan, isUnprotected }: SwitchJob,
  source = isUnprotected ? plan.source : undefined,
): Promise<FailoverReport['protection']> {
  const { to, epoch } = plan
  if (source === undefined) return undefined
  run.phase('backup')
  const protection: FailoverReport['protection'] = {}
  const pending = new Set<StepId>()
  const start = <T>(
    name: StepId,
    startChild: (id: string) => Promise<{ result(): Promise<T> }>,
    record: (result: T) => string,
  ) => {
    pending.add(name)
    // The epoch makes the ID unique, because the child of an earlier failover may still run.
    const execute = async () => (await startChild(`${name}-${epoch}`)).result()
    CancellationScope.nonCancellable(() => run.step(name, execute, { describe: record }))
      .catch((error: unknown) =>
        steps.waive(name, `${rootFailure(error).reason}. To protect ${to}: holdfast backup ${source}`),
      )
      .finally(() => pending.delete(name))
  }
  const options = { parentClosePolicy: 'ABANDON' } as const
  if (isUnprotected)
    start(
      'walSwitch',
      (id) => startChildRun('walSwitch', id, { source }, options),
      ({ segment }) => (protection.segment = segment),
    )
  start(
    'backup',
    (id) => startChildRun('backup', id, { source, kind: 'post_failover', wait: true }, options),
    ({ id }) => (protection.backup = id),
  )

  // With a standby there is no emergency, so a long backup must not degrade the run.
  const isDone = () => pending.size === 0
  await run.waitCancellably(() => (isUnprotected ? condition(isDone, MAX_WAIT_MS) : condition(isDone)))
  for (const name of pending)
    steps.waive(name, `it has not finished yet, and continues. To see when ${to} is protected: holdfast status`)
  return protection
}
