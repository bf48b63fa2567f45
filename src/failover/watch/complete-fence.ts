/** Fences an old primary on its own host, once there is evidence that the other site was promoted after it. */
import { join } from 'node:path'
import type { CompletedFence, SiteHistory, SiteProbe } from '../../contract/group-watch.ts'
import { parseHistory, parseLsn, type TimelineFork } from '../../core/wal/lsns.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { logger } from '../../util/logging/logger.ts'
import { readHistoryFile } from '../../postgres/replication/wal-files.ts'
import type { Promotion } from '../../repository/catalog/signed-promotions.ts'
import { isShutDownBefore, isStartBlocked, readSiteControlData } from '../control-data.ts'
import { ensureEpochFolder, epochFolder, readEpoch } from '../epoch.ts'
import { withFenceLock } from '../fence/fence-lock.ts'
import { fenceSite } from '../fence/fence-site.ts'
import { findFork } from '../promotion-records.ts'
import { readLatestTimeline } from '../rebuild/divergence.ts'
import { standbySignalPath } from '../rebuild/old-data-dir.ts'
import { hasCluster } from '../rebuild/standby.ts'
import { listSitePids, type Site } from '../site.ts'
import { probeSite } from './probe.ts'
import { isInStandbyCluster } from '../patroni/cluster.ts'

/** Short, because a shutdown waits for the archive and for the former standby, and both may be unreachable. */
const STOP_TIMEOUT_MS = 5_000

/** The failover group of a site, and access to the other site, to the repositories and to the audit log. */
export interface FenceContext extends Pick<CompletedFence, 'group' | 'primary' | 'primaryHost'> {
  /**
   * Identifies the Temporal that `report` calls. If it changes while the site is fenced, the fence is reported again.
   */
  controlPlane: string
  /** Returns the current state of the other site, or undefined if it is unknown. */
  probeOtherSite(): Promise<SiteProbe | undefined>
  /** Returns the signed promotions of both sites to timelines above `timeline`, from the repositories that answer. */
  listPromotions(timeline: number): Promise<Promotion[]>
  /**
   * Reports a verified fence. Must be idempotent. If it throws, the next call of `fenceIfReplaced` reports the fence
   * again.
   */
  report(fence: CompletedFence): Promise<void>
}

/**
 * Why a site must be fenced, and with which epoch. `fork` is where the other site left this site's timeline, if that is
 * known.
 */
type FenceCause = Pick<CompletedFence, 'epoch' | 'method'> & { fork?: TimelineFork }
type FenceRecord = CompletedFence & FenceCause & { reportedTo?: string }

const openFenceRecord = (site: Site) => openJournal<FenceRecord>(join(epochFolder(site), 'completed-fence.json'))
/** The replay position at which the other site was last seen as a streaming standby. */
const openStandbyPosition = (site: Site) => openJournal<string>(join(epochFolder(site), 'standby-position.json'))

/**
 * Fences the site if the other site has replaced it as the primary. Call it periodically; it resumes after a crash.
 * Each promotion causes one fence, so an operator can still return the site to service by hand.
 *
 * @throws FENCE_UNVERIFIED if the fence fails.
 * @throws EPOCH_STALE if a failback or rebuild takes the site over meanwhile.
 */
export function fenceIfReplaced(site: Site, context: FenceContext): Promise<void> {
  // A second worker of this host must decide by the record of the first, or it would fence and report again.
  return withFenceLock(site, 'watcher', () => fenceAndReport(site, context))
}

async function fenceAndReport(site: Site, context: FenceContext): Promise<void> {
  const { group, primary, primaryHost, controlPlane } = context
  const journal = openFenceRecord(site)
  let record = await journal.read()

  const cause = await (site.patroni ? findNodeFenceCause : findFenceCause)(site, context, record)
  if (cause) {
    // Saved before the stop, because a later attempt can no longer tell whether the server accepted writes.
    const wasWritable = record?.epoch === cause.epoch ? record.wasWritable : await isWritable(site)
    record = { group, site: site.name, primary, primaryHost, ...cause, wasWritable }
    await ensureEpochFolder(site)
    await journal.write(record)
    await fenceSite(site, { epoch: cause.epoch, mode: 'unplanned', timeoutMs: STOP_TIMEOUT_MS })
    record.fencedAt = new Date().toISOString()
    await journal.write(record)
    logger('groups').warn(record, `fenced ${site.name}, the old primary of ${group}, because ${primary} was promoted`)
  }

  // The first report may have reached a control plane that was replaced.
  if (!record?.fencedAt || record.reportedTo === controlPlane) return
  const { reportedTo, ...fence } = record
  if (reportedTo !== undefined && !(await isStartBlocked(site))) return
  // Each node fences itself, and the site counts as fenced once all have.
  if (site.cluster && (await probeSite(site)).state !== 'stopped') return
  await context.report(fence)
  await journal.write({ ...fence, reportedTo: controlPlane })
}

