/** The workflow that removes a restored instance. */
import { proxyActivities } from '@temporalio/workflow'
import type { PitrActivities } from '../activities/restore/point-in-time.ts'
import type { DiscardInput } from '../src/contract/inputs.ts'
import type { DiscardResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { findInstanceHost } from './lib/instance-host.ts'
import { dataOptions } from './lib/activities.ts'
import { createProgressReporter, withFailureOutcome } from './lib/run.ts'

/**
 * Finds the host of a restored instance, stops the instance and deletes its files.
 *
 * @throws NOT_FOUND if no host has it.
 */
export async function discardInstance(given: DiscardInput): Promise<DiscardResult> {
  const { source, instance, host: named } = parseInput('discardInstance', given)
  const view = createProgressReporter({ source, kind: 'discard' })
  return withFailureOutcome(view, async () => {
    const host = await findInstanceHost({ source, instance, host: named })
    await proxyActivities<PitrActivities>(dataOptions(host, 'restore')).discardInstance.executeWithOptions({ summary: instance }, [
      { source, instance },
    ])
    view.outcome('success')
    return { discarded: instance, ...(host !== undefined && { host }) }
  })
}
