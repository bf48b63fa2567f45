/** Internal workflows that watch over the rule that each failover group has exactly one primary. Workers start them. */
import { proxyActivities } from '@temporalio/workflow'
import type { WatchActivities } from '../activities/failover/watch-groups.ts'
import type { CompletedFence } from '../src/contract/group-watch.ts'
import { controlWith, siteWorker } from './lib/activity-options.ts'

const { probeGroups } = proxyActivities<WatchActivities>({
  startToCloseTimeout: '365d',
  heartbeatTimeout: '10s',
  retry: { initialInterval: '1s', backoffCoefficient: 1 },
})

/** Probes the sites of all failover groups, for as long as any is configured. */
export const watchGroups = (): Promise<void> => probeGroups()

const UNTIL_DONE = { scheduleToStartTimeout: undefined, retry: { maximumInterval: '30s' } } as const

/**
 * Ends the alarm about a fence that the old primary's host has completed, and writes the audit record of that fence.
 */
export async function recordFence(fence: CompletedFence): Promise<CompletedFence> {
  const { group, primary, primaryHost, epoch } = fence
  await Promise.all([
    siteWorker(primaryHost, UNTIL_DONE).removePendingFence({ group, site: primary, epoch }, primary),
    controlWith(UNTIL_DONE).writeAuditRecord({ group, workflow: 'recordFence', outcome: 'success', report: fence }),
  ])
  return fence
}
