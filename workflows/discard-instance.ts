/** Stops and removes an instance that a recovery left running beside the live one, on whichever host of the pair it is. */
import { proxyActivities } from '@temporalio/workflow'
import type { RecoverActivities } from '../activities/recover.ts'
import type { DiscardInput } from '../src/contract/inputs.ts'
import type { DiscardResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { hostOfInstance } from './lib/instance-host.ts'
import { dataOn } from './lib/options.ts'
import { createView, reporting } from './lib/view.ts'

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
