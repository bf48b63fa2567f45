/** The workflow that copies tables from a restored instance into the live database. */
import type { Preview } from '../src/contract/decisions.ts'
import { formatShortList } from '../src/core/format.ts'
import { cleanupWorker, dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { findInstanceHost } from './lib/instance-host.ts'
import { unlessEmpty } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'
import { takeClosingBackup } from './restore-steps/closing-backup.ts'
import { takeSafetyBackup } from './restore-steps/protect-source.ts'
import { toErrorCode, tolerate, workflowFailure } from './lib/failure.ts'

/**
 * Copies tables from a restored instance into the live database. Runs on the instance's host, and waits for the lock of
 * the source. A copy-back that only adds rows and tables waits for a confirmation only if `review` is set. If it
 * changes or removes live rows, it needs a confirmation, and takes a safety backup. A backup of the repaired data ends the
 * run. An instance that has nothing more to copy back is removed. With `sql`, it only writes the repair as a script.
 */
export const copyBack = defineWorkflow('copyBack', {
  kind: ({ sql }) => (sql ? 'repair script' : 'copy back'),
  async execute(input, run) {
    const { source, instance, tables, revert } = input
    const host = await findInstanceHost(input)
    const worker = dataWorker(host, 'restore')
    if (input.sql) {
      const written = await run.step('writeRepairScript', () => worker.writeRepairScript(input, tables.join(', ')))
      run.notes.push(...(written.notes ?? []))
      run.addWarnings(written.warnings)
      return { ...written, warnings: run.warnings }
    }

    // With a fingerprint, the preview only checks the request before the safety backup.
    const preview = () => worker.previewCopyBack(input, tables.join(', '))
    let confirmed: Preview | undefined
    if (input.confirm) confirmed = await run.step('preview', preview)
    else if (revert || (input.review && input.into === undefined))
      confirmed = await awaitConfirmation(run, input, preview)

    // The lock prevents a concurrent restore in place from replacing the database.
    const lock = {
      resources: [`source/${source}`],
      operation: 'restore' as const,
      wait: true,
      description: `copy-back to ${source}`,
    }
    // A preview has a fingerprint only if live rows may change, and the activity changes none without it.
    const copy = (confirm: string | undefined) =>
      withLocks(run, lock, async () => {
        const description = `before the repair of ${formatShortList(tables)} by ${input.requestedBy}`
        const safetyBackup = confirm && (await takeSafetyBackup(run, { source, description }, toSafetyBackupError))
        run.phase('copy back')
        const copied = await run.step('copyBack', () => worker.copyBack({ ...input, confirm }, tables.join(', ')))
        return { ...copied, safetyBackup }
      })
    let result = await copy(confirmed?.fingerprint)
    while (result.needsConfirmation) result = await copy((await awaitConfirmation(run, input, preview)).fingerprint)
    run.notes.push(...(result.notes ?? []))
    run.addWarnings(result.warnings)

    const closingBackup =
      result.isRepair && (await takeClosingBackup(run, source, `after the copy-back of ${formatShortList(tables)}`))

    // An instance that is not removed here expires later.
    const remove = () =>
      cleanupWorker(host, { scheduleToCloseTimeout: '1m' }).removeUnusedInstance({ source, instance })
    const isInstanceRemoved = (result.isComplete && (await remove().catch(tolerate(() => false)))) || undefined
    return { ...result, closingBackup, isInstanceRemoved, notes: unlessEmpty(run.notes), warnings: run.warnings }
  },
})

const toSafetyBackupError = ({ code, reason, next }: { code: string; reason: string; next?: string }): Error =>
  workflowFailure(
    toErrorCode(code, 'PROCESS_FAILED'),
    `No row was changed, because the safety backup cannot be taken: ${reason}`,
    {
      next: `${next ?? 'fix that, then copy back again'}. To get the old rows without a backup, restore them into a new table, with --into NAME`,
    },
  )
