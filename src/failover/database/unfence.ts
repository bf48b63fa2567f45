import { until } from '../../process/wait.ts'
import { raiseEpoch } from './epoch.ts'
import { supervise } from './fence.ts'
import { unpin } from './pin.ts'
import { inspectSite, pidsOf, type Site, type SiteState } from './site.ts'
import { killAll } from './stop.ts'

/**
 * Unblocks, unmasks and starts a fenced site, and waits until it answers. Call it only with a new epoch, after the standby's promotion has
 * been revoked. Idempotent.
 *
 * @throws EPOCH_STALE if a newer run owns the site.
 */
export async function unfence(site: Site, epoch: number, { timeoutMs = 120_000 }: { timeoutMs?: number } = {}): Promise<SiteState> {
  await raiseEpoch(site, epoch)
  const before = await inspectSite(site)
  if (before.role === 'down') {
    // A server that runs but does not answer is shutting down. A shutdown cannot be cancelled, so kill the server and start it again.
    if ((await pidsOf(site)).length > 0) await killAll(site, epoch)
    await unpin(site, epoch)
  }
  await supervise(site, epoch, 'unmask')
  await supervise(site, epoch, 'start')
  return until(
    async () => {
      const state = await inspectSite(site)
      return state.role !== 'down' && state
    },
    { timeoutMs, everyMs: 100, what: `site ${site.name} to answer`, signal: site.signal },
  )
}
