/** The workflow that copies tables from a restored instance into the live database. */
import { formatShortList } from '../src/core/format.ts'
import { dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { findInstanceHost } from './lib/instance-host.ts'
import { unlessEmpty } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'
import { takeClosingBackup } from './restore-steps/closing-backup.ts'

/**
 * Copies tables from a restored instance into the live database. Runs on the instance's host, and waits for the lock of
 * the source. A copy-back only adds rows and tables, so it waits for a confirmation only if `review` is set. A backup
 * of the repaired data ends the run.
 */
export const copyBack = defineWorkflow('copyBack', {
  kind: 'copy back',
  async execute(input, run) {
    const { source, tables } = input
    const host = await findInstanceHost(input)
    const worker = dataWorker(host, 'restore')
    if (input.review && input.into === undefined)
      await awaitConfirmation(run, input, () => worker.previewCopyBack(input, tables.join(', ')))
    // The lock prevents a concurrent restore in place from replacing the database.
    const lock = {
      resources: [`source/${source}`],
      operation: 'restore' as const,
      wait: true,
      description: `copy-back to ${source}`,
    }
    const result = await withLocks(run, lock, () => {
      run.phase('copy back')
      return run.step('copyBack', () => worker.copyBack(input, tables.join(', ')))
    })
    run.addWarnings(result.warnings)

    const closingBackup =
      result.isRepair && (await takeClosingBackup(run, source, `after the copy-back of ${formatShortList(tables)}`))
    return { ...result, closingBackup, notes: unlessEmpty(run.notes), warnings: run.warnings }
  },
})
