/**
 * The steps for a site that is a Patroni cluster. One node stands for the site in all other steps: its leader, or its
 * last leader.
 */
import type { FailoverPlan, SiteFacts } from '../../src/contract/failover.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import { siteWorker, WHILE_REPLAYING } from '../lib/activity-options.ts'
import type { GroupJob } from './step-runner.ts'
import { tolerate } from '../lib/failure.ts'

/** Returns the hosts of a site's servers, `first` first. */
export const listSiteHosts = ({ nodes }: Pick<FailoverPlan, 'nodes'>, site: string, first: string): string[] => [
  ...new Set([first, ...(nodes?.[site] ?? [])]),
]

/** Combines the facts of a site's nodes, by host, into the facts of the site. */
export function mergeNodeFacts(nodes: [host: string, facts: SiteFacts][]): SiteFacts {
  const rank = ([, { role, walReadable, isReplica, timeline = 0, lsn = '0/0' }]: (typeof nodes)[number]) =>
    [role === 'primary', role === 'standby', walReadable, !isReplica, timeline, parseLsn(lsn)].map(Number)
  const compare = (a: number[], b: number[]) => b.map((value, index) => value - (a[index] ?? 0)).find(Boolean) ?? 0
  const best = nodes.toSorted((a, b) => compare(rank(a), rank(b)))[0] as (typeof nodes)[number]
  const silent = nodes.filter(([, { reachable }]) => !reachable)

  // If only replicas answer, the silent node may be the leader, and may have later writes.
  const [host, facts] =
    best[1].role === 'down' && (best[1].isReplica || !best[1].walReadable) ? (silent[0] ?? best) : best
  const findHighest = (key: 'epoch' | 'promotedEpoch') => Math.max(...nodes.map(([, node]) => node[key] ?? 0))
  const stopped = nodes.filter(([, { reachable, running }]) => reachable && !running)
  return {
    ...facts,
    epoch: findHighest('epoch'),
    promotedEpoch: findHighest('promotedEpoch') || undefined,
    patroniProblems: [
      ...new Set(
        nodes.flatMap(([name, node]) => (name === host || facts.role !== 'down' ? (node.patroniProblems ?? []) : [])),
      ),
    ],
    cluster: { host, silentHosts: silent.map(([name]) => name), stoppedHosts: stopped.map(([name]) => name) },
  }
}

/** Runs an activity on all hosts at the same time, and waits for all of them. Rethrows the first failure. */
export async function runOnHosts<T>(hosts: string[], action: (host: string) => Promise<T>): Promise<T[]> {
  const results = await Promise.allSettled(hosts.map(action))
  return results.map((result) => {
    if (result.status === 'rejected') throw result.reason
    return result.value
  })
}

/**
 * Starts the servers of a fenced site again. The first host has the newest data, and starts first, so that Patroni
 * elects it.
 */
export async function unfenceHosts(
  hosts: string[],
  input: { group: string; site: string; epoch: number },
): Promise<void> {
  for (const host of hosts) {
    const awaitsLeader = hosts.length > 1 ? host === hosts.at(-1) : undefined
    await siteWorker(host, WHILE_REPLAYING).unfence({ ...input, awaitsLeader })
  }
}

/**
 * Starts the other nodes of a standby cluster, after the node on `host` streams. Does nothing for a site that is a
 * single server.
 */
export async function joinOtherNodes(
  { steps, plan }: GroupJob,
  sites: { site: string; primary: string },
  host: string,
): Promise<void> {
  const { group, epoch } = plan
  for (const other of listSiteHosts(plan, sites.site, host).slice(1))
    await steps.skippable(
      ['rejoin', other],
      `the node ${other} does not follow the leader of ${sites.site}. To try again: holdfast standby rebuild ${group}`,
      () => siteWorker(other, { startToCloseTimeout: '48h' }).joinCluster({ group, epoch, ...sites }, other),
      ({ isCopied }) => `a test row has arrived${isCopied ? ', after Patroni copied the node again' : ''}`,
    )
}

/**
 * Records a promotion on the other nodes of the promoted cluster. A failure is ignored, because the leader has the
 * record.
 */
export async function recordPromotionOnNodes(plan: FailoverPlan): Promise<void> {
  const { group, to: site, toHost, epoch, silentHosts = [] } = plan
  for (const host of listSiteHosts(plan, site, toHost).slice(1))
    if (!silentHosts.includes(host))
      await siteWorker(host)
        .recordPromotion({ group, site, epoch }, host)
        .catch(tolerate(() => undefined))
}