/** Returns undefined unless the site must be fenced now. `last` is the site's latest fence, which may be unfinished. */
async function findFenceCause(
  site: Site,
  context: FenceContext,
  last: FenceRecord | undefined,
): Promise<FenceCause | undefined> {
  if (!(await canBePrimary(site))) return undefined

  // Read before the evidence, so that the fence fails if a run takes the site over meanwhile.
  const epoch = await readEpoch(site)
  const other = await context.probeOtherSite()
  if (other?.state === 'standby') return saveStandbyPosition(site, other)
  const history = await readSiteHistory(site)

  // A higher epoch on the site shows that a later run has taken it over. A timeline that is not older shows a later
  // promotion or restore.
  const { pendingFence, systemId, timeline = 0 } = other ?? {}
  const liveFork = other?.state === 'primary' ? findFork(other, history) : undefined
  if (pendingFence && pendingFence.epoch >= epoch && systemId === history.systemId && history.timeline < timeline)
    return last?.fencedAt && last.epoch === pendingFence.epoch ? undefined : { ...pendingFence, fork: liveFork }

  // A switch or the runbook has fenced the site already, and may be about to make it the standby.
  const isResuming = last !== undefined && !last.fencedAt
  if (!isResuming && (await isStartBlocked(site))) return undefined

  // A server that answers is better evidence than a record of its past.
  const fork = other?.timeline === undefined ? await findRecordedFork(site, context, history) : liveFork
  if (!fork || (last?.fencedAt && last.fork?.timeline === fork.timeline && last.fork.lsn === fork.lsn)) return undefined

  // A clean stop before the fork is a planned switch by hand. A restore in place starts from an old timeline, and
  // replays the archive.
  const control = await readSiteControlData(site)
  if (isShutDownBefore(control, fork.lsn) || control.state === 'in archive recovery') return undefined

  // The evidence can take many seconds, in which a restore or a promotion may have changed the site.
  if (!(await canBePrimary(site)) || (await readLatestTimeline(site)) !== history.timeline) return undefined
  return {
    epoch: isResuming ? Math.max(last.epoch, epoch) : epoch + 1,
    method: other?.timeline ? 'timeline' : 'record',
    fork,
  }
}

/**
 * Like `findFenceCause`, for any node of a Patroni cluster, because Patroni can promote a replica at any time.
 * Timelines are inconclusive here, so the only evidence is a promotion by Holdfast that this cluster did not take part
 * in.
 */
async function findNodeFenceCause(
  node: Site,
  context: FenceContext,
  last: FenceRecord | undefined,
): Promise<FenceCause | undefined> {
  if (!(await hasCluster(node)) || (await isInStandbyCluster(node))) return undefined
  const epoch = await readEpoch(node)
  if (last && !last.fencedAt && last.epoch >= epoch) return { epoch: last.epoch, method: last.method }

  const { state, promotedEpoch = 0, pendingFence, systemId } = (await context.probeOtherSite()) ?? {}
  if (state !== 'primary' || promotedEpoch <= epoch || systemId !== (await readSiteControlData(node)).systemId)
    return undefined

  // A node that was added after its own site's promotion has no epoch yet.
  if (((await probeSite(node)).promotedEpoch ?? 0) >= promotedEpoch) return undefined
  return { epoch: promotedEpoch, method: pendingFence?.method ?? 'attested' }
}

async function canBePrimary(site: Site): Promise<boolean> {
  const signalFiles = [standbySignalPath(site.dataDir), join(site.dataDir, 'recovery.signal')]
  return (await hasCluster(site)) && !(await Promise.all(signalFiles.map(pathExists))).includes(true)
}

/** Reads the history from the data directory, because the server may be stopped. */
async function readSiteHistory(site: Site): Promise<Required<SiteHistory>> {
  const { systemId } = await readSiteControlData(site)
  const timeline = await readLatestTimeline(site)
  return { systemId, timeline, forks: parseHistory(await readHistoryFile(join(site.dataDir, 'pg_wal'), timeline)) }
}

async function saveStandbyPosition(site: Site, { walLsn: lsn, error }: SiteProbe): Promise<undefined> {
  const position = openStandbyPosition(site)
  if (!lsn || error || lsn === (await position.read())) return
  await ensureEpochFolder(site)
  await position.write(lsn)
}

/**
 * Returns where a recorded promotion of the other site left this site's timeline. Ignores a promotion that was undone:
 * this site was promoted again, or the other site has followed it as a standby beyond the fork.
 */
async function findRecordedFork(
  site: Site,
  context: FenceContext,
  history: Required<SiteHistory>,
): Promise<TimelineFork | undefined> {
  const promotions = (await context.listPromotions(history.timeline)).filter(
    ({ systemId }) => systemId === history.systemId,
  )
  const ownTimeline = Math.max(
    0,
    ...promotions.filter((promotion) => promotion.site === site.name).map(({ timeline }) => timeline),
  )
  const followedTo = parseLsn((await openStandbyPosition(site).read()) ?? '0/0')
  return promotions
    .filter(({ timeline }) => timeline > ownTimeline)
    .map((promotion) => findFork(promotion, history))
    .find((fork) => fork && parseLsn(fork.lsn) >= followedTo)
}

async function isWritable(site: Site): Promise<boolean | undefined> {
  if ((await listSitePids(site)).length === 0) return false
  const { state, timeline } = await probeSite(site)
  return timeline === undefined ? undefined : state === 'primary'
}
