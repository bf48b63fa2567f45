import { until } from '../../process/wait.ts'
import { raiseEpoch } from './epoch.ts'
import { runSupervisorCommand } from './fence.ts'
import { unblockStart } from './pin.ts'
import { inspectSite, listSitePids, type Site, type SiteState } from './site.ts'
import { killSiteProcesses } from './stop.ts'

/**
 * Unblocks, unmasks and starts a fenced site, and waits until it answers. Call it only with a new epoch, after the standby's promotion has
 * been revoked. Idempotent.
 *
 * @throws EPOCH_STALE if a newer run owns the site.
 */
export async function unfenceSite(site: Site, epoch: number, { timeoutMs = 120_000 }: { timeoutMs?: number } = {}): Promise<SiteState> {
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
    { timeoutMs, everyMs: 100, what: `site ${site.name} to answer`, signal: site.signal },
  )
}
