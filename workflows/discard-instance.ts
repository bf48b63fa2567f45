/** The workflow that removes a restored instance. */
import { proxyActivities } from '@temporalio/workflow'
import type { RecoverActivities } from '../activities/recover.ts'
import type { DiscardInput } from '../src/contract/inputs.ts'
import type { DiscardResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { hostOfInstance } from './lib/instance-host.ts'
import { dataOn } from './lib/options.ts'
import { createView, reporting } from './lib/view.ts'

/**
 * Finds the host of a restored instance, stops the instance and deletes its files.
 *
 * @throws NOT_FOUND if no host has it.
 */
export async function discardInstance(given: DiscardInput): Promise<DiscardResult> {
  const { source, instance, host: named } = parseInput('discardInstance', given)
  const view = createView({ source, kind: 'discard' })
  return reporting(view, async () => {
    const host = await hostOfInstance({ source, instance, host: named })
    await proxyActivities<RecoverActivities>(dataOn(host, 'restore')).discardInstance.executeWithOptions({ summary: instance }, [
      { source, instance },
    ])
    view.outcome('success')
    return { discarded: instance, ...(host !== undefined && { host }) }
  })
}
