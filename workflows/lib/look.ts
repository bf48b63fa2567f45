/** Inspects both sites of a failover group through their own workers, and builds a plan from the results. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { HostActivities } from '../../activities/host.ts'
import type { PairActivities } from '../../activities/pair.ts'
import type { PairMode, PairPlan, SiteFacts } from '../../src/contract/failover.ts'
import { rootFailure } from './failure.ts'
import { control, onHost } from './options.ts'

const pair = proxyActivities<PairActivities>(control)
const PATIENCE = { start: '6s', close: '30s' }
/** Retries once if a worker dies during the probe, because its replacement may already be running. */
const AGAIN = { heartbeatTimeout: '5s', retry: { initialInterval: '500ms', maximumAttempts: 2 } } as const

/** Maximum number of probe rounds while a required site does not respond. A hanging worker is more likely than a lost host. */
const LOOKS = 3

/**
 * Probes the sites and returns the plan for `mode`.
 *
 * @param sites - The host of each site, by site name.
 */
export async function planFor(group: string, sites: Record<string, string>, mode: PairMode): Promise<PairPlan> {
  let facts = await lookAtAll(group, sites)
  for (let looks = 1; looks < LOOKS && !answers(facts, mode); looks++) facts = await lookAtAll(group, sites)
  return pair.planSwitch.executeWithOptions({ summary: `${group} ${mode}` }, [{ group, mode, facts }])
}

function answers(facts: Record<string, SiteFacts>, mode: PairMode): boolean {
  const sides = Object.values(facts)
  return mode === 'unplanned'
    ? sides.some(({ reachable, role }) => reachable && role === 'standby')
    : sides.every(({ reachable }) => reachable)
}

/** Probes all sites in parallel. A site that does not respond in time is returned with `reachable: false`. */
export async function lookAtAll(group: string, sites: Record<string, string>): Promise<Record<string, SiteFacts>> {
  const seen = Object.entries(sites).map(async ([site, host]) => [site, await look(group, site, host)] as const)
  return Object.fromEntries(await Promise.all(seen))
}

async function look(group: string, site: string, host: string): Promise<SiteFacts> {
  try {
    const there = proxyActivities<HostActivities>({ ...onHost(host, PATIENCE), ...AGAIN })
    return await there.inspect.executeWithOptions({ summary: site }, [{ group, site }])
  } catch (error) {
    if (isCancellation(error)) throw error
    return {
      reachable: false,
      running: false,
      role: 'down',
      why: rootFailure(error).message,
      pinned: false,
      epoch: 0,
      walReadable: false,
      streaming: false,
    }
  }
}
