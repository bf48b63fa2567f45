/**
 * Aborts a failover before the promotion: revokes any pending promotion of the standby and lifts the fence of the
 * primary.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import { readPostmasterStatus } from '../../postgres/server/server-state.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { raiseEpoch } from '../epoch.ts'
import { runSupervisorCommand, unblockStart } from '../fence/fence-site.ts'
import { awaitNoProcesses, awaitServerStart, isServerStayingUp, killSiteProcesses } from '../fence/stop-server.ts'
import { findLeader, inspectSite, querySite, readNodeRole, type Site, type SiteState, withSite } from '../site.ts'
import { isPromoted } from './promote.ts'
import { listPromotionIntents, removePromotionIntents } from '../promotion-records.ts'
import { resumeRestoreCommand } from './stalled-restore-command.ts'
import { isPatroni, resumeAfterFence } from '../patroni/cluster.ts'
import { readClusterConfig } from '../../postgres/patroni/api.ts'

interface RevokeResult {
  epoch: number
  killed: number[]
  restarted: boolean
  promoted: boolean
}

/**
 * Cancels any pending promotion of the standby, and reports whether the standby was already promoted. Kills a promotion
 * command that is still running. If PostgreSQL may already have received the request, restarts the standby to discard
 * it.
 *
 * @param to - The new fencing token (epoch). The standby then rejects delayed commands that carry a lower token.
 * @throws EPOCH_STALE if the standby already has a higher epoch.
 * @throws STANDBY_UNHEALTHY if the standby runs but does not answer.
 */
export async function revokePromotion(
  site: Site,
  to: number,
  { patienceMs }: { patienceMs?: number } = {},
): Promise<RevokeResult> {
  const { killed } = await raiseEpoch(site, to, { patienceMs })
  // Patroni promotes a node as soon as its configuration allows it, so no pending request has to be discarded.
  if (isPatroni(site))
    return { epoch: to, killed, restarted: false, promoted: !(await readClusterConfig(site)).standby_cluster }
  await resumeRestoreCommand(site)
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
  const sql =
    "select 1 from pg_stat_activity where pid <> pg_backend_pid() and query ilike '%pg_promote%' and state = 'active'"
  return (await querySite(site, sql)).length > 0
}

async function restart(site: Site, epoch: number): Promise<void> {
  await runSupervisorCommand(site, epoch, 'stop')
  await awaitNoProcesses(site, 60_000, 50)
  await rm(join(site.dataDir, 'promote'), { force: true })
  await runSupervisorCommand(site, epoch, 'start')
}

/**
 * Restarts a primary that an aborted failover had stopped and blocked from starting (fenced), and waits until it
 * answers. Idempotent. To avoid two primaries, call `revokePromotion` on the standby first.
 *
 * @param epoch - The fencing token. It must be higher than the token that the failover used.
 * @param options - With `awaitsLeader`, also waits until Patroni has elected a node of the site. `timeoutMs` limits
 *   the time without progress.
 * @throws EPOCH_STALE if a newer workflow run has taken over the site.
 */
export async function unfenceSite(
  site: Site,
  epoch: number,
  { awaitsLeader = false, timeoutMs = 120_000 } = {},
): Promise<SiteState> {
  await raiseEpoch(site, epoch)
  const before = await inspectSite(site)
  if (before.role === 'down') {
    // A shutdown cannot be cancelled, so that server is killed and started again. A server that is only busy, or that an
    // earlier attempt has started, would have to begin a crash recovery.
    if (!(await isServerStayingUp(site))) await killSiteProcesses(site, epoch)
    await unblockStart(site, epoch)
  }
  if (isPatroni(site)) await resumeAfterFence(site, epoch)
  await runSupervisorCommand(site, epoch, 'unmask')
  await runSupervisorCommand(site, epoch, 'start').catch(async (error: unknown) => {
    // A supervisor may report a long recovery as a failed start.
    const isStarting = (await isServerStayingUp(site)) && (await readPostmasterStatus(site.dataDir)) === 'starting'
    if (!isStarting || !hasErrorCode(error, 'PROCESS_FAILED', 'PROCESS_TIMEOUT')) throw error
  })
  const inspectIfAnswering = async () => {
    const state = await inspectSite(site)
    return state.role !== 'down' && (!awaitsLeader || (await hasLeader(site))) && state
  }
  return awaitServerStart(site, inspectIfAnswering, { timeoutMs, label: `site ${site.name} to answer` })
}

async function hasLeader(site: Site): Promise<boolean> {
  const found = await withSite(await findLeader(site), (client) => readNodeRole(client, site.database.slot)).catch(
    () => undefined,
  )
  return found !== undefined && found.role !== 'replica'
}
