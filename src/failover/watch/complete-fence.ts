/** Fences an old primary on its own host, after a failover that could only attest the fence or run a fence command. */
import type { CompletedFence, SiteProbe } from '../../contract/group-watch.ts'
import { readJson, writeDurably } from '../../filesystem/durable-files.ts'
import { pathExists } from '../../filesystem/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { ensureEpochFolder, epochFolder, readEpoch } from '../epoch.ts'
import { fenceSite } from '../fence/block-restart.ts'
import { readLatestTimeline } from '../rebuild/divergence.ts'
import { standbySignalPath } from '../rebuild/old-data-dir.ts'
import { hasCluster } from '../rebuild/standby.ts'
import { listSitePids, type Site } from '../site.ts'
import { probeSite } from './probe.ts'

/** Short, because a shutdown waits for the archive and for the former standby, and both may be unreachable. */
const STOP_TIMEOUT_MS = 5_000

/** The failover group of a site, and access to the other site and to the audit log. */
export interface FenceContext extends Pick<CompletedFence, 'group' | 'primary' | 'primaryHost'> {
  /** Returns the current state of the other site, or undefined if it is unknown. */
  probeOtherSite(): Promise<SiteProbe | undefined>
  /** Reports a verified fence. Must be idempotent. If it throws, the next call of `completePendingFence` reports the fence again. */
  report(fence: CompletedFence): Promise<void>
}

type FenceRecord = CompletedFence & { isReported?: true }

/**
 * Fences the site if the other site has replaced it as the primary and has a pending fence. Call it periodically; it resumes after a crash.
 * Each failover's fence is completed once, so an operator can still return the site to service by hand.
 *
 * @throws FENCE_UNVERIFIED if the fence fails.
 * @throws EPOCH_STALE if a failback or rebuild takes the site over meanwhile.
 */
export async function completePendingFence(site: Site, { probeOtherSite, report, ...names }: FenceContext): Promise<void> {
  const path = `${epochFolder(site)}/completed-fence.json`
  let record = await readJson<FenceRecord>(path)
  const save = async (next: FenceRecord) => {
    await ensureEpochFolder(site)
    await writeDurably(path, JSON.stringify(next))
    return next
  }
  const canBePrimary = (await hasCluster(site)) && !(await pathExists(standbySignalPath(site.dataDir)))
  const other = canBePrimary ? await probeOtherSite() : undefined
  const pending = other?.pendingFence
  if (pending && !(record?.epoch === pending.epoch && record.fencedAt) && (await isReplacedBy(site, other, pending.epoch))) {
    // Saved before the stop, because a later attempt can no longer tell whether the server accepted writes.
    if (record?.epoch !== pending.epoch) record = await save({ ...names, ...pending, site: site.name, wasWritable: await isWritable(site) })
    await fenceSite(site, { epoch: pending.epoch, mode: 'unplanned', timeoutMs: STOP_TIMEOUT_MS })
    record = await save({ ...record, fencedAt: new Date().toISOString() })
  }
  if (!record?.fencedAt || record.isReported) return
  await report(record)
  await save({ ...record, isReported: true })
}

/**
 * A higher epoch on the site shows that a later run has taken it over. A timeline that is not older shows a later promotion or restore,
 * even if it was done by hand.
 */
async function isReplacedBy(site: Site, { systemId, timeline = 0 }: SiteProbe, epoch: number): Promise<boolean> {
  if ((await readEpoch(site)) > epoch) return false
  return (await readSiteControlData(site)).systemId === systemId && (await readLatestTimeline(site)) < timeline
}

async function isWritable(site: Site): Promise<boolean | undefined> {
  if ((await listSitePids(site)).length === 0) return false
  const { state, timeline } = await probeSite(site)
  return timeline === undefined ? undefined : state === 'primary'
}
