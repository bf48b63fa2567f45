/**
 * Activities that turn a fenced site into a standby. Writes that exist only on that site are exported before its data
 * changes.
 */
import { join } from 'node:path'
import { listRecipients } from '../../src/repository/key-files.ts'
import type { LostWrites, RebuildMethod } from '../../src/contract/failover.ts'
import { errors, hasErrorCode, messageOf } from '../../src/core/errors.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import { listUnarchivedWal, readArchiveCommand } from '../../src/failover/archive-status.ts'
import { archiveReadyFiles } from '../../src/failover/promote/drain.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { diagnoseStreaming } from '../../src/failover/rebuild/diagnose-streaming.ts'
import { findDivergence, tryFindDivergence, hasDiverged } from '../../src/failover/rebuild/divergence.ts'
import {
  removeOldDataIfExported,
  findUnexportedCopy,
  isDivergenceKnown,
  type DivergencePoint,
} from '../../src/failover/rebuild/old-data-dir.ts'
import { exportLostWrites, type LostWritesReport } from '../../src/failover/lost-writes/export.ts'
import { getRebuildPaths } from '../../src/failover/rebuild/progress-file.ts'
import { findGoneWal, withServedWal } from '../../src/failover/rebuild/recycled-wal.ts'
import { reclone } from '../../src/failover/rebuild/reclone.ts'
import {
  awaitStreaming,
  classifySiteData,
  createDataDirectory,
  hasCluster,
  prepareStandbyStart,
  rejoinAsStandby,
} from '../../src/failover/rebuild/standby.ts'
import { rewind, type RewindRequest } from '../../src/failover/rebuild/rewind.ts'
import { inspectSite, listSitePids, type Site } from '../../src/failover/site.ts'
import { restoreStandbyNames } from '../../src/failover/synchronous/state.ts'
import { removePendingFences } from '../../src/failover/promotion-records.ts'
import { ensureSlot } from '../../src/failover/lag-and-slots.ts'
import type { ArchiveGet } from '../../src/postgres/replication/wal-files.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import {
  createLocalSiteActivities,
  createWalCommands,
  getStopTimeoutMs,
  openGroupArchive,
  type SiteJob,
  type SiteServices,
  type SiteWalCommands,
} from './resolve-site.ts'
import { archiveMissedWal } from './archive-missed-wal.ts'
import { getSourceConfig } from '../runtime/services.ts'
import { isPatroni } from '../../src/failover/patroni/cluster.ts'
import { joinCluster } from '../../src/failover/patroni/join.ts'
import { lostWritesPrefix } from '../../src/repository/catalog/layout.ts'

interface RebuildInput {
  primary: string
  epoch: number
  /** True if all data of the site came from the primary, so the old data need not be preserved. */
  isDisposable?: boolean
}

interface RebuildResult {
  method: RebuildMethod
  /** The path of the copy of the site's data directory from before the rebuild, if a copy was kept. */
  kept?: string
}

const STREAMING_TIMEOUT_MS = 120_000
const EMPTY_EXPORT = { transactions: 0, tables: [], exported: [], bytes: 0, warnings: [] }

