/** Inspects both sites of a failover group through their own workers, and builds a plan from the results. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { HostActivities } from '../../activities/failover/host-steps.ts'
import type { FailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import type { FailoverMode, FailoverPlan, SiteFacts } from '../../src/contract/failover.ts'
import { rootFailure } from '../lib/failure.ts'
import { CONTROL_OPTIONS, hostOptions } from '../lib/activities.ts'

const failoverActivities = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)
const PROBE_TIMEOUTS = { start: '6s', close: '30s' }
/** Retries once if a worker dies during the probe, because its replacement may already be running. */
const PROBE_RETRY = { heartbeatTimeout: '5s', retry: { initialInterval: '500ms', maximumAttempts: 2 } } as const

/** Maximum number of probe rounds while a required site does not respond. A hanging worker is more likely than a lost host. */
const MAX_PROBE_ROUNDS = 3

/**
 * Probes the sites and returns the plan for `mode`.
 *
 * @param sites - The host of each site, by site name.
 */
export async function probeAndPlan(group: string, sites: Record<string, string>, mode: FailoverMode): Promise<FailoverPlan> {
  let facts = await probeAllSites(group, sites)
  for (let rounds = 1; rounds < MAX_PROBE_ROUNDS && !hasRequiredSites(facts, mode); rounds++) facts = await probeAllSites(group, sites)
  return failoverActivities.planSwitch.executeWithOptions({ summary: `${group} ${mode}` }, [{ group, mode, facts }])
}

function hasRequiredSites(facts: Record<string, SiteFacts>, mode: FailoverMode): boolean {
  const sides = Object.values(facts)
  return mode === 'unplanned'
    ? sides.some(({ reachable, role }) => reachable && role === 'standby')
    : sides.every(({ reachable }) => reachable)
}

/** Probes all sites in parallel. A site that does not respond in time is returned with `reachable: false`. */
export async function probeAllSites(group: string, sites: Record<string, string>): Promise<Record<string, SiteFacts>> {
  const seen = Object.entries(sites).map(async ([site, host]) => [site, await probeSite(group, site, host)] as const)
  return Object.fromEntries(await Promise.all(seen))
}

async function probeSite(group: string, site: string, host: string): Promise<SiteFacts> {
  try {
    const hostActivities = proxyActivities<HostActivities>({ ...hostOptions(host, PROBE_TIMEOUTS), ...PROBE_RETRY })
    return await hostActivities.inspect.executeWithOptions({ summary: site }, [{ group, site }])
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
