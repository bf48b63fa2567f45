/** The workflow that copies tables from a restored instance into the live database. */
import { dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { findInstanceHost } from './lib/instance-host.ts'
import { withLocks } from './lib/with-locks.ts'

/**
 * Copies tables from a restored instance into the live database. Runs on the instance's host, and waits for the lock of the source. A
 * copy-back only adds rows and tables, so it waits for a confirmation only if `review` is set.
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
    const lock = { resources: [`source/${source}`], operation: 'restore' as const, wait: true, description: `copy-back to ${source}` }
    return withLocks(run, lock, async () => {
      run.phase('copy back')
      const result = await run.step('copyBack', () => worker.copyBack(input, tables.join(', ')))
      run.addWarnings(result.warnings)
      return result
    })
  },
})
