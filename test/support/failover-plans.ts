/** Builds the real failover plan of a test pair, without Temporal. */
import { buildPlan } from '../../activities/failover/build-plan.ts'
import { createHostActivities } from '../../activities/failover/host-steps.ts'
import type { Services } from '../../activities/runtime/services.ts'
import type { Pair } from '../../scripts/toolbox/pair.ts'
import type { Config } from '../../src/config/schema.ts'
import type { FailoverMode } from '../../src/contract/failover.ts'
import { inActivity } from './activity.ts'

export type Planner = ReturnType<typeof createPlanner>

/** Configures the pair as the failover group `shop`, without an archive. */
export function createPlanner(pair: Pair) {
  const group = {
    primary: 'east',
    sites: { east: pair.primary.config, west: pair.standby.config },
    database: pair.database,
    fence: [{ type: 'stop-instance', timeout: '20s' }],
    traffic: [],
    steps: { before: [], after: [] },
    maxLag: '16MB',
    approvals: { count: 0, within: '1m' },
  }
  const config = { failoverGroups: { shop: group }, sources: {} } as unknown as Config
  const host = createHostActivities({ config } as Services)
  const inspect = (site: string) => inActivity(() => host.inspect({ group: 'shop', site }))
  async function plan(mode: FailoverMode) {
    const facts = { east: await inspect('east'), west: await inspect('west') }
    return buildPlan(config, { group: 'shop', mode, facts }, new AbortController().signal)
  }
  return { config, host, inspect, plan }
}
