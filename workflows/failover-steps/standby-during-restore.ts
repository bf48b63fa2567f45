/**
 * Handles the standby site while the primary is restored in place. The standby is fenced before the commit, so that a
 * failover cannot bring back the replaced data, and is rebuilt afterwards.
 */
import { isCancellation } from '@temporalio/workflow'
import type { SiteFacts, StandbyReport } from '../../src/contract/failover.ts'
import { control, siteWorker } from '../lib/activity-options.ts'
import { runChild } from '../lib/define-workflow.ts'
import { rootFailure, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import { probeAllSites, probeAndPlan } from './probe-and-plan.ts'
import { runOnHosts, unfenceHosts } from './patroni-nodes.ts'

/**
 * The state of the standby while a restore overwrites its primary: untouched (`serving`), being stopped (`fencing`),
 * stopped while the primary's data may be changing (`fenced`), or stopped after the primary's data was replaced
 * (`committed`).
 */
type StandbyStage = 'serving' | 'fencing' | 'fenced' | 'committed'

/**
 * Prepares to fence the standby (stop it and block its restart) while a restore overwrites the primary. Registers a
 * rollback action that restarts the standby.
 *
 * Call this function before registering the rollback of the restore. Rollback actions run in reverse order, so the
 * primary is then rolled back before the standby restarts.
 *
 * @param host - The host of the site that is restored.
 * @returns The operations on the standby, in the order in which a restore calls them.
 * @throws NOT_READY if the standby cannot be fenced, or may have data that exists nowhere else.
 */
export async function prepareStandbyForRestore(run: Run, group: string, host: string | undefined) {
  const { sites } = await control.describeGroup({ group })
  const facts = await probeAllSites(group, sites)
  const [primary = '', site = ''] = Object.keys(sites).sort((name) => ([sites[name]].flat().includes(host) ? -1 : 1))
  const { host: leader, silentHosts = [] } = facts[site]?.cluster ?? {}
  const hosts = [...new Set([leader ?? [], sites[site] ?? ''].flat())]
  requireSafeToFence({ group, primary, site, host: silentHosts[0] ?? hosts[0] ?? '' }, facts)
  const discardOldData =
    facts[primary]?.role === 'primary' && (await probeAndPlan(group, sites, 'rebuild')).checks.every(({ ok }) => ok)
  const epoch = 1 + Math.max(...Object.values(facts).map((siteFacts) => siteFacts.epoch))
  const on = (name = '') => siteWorker(name, { startToCloseTimeout: '10m' })
  let stage: StandbyStage = 'serving'
  run.onRollback(['fence', site], async () => {
    // A site that was down or fenced before is not started, because it may be a former primary.
    if (facts[site]?.role !== 'standby' || stage === 'serving' || stage === 'committed') return
    if (stage === 'fenced')
      await requireNotDiverged(on(hosts[0]).checkDivergence({ group, site, primary }), { group, primary, site })
    await unfenceHosts(hosts, { group, site, epoch: epoch + 1 })
  })
  return {
    /** Fences the standby. Call this method right before the restore replaces the primary's data. */
    async fence(): Promise<void> {
      run.phase('fence')
      stage = 'fencing'
      await runOnHosts(hosts, (name) => on(name).fenceStandby({ group, site, epoch }, `${site}, epoch ${epoch}`))
      stage = 'fenced'
    },

    /**
     * Records that the restore has replaced the primary's data. A later rollback does not restart the standby with its
     * old data.
     */
    markCommitted(): void {
      stage = 'committed'
    },

    /** Rebuilds the standby. A failure becomes a warning, because the restored primary works without a standby. */
    async rebuild(requestedBy: string): Promise<void> {
      run.phase('standby')
      const hint = `To try again: ${rebuildStandbyHint(group)}`
      const report = await runChild('rebuildStandby', 'standby', { group, requestedBy, discardOldData }).catch(
        (error: unknown) => {
          if (isCancellation(error) && run.isCancelled) throw error
          const reason = isCancellation(error) ? 'was preempted or cancelled' : `failed: ${rootFailure(error).message}`
          run.warn('failover-group', `${group} has no standby, because rebuilding ${site} ${reason}. ${hint}`)
        },
      )
      if (!report) return
      run.notes.push(`${site} streams from ${primary} again, by ${report.method}`)
      warnAboutLostWrites(run, report)
    },
  }
}

const rebuildStandbyHint = (group: string): string => `holdfast standby rebuild ${group}`

/**
 * Adds warnings about writes that existed only on the rebuilt standby. Such writes can exist if the standby is a former
 * primary.
 */
function warnAboutLostWrites(run: Run, { standby, lostWrites, keptDataDir }: StandbyReport): void {
  if (lostWrites.transactions > 0)
    run.warn(
      'lost-writes',
      `${lostWrites.transactions} transactions existed only on ${standby}: ${lostWrites.exported.join(', ')}`,
    )
  if (!lostWrites.known)
    run.warn('lost-writes', `Holdfast cannot tell which writes existed only on ${standby}: ${lostWrites.reason}`)
  if (keptDataDir !== undefined) run.warn('leftover', `the old data of ${standby} is kept in ${keptDataDir}`)
}

type GroupSites = Record<'group' | 'primary' | 'site', string>

/**
 * Checks that a stopped standby can be restarted after a failed restore of its primary. A restart is safe only if the
 * primary still has its original data.
 *
 * @throws STANDBY_UNHEALTHY if the primary's data was replaced, or if `check` fails.
 */
async function requireNotDiverged(
  check: Promise<{ hasDiverged: boolean }>,
  { group, primary, site }: GroupSites,
): Promise<void> {
  const refuse = (reason: string, next: string) =>
    workflowFailure('STANDBY_UNHEALTHY', `Cannot start ${site} again: ${reason}`, { next })
  const { hasDiverged } = await check.catch((error: unknown) => {
    throw refuse(
      `Holdfast cannot tell whether the data of ${primary} was replaced: ${rootFailure(error).message}`,
      `when ${primary} accepts writes again: ${rebuildStandbyHint(group)}; if it is permanently lost, docs/failover.md shows how ${site} replaces it`,
    )
  })
  if (hasDiverged) throw refuse(`the data of ${primary} was replaced`, rebuildStandbyHint(group))
}

function requireSafeToFence(
  { group, primary, site, host }: GroupSites & { host: string },
  facts: Record<string, SiteFacts>,
): void {
  const other = facts[site]
  const refuse = (reason: string, next: string) =>
    workflowFailure('NOT_READY', `${group}: ${reason}`, { object: site, next })
  if (other?.role === 'primary')
    throw refuse(
      `both ${primary} and ${site} accept writes`,
      `see which one is the primary, and how to stop the other one: holdfast standby check ${group}`,
    )
  if (!other?.reachable || other.cluster?.silentHosts.length)
    throw refuse(
      `Cannot fence ${site}: its host does not answer: ${other?.reason ?? 'no worker'}`,
      `start a worker there: holdfast worker --roles host:${host}; if that host is permanently lost, remove ${group} from failoverGroups, and set dataDir and service of the source: docs/total-loss.md`,
    )
  if (facts[primary]?.role === 'primary' || !(other.running || other.walReadable)) return
  throw refuse(
    `${primary} does not accept writes, and ${site} may have data that no archive has`,
    `fail over first, then restore: holdfast failover ${group} --reason <text>; if nobody needs the data of ${site}, stop it and move its data directory away`,
  )
}