const REBUILD_STEPS = {
  /**
   * Fences a standby, so that it cannot start until it is rebuilt.
   *
   * @throws NOT_READY if the site accepts writes.
   */
  async fenceStandby({ group, site, reportPhase }: SiteJob, { epoch }: { epoch: number }): Promise<void> {
    if (!(await hasCluster(site))) return createDataDirectory(site)
    if ((await inspectSite(site)).role === 'primary')
      throw errors.notReady(`Cannot rebuild ${site.name}: it accepts writes`, {
        object: site.name,
        next: 'see which site is the primary, and how to stop the other one: holdfast status',
      })
    await fenceSite(site, { epoch, mode: 'unplanned', timeoutMs: getStopTimeoutMs(group), onStep: reportPhase })
  },

  /**
   * Classifies the data of a stopped site before it is rebuilt as a standby. `kind` is `nothing` if the site has no
   * data, `standby` if all its data came from the primary, and `own` if it may have writes that the primary lacks.
   */
  async classifySiteData({ site, getSite }: SiteJob, { primary }: { primary: string }) {
    return { kind: await classifySiteData(site, await getSite(primary)) }
  },

  /**
   * Checks whether this site's WAL history has diverged from the primary's, so that the site can no longer follow the
   * primary. This happens when the primary is restored from a backup.
   */
  async checkDivergence({ site, getSite }: SiteJob, { primary }: { primary: string }) {
    return { hasDiverged: await hasDiverged(site, await getSite(primary)) }
  },

  /**
   * Returns the reason why the site does not stream from the primary, if it can be found. With `isWalGone`, only a
   * clone helps.
   */
  async diagnoseStreaming(
    { site, getSite }: SiteJob,
    { primary }: { primary: string },
  ): Promise<{ cause?: string; isWalGone?: boolean }> {
    const cause = await diagnoseStreaming(site)
    if (cause) return { cause }
    const gone = await findGoneWal(site, await getSite(primary))
    return { cause: gone, isWalGone: gone !== undefined }
  },

  async exportLostWrites(job: SiteJob, input: RebuildInput): Promise<LostWrites> {
    const { services, group, site, getSite, reportPhase: onProgress } = job
    const archive = createWalCommands(services.config, group, site)
    const primary = await getSite(input.primary)
    const fork = await findExportStart(site, primary)
    if (!fork) return { known: true, ...EMPTY_EXPORT }
    const warning = await archivePendingWal(job, archive, fork).then(
      () => undefined,
      (error: unknown) => `Cannot archive the last WAL of ${site.name}: ${messageOf(error)}`,
    )
    const { sink, location } = await createLostWritesSink(job, fork.lsn)

    // The site usually has all of that WAL, so an unreadable archive counts as an empty one.
    const { fetch } = openGroupArchive(services, group, primary)
    const archiveGet: ArchiveGet = archive?.get ?? ((name, into) => fetch(name, into).catch(() => false))
    const lost = toLostWrites(await exportLostWrites({ old: site, fork, sink, archiveGet, onProgress }), location)
    return warning === undefined
      ? lost
      : { ...lost, warnings: [...(lost.warnings ?? []), ...toWarnings('wal-missing', warning)] }
  },

  async rewindOldPrimary(job: SiteJob, input: RebuildInput): Promise<RebuildResult> {
    const { services, group, site } = job
    if ((await inspectSite(site)).role === 'standby') return { method: 'none', kept: await findOldDataDir(site) }
    const request = await prepareRebuild(job, input)
    const archive = openGroupArchive(services, group, request.primary)
    const withRestoreCommand: RewindRequest['withRestoreCommand'] =
      createWalCommands(services.config, group, site)?.withRestoreCommand ??
      (group.source === undefined ? undefined : (use) => withServedWal(site, archive, use))
    await rewind({ ...request, withRestoreCommand, archive }).catch(async (error: unknown) => {
      // A supervisor may report a start only when the server is consistent, which it cannot be without its WAL.
      const gone =
        hasErrorCode(error, 'STANDBY_UNHEALTHY') && (await findGoneWal(site, request.primary).catch(() => ''))
      if (!gone) throw error
      throw errors.standbyUnhealthy(`site ${site.name} does not start: ${gone}`, { details: { isWalGone: true } })
    })
    return { method: 'rewind', kept: await findOldDataDir(site) }
  },

  async recloneOldPrimary(job: SiteJob, input: RebuildInput): Promise<RebuildResult> {
    await reclone(await prepareRebuild(job, input))
    return { method: 'reclone', kept: await findOldDataDir(job.site) }
  },

  /**
   * Raises the settings of a stopped standby that are lower than the primary's, or demotes its Patroni, so that it can
   * start again.
   */
  async raiseStandbySettings({ site, getSite }: SiteJob, { primary, epoch }: RebuildInput): Promise<void> {
    await prepareStandbyStart(site, await getSite(primary), epoch)
  },

  /** Starts a node of a standby cluster whose leader streams already. */
  async joinCluster(
    { site, getSite, reportPhase }: SiteJob,
    { primary, epoch }: RebuildInput,
  ): Promise<{ isCopied: boolean }> {
    return { isCopied: isPatroni(site) && (await joinCluster(site, await getSite(primary), epoch, reportPhase)) }
  },

  /** Makes the old primary stream from the new primary after a clean switchover, which needs no rewind. */
  async rejoinStandby({ site, getSite }: SiteJob, { primary, epoch, isClosed }: RebuildInput & { isClosed: boolean }) {
    const [oldestUnarchived] = await listUnarchivedWal(join(site.dataDir, 'pg_wal'))
    return { ...(await rejoinAsStandby({ site, primary: await getSite(primary), epoch, isClosed })), oldestUnarchived }
  },

  /**
   * Deletes the old data directory of a rebuilt site. If the export of lost writes was incomplete, keeps the directory
   * and returns its path.
   */
  removeOldData: async ({ site }: SiteJob): Promise<{ kept?: string }> => ({
    kept: await removeOldDataIfExported(site),
  }),
}

