/** The workflow that copies tables from a restored instance into the live database. */
import { proxyActivities } from '@temporalio/workflow'
import type { CopyBackActivities } from '../activities/restore/copy-back.ts'
import type { WorkflowInput } from '../src/contract/inputs.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { findInstanceHost } from './lib/instance-host.ts'
import { withLocks } from './lib/lock.ts'
import { dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter } from './lib/run.ts'

/** Copies tables back on the host that has the instance. Waits while another run holds the source. */
export async function copyBack(given: WorkflowInput<'copyBack'>): Promise<WorkflowResult<'copyBack'>> {
  const input = parseInput('copyBack', given)
  const { source, tables, requestedBy } = input
  const view = createProgressReporter({ source, kind: 'copy back' })
  const copy = async () => {
    const steps = proxyActivities<CopyBackActivities>(dataOptions(await findInstanceHost(input), 'restore'))
    // The lock prevents a concurrent restore in place from replacing the database.
    return withLocks([`source/${source}`], { work: 'restore', wait: true, what: `copy-back to ${source}`, view }, () => {
      view.phase('copy back')
      return steps.copyBack.executeWithOptions({ summary: tables.join(', ') }, [input])
    })
  }
  return withAuditRecord(view, { workflow: 'copyBack', source, requestedBy }, copy, ({ warnings }) =>
    warnings.length > 0 ? 'degraded' : 'success',
  )
}
