/** Aborts a failover before the promotion: revokes any pending promotion of the standby and lifts the fence of the primary. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../process/wait.ts'
import { pathExists } from '../../repository/stores/missing-files.ts'
import { raiseEpoch } from '../epoch.ts'
import { runSupervisorCommand, unblockStart } from '../fence/block-restart.ts'
import { awaitNoProcesses, killSiteProcesses } from '../fence/stop-server.ts'
import { inspectSite, listSitePids, querySite, type Site, type SiteState } from '../site.ts'
import { isPromoted, listPromotionIntents, removePromotionIntents } from './promote.ts'

export interface RevokeResult {
  epoch: number
  killed: number[]
  restarted: boolean
  promoted: boolean
}

/**
 * Ensures that no pending or delayed request can promote the standby, and reports whether the standby is already promoted. Raises the
 * standby's fencing epoch to `to`, which locks out older attempts, and kills any attempt that holds the epoch's file lock. If PostgreSQL
 * may already have received a promotion request, restarts the standby to discard the request.
 *
 * @throws EPOCH_STALE if the standby already has a higher epoch.
 * @throws STANDBY_UNHEALTHY if the standby runs but does not answer.
 */
export async function revokePromotion(site: Site, to: number, { patienceMs }: { patienceMs?: number } = {}): Promise<RevokeResult> {
  const { killed } = await raiseEpoch(site, to, { patienceMs })
  if (await isPromoted(site)) return { epoch: to, killed, restarted: false, promoted: true }
  const pending = killed.length > 0 || (await isPromotionPending(site))
  if (pending) await restart(site, to)
  const promoted = await isPromoted(site)
  if (!promoted) await removePromotionIntents(site, to)
  return { epoch: to, killed, restarted: pending, promoted }
}

async function isPromotionPending(site: Site): Promise<boolean> {
  if (await pathExists(join(site.dataDir, 'promote'))) return true
  if ((await listPromotionIntents(site)).length > 0) return true
  const sql = "select 1 from pg_stat_activity where pid <> pg_backend_pid() and query ilike '%pg_promote%' and state = 'active'"
  return (await querySite(site, sql)).length > 0
}

async function restart(site: Site, epoch: number): Promise<void> {
  await runSupervisorCommand(site, epoch, 'stop')
  await awaitNoProcesses(site, 60_000, 50)
  await rm(join(site.dataDir, 'promote'), { force: true })
  await runSupervisorCommand(site, epoch, 'start')
}

/**
 * Lifts the fence of a site: restores its control file, unmasks and starts its service, and waits until the server answers. Call this
 * function only with a new epoch, after the standby's promotion has been revoked. Idempotent.
 *
 * @throws EPOCH_STALE if a newer run owns the site.
 */
export async function unfenceSite(site: Site, epoch: number, { timeoutMs = 120_000 } = {}): Promise<SiteState> {
  await raiseEpoch(site, epoch)
  const before = await inspectSite(site)
  if (before.role === 'down') {
    // A server that runs but does not answer is shutting down. A shutdown cannot be cancelled, so kill the server and start it again.
    if ((await listSitePids(site)).length > 0) await killSiteProcesses(site, epoch)
    await unblockStart(site, epoch)
  }
  await runSupervisorCommand(site, epoch, 'unmask')
  await runSupervisorCommand(site, epoch, 'start')
  return until(
    async () => {
      const state = await inspectSite(site)
      return state.role !== 'down' && state
    },
    { timeoutMs, everyMs: 100, label: `site ${site.name} to answer`, signal: site.signal },
  )
}
