/**
 * Handles the standby site while the primary is restored in place. The standby is fenced before the commit, so that a failover cannot bring
 * back the replaced data, and is rebuilt afterwards.
 */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { FailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import type { SiteFacts, StandbyReport } from '../../src/contract/failover.ts'
import { runChild } from '../lib/child.ts'
import { workflowFailure, rootFailure } from '../lib/failure.ts'
import { activitiesOnHost, CONTROL_OPTIONS } from '../lib/activities.ts'
import { probeAllSites, probeAndPlan } from './probe-and-plan.ts'
import type { Saga } from '../lib/saga.ts'
import type { ProgressReporter } from '../lib/run.ts'

const { describeGroup } = proxyActivities<FailoverActivities>(CONTROL_OPTIONS)

/** The actions on the standby site, in the order in which a restore calls them. */
export interface StandbyDuringRestore {
  /** Fences the standby. Call it right before the commit. */
  fence(): Promise<void>
  /** Notes that the commit succeeded. A rollback no longer restarts the standby with its old data. */
  swapped(): void
  /** Rebuilds the standby. A failure becomes a warning, because the restored primary works without it. */
  follow(requestedBy: string): Promise<{ notes: string[]; warnings: string[] }>
}

interface StandbyRestoreContext {
  group: string
  /** The host of the site that is restored. */
  host: string | undefined
  view: ProgressReporter
  saga: Saga
}

/** The state of the standby. From `fenced` on, the primary's data may have been replaced. */
type StandbyStage = 'serves' | 'fencing' | 'fenced' | 'swapped'

/**
 * Checks the standby before anything changes, and registers the rollback of its fence. Call it before registering the restore's own
 * rollback, which must run first.
 *
 * @throws NOT_READY if the standby cannot be fenced, or may have data that exists nowhere else.
 */
export async function prepareStandbyForRestore({ group, host, view, saga }: StandbyRestoreContext): Promise<StandbyDuringRestore> {
  const { sites } = await describeGroup({ group })
  const facts = await probeAllSites(group, sites)
  const [primary = '', site = ''] = Object.keys(sites).sort((one) => (sites[one] === host ? -1 : 1))
  requireSafeToFence({ group, primary, site, host: sites[site] ?? '' }, facts)
  const streamed = facts[primary]?.role === 'primary' && (await isStandbyStreaming(group, sites))
  const epoch = 1 + Math.max(...Object.values(facts).map((side) => side.epoch))
  const standbyActivities = activitiesOnHost(sites[site] ?? '', { close: '10m' })
  let stage: StandbyStage = 'serves'
  saga.undoBy(`fence ${site}`, async () => {
    // A site that was down or fenced before is not started, because it may be a former primary.
    if (facts[site]?.role !== 'standby' || stage === 'serves' || stage === 'swapped') return
    if (stage === 'fenced') await requireNotDiverged(() => standbyActivities.isApart({ group, site, primary }), { group, primary, site })
    await standbyActivities.unfence({ group, site, epoch: epoch + 1 })
  })
  return {
    async fence() {
      view.phase('fence')
      stage = 'fencing'
      await standbyActivities.retireStandby.executeWithOptions({ summary: `${site}, epoch ${epoch}` }, [{ group, site, epoch }])
      stage = 'fenced'
    },
    swapped() {
      stage = 'swapped'
    },
    async follow(requestedBy) {
      view.phase('standby')
      try {
        const report = await runChild('rebuildStandby', 'standby', { group, requestedBy, streamed })
        return { notes: [`${site} streams from ${primary} again, by ${report.method}`], warnings: describeLostWrites(report) }
      } catch (error) {
        if (isCancellation(error)) throw error
        return {
          notes: [],
          warnings: [
            `${group} has no standby, because rebuilding ${site} failed: ${rootFailure(error).message}. To try again: ${rebuildStandbyHint(group)}`,
          ],
        }
      }
    },
  }
}

const rebuildStandbyHint = (group: string): string => `holdfast standby rebuild ${group}`

async function isStandbyStreaming(group: string, sites: Record<string, string>): Promise<boolean> {
  const { checks } = await probeAndPlan(group, sites, 'rebuild')
  return checks.every(({ ok }) => ok)
}

/** Returns warnings about data that existed only on the standby, as on a former primary. */
function describeLostWrites({ standby, lost, kept }: StandbyReport): string[] {
  return [
    ...(lost.transactions > 0 ? [`${lost.transactions} transactions existed only on ${standby}: ${lost.exported.join(', ')}`] : []),
    ...(lost.known ? [] : [`Holdfast cannot tell what existed only on ${standby}: ${lost.why}`]),
    ...(kept === undefined ? [] : [`the old data of ${standby} is kept in ${kept}`]),
  ]
}

type GroupSites = Record<'group' | 'primary' | 'site', string>

/** Throws STANDBY_UNHEALTHY if the primary's data was replaced, or if that cannot be determined. */
async function requireNotDiverged(checkDivergence: () => Promise<{ apart: boolean }>, { group, primary, site }: GroupSites): Promise<void> {
  const { apart } = await checkDivergence().catch((error: unknown) => {
    throw workflowFailure(
      'STANDBY_UNHEALTHY',
      `Cannot start ${site} again: Holdfast cannot tell whether the data of ${primary} was replaced: ${rootFailure(error).message}`,
      {
        next: `when ${primary} accepts writes again: ${rebuildStandbyHint(group)}; if it is gone for good, docs/pair.md shows how ${site} replaces it`,
      },
    )
  })
  if (apart)
    throw workflowFailure('STANDBY_UNHEALTHY', `Cannot start ${site} again: the data of ${primary} was replaced`, {
      next: rebuildStandbyHint(group),
    })
}

function requireSafeToFence({ group, primary, site, host }: GroupSites & { host: string }, facts: Record<string, SiteFacts>): void {
  const other = facts[site]
  const refuse = (why: string, next: string) => workflowFailure('NOT_READY', `${group}: ${why}`, { object: site, next })
  if (other?.role === 'primary')
    throw refuse(`both ${primary} and ${site} accept writes`, 'find out which one is the primary, and stop the other one now')
  if (!other?.reachable)
    throw refuse(
      `Cannot fence ${site}: its host does not answer: ${other?.why ?? 'no worker'}`,
      `start a worker there: holdfast worker --roles host:${host}; if that host is gone for good, remove ${group} from failoverGroups, and set dataDir and service of the source: docs/total-loss.md`,
    )
  if (facts[primary]?.role === 'primary' || !(other.running || other.walReadable)) return
  throw refuse(
    `${primary} does not accept writes, and ${site} may have data that no archive has`,
    `fail over first, then restore: holdfast failover ${group} --reason <text>; if nobody needs the data of ${site}, stop it and move its data directory away`,
  )
}