/** The steps that run on the primary's host. */
const PRIMARY_STEPS = {
  /** Restores a lifted `synchronous_standby_names`, or returns its value if too few standbys stream. */
  async awaitStreaming({ site, getSite }: SiteJob, input: RebuildInput & { timeoutMs?: number }) {
    const { epoch, timeoutMs = STREAMING_TIMEOUT_MS } = input
    const primary = await getSite(input.primary)
    // Recreates a slot that was dropped or invalidated. The standby needs no new clone as long as its WAL still exists.
    await ensureSlot(primary)
    const { streaming, slot } = await awaitStreaming(primary, site, { timeoutMs, epoch })
    await removePendingFences(primary, epoch)
    if (primary.patroni) return { streaming, slot }
    const { isLifted, names } = await restoreStandbyNames(primary)
    return { streaming, slot, liftedNames: isLifted ? names : undefined }
  },
}

/** Creates the activities that rebuild a site. */
export const createRebuildActivities = (services: SiteServices) => ({
  ...createLocalSiteActivities(services, REBUILD_STEPS),
  ...createLocalSiteActivities(services, PRIMARY_STEPS, 'primary'),
})

async function prepareRebuild(
  { site, getSite, reportPhase }: SiteJob,
  { epoch, isDisposable, ...input }: RebuildInput,
) {
  const primary = await getSite(input.primary)
  return { site, primary, fork: await tryFindDivergence(site, primary), epoch, onProgress: reportPhase, isDisposable }
}

/**
 * Returns the WAL position at which `site` diverged from the primary. The site's writes after this position must be
 * exported before a rebuild.
 *
 * If the site is already a standby, such writes can exist only in a copy of the old data directory that an earlier
 * rebuild left behind. Returns undefined if the standby has no such copy, or if the copy was fully exported.
 */
async function findExportStart(site: Site, primary: Site): Promise<DivergencePoint | undefined> {
  if ((await inspectSite(site)).role !== 'standby') return findDivergence(site, primary)
  const copy = await findUnexportedCopy(getRebuildPaths(site.dataDir))
  return copy && (copy.note ?? { timeline: 0, lsn: 'unknown' })
}

/**
 * Archives a stopped site's unarchived WAL segments before a rebuild deletes them. A host that was unreachable during
 * the failover may have such segments.
 */
async function archivePendingWal(
  job: SiteJob,
  archive: SiteWalCommands | undefined,
  fork: DivergencePoint,
): Promise<void> {
  const { site } = job
  if ((await listSitePids(site)).length > 0) return
  const known = isDivergenceKnown(fork) ? fork : undefined
  if (known) await archiveMissedWal(job, known.lsn)
  const push = archive?.push ?? (await readArchiveCommand(site).catch(() => undefined))
  if (push) await archiveReadyFiles(site, push, known)
}

function toLostWrites(report: LostWritesReport, location: LostWrites['location']): LostWrites {
  if (report.unknown) return { known: false, reason: report.reason, ...EMPTY_EXPORT }
  const { transactions, files, bytes, warnings, firstAt, lastAt } = report
  const tables = report.tables.map(({ database, name, rows, deletes }) => ({
    name: `${database}.${name}`,
    rows,
    deletes,
  }))
  return {
    ...{ known: true, transactions, tables, exported: files, bytes, warnings },
    location: files.length > 0 ? location : undefined,
    period:
      firstAt && lastAt ? { from: new Date(firstAt).toISOString(), to: new Date(lastAt).toISOString() } : undefined,
  }
}

async function findOldDataDir(site: Site): Promise<string | undefined> {
  const { kept } = getRebuildPaths(site.dataDir)
  return (await pathExists(kept)) ? kept : undefined
}

/**
 * Creates the writer that stores lost writes: rows that the old primary committed but the new primary never received.
 * The rows are encrypted and stored in the repository of the failover group's source, separately from its recovery
 * points.
 */
async function createLostWritesSink({ services, group, signal, onProgress }: SiteJob, lsn: string) {
  const { config } = services
  const source = group.source ?? Object.keys(config.sources)[0]
  if (!source)
    throw errors.configInvalid('Cannot store the exported rows: the failover group has no source', {
      next: 'set failoverGroups.<group>.source to a postgres-physical source',
    })
  const location = {
    repository: getSourceConfig(config, source).repository,
    prefix: lostWritesPrefix(source, lsn, new Date()),
  }
  const sink = createArtifactSink({
    store: await services.store(location.repository),
    prefix: location.prefix,
    attempt: 1,
    recipients: listRecipients(config.encryption),
    signal,
    onProgress,
  })
  return { sink, location }
}
