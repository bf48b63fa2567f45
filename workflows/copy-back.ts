/** The workflow that copies tables from a restored instance into the live database. */
import { proxyActivities } from '@temporalio/workflow'
import type { CopyBackActivities } from '../activities/copy-back.ts'
import type { WorkflowInput } from '../src/contract/inputs.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { hostOfInstance } from './lib/instance-host.ts'
import { withLocks } from './lib/lock.ts'
import { dataOn } from './lib/options.ts'
import { recorded } from './lib/record.ts'
import { createView } from './lib/view.ts'

/** Copies tables back on the host that has the instance. Waits while another run holds the source. */
export async function copyBack(given: WorkflowInput<'copyBack'>): Promise<WorkflowResult<'copyBack'>> {
  const input = parseInput('copyBack', given)
  const { source, tables, requestedBy } = input
  const view = createView({ source, kind: 'copy back' })
  const copy = async () => {
    const steps = proxyActivities<CopyBackActivities>(dataOn(await hostOfInstance(input), 'restore'))
    // The lock prevents a concurrent restore in place from replacing the database.
    return withLocks([`source/${source}`], { work: 'restore', wait: true, what: `copy-back to ${source}`, view }, () => {
      view.phase('copy back')
      return steps.copyBack.executeWithOptions({ summary: tables.join(', ') }, [input])
    })
  }
  return recorded(view, { workflow: 'copyBack', source, requestedBy }, copy, ({ warnings }) =>
    warnings.length > 0 ? 'degraded' : 'success',
  )
}
