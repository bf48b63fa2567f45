/** Takes the locks of a failover or failback. */
import type { FailoverPlan } from '../../src/contract/failover.ts'
import type { Run } from '../lib/run-state.ts'
import { withLocks } from '../lib/with-locks.ts'

/**
 * Locks the group, builds the first plan, locks the group's sources, and runs `body`.
 *
 * @throws BUSY if another switch holds the group. This run does not wait, because it would undo that switch.
 */
export function withSwitchLocks<T>(
  run: Run,
  { type, group, sources }: { type: 'failover' | 'failback'; group: string; sources: string[] },
  buildPlan: () => Promise<FailoverPlan>,
  body: (firstPlan: FailoverPlan) => Promise<T>,
): Promise<T> {
  const lock = { operation: 'failover', description: `${type} of ${group}` } as const
  return withLocks(run, { ...lock, resources: [`group/${group}`] }, async () => {
    // The sources are locked only after the plan has passed, so that a refused switch does not cancel running backups.
    const plan = await buildPlan()
    const resources = sources.map((name) => `source/${name}`)
    return withLocks(run, { ...lock, resources, wait: true, isHostLost: !plan.fromReachable }, () => body(plan))
  })
}
