/** Aborts a failover before the promotion: revokes any pending promotion of the standby and lifts the fence of the primary. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../process/wait.ts'
import { raiseEpoch } from './epoch.ts'
import { runSupervisorCommand } from './fence.ts'
import { listPromotionIntents, isPromoted, fileExists, removePromotionIntents } from './promote.ts'
import { listSitePids, type Site, withSite } from './site.ts'

export interface RevokeResult {
  epoch: number
  killed: number[]
  restarted: boolean
  promoted: boolean
}

/**
 * Raises the standby's epoch to `to`, so that no older attempt can promote it, and reports whether it was already promoted. Kills a stale
 * attempt that holds the lock. If a promotion may be pending, restarts the standby, which discards the request.
 *
 * @throws EPOCH_STALE if the standby already has a higher epoch.
 * @throws STANDBY_UNHEALTHY if the standby runs but does not answer.
 */
export async function revokePromotion(site: Site, to: number, { patienceMs }: { patienceMs?: number } = {}): Promise<RevokeResult> {
  const { killed } = await raiseEpoch(site, to, patienceMs === undefined ? {} : { patienceMs })
  if (await isPromoted(site)) return { epoch: to, killed, restarted: false, promoted: true }
  const pending = killed.length > 0 || (await isPromotionPending(site))
  if (pending) await restart(site, to)
  const promoted = await isPromoted(site)
  if (!promoted) await removePromotionIntents(site, to)
  return { epoch: to, killed, restarted: pending, promoted }
}

async function isPromotionPending(site: Site): Promise<boolean> {
  if (await fileExists(join(site.dataDir, 'promote'))) return true
  if ((await listPromotionIntents(site)).length > 0) return true
  return withSite(site, async (client) => {
    const { rows } = await client.query(
      "select 1 from pg_stat_activity where pid <> pg_backend_pid() and query ilike '%pg_promote%' and state = 'active'",
    )
    return rows.length > 0
  })
}

async function restart(site: Site, epoch: number): Promise<void> {
  await runSupervisorCommand(site, epoch, 'stop')
  await until(async () => (await listSitePids(site)).length === 0, {
    timeoutMs: 60_000,
    what: `site ${site.name} to stop`,
    signal: site.signal,
  })
  await rm(join(site.dataDir, 'promote'), { force: true })
  await runSupervisorCommand(site, epoch, 'start')
}
