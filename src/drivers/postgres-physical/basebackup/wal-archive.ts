/** Reads the WAL archive that `holdfast wal push` fills, and plans its pruning. */
import { mapConcurrently } from '../../../util/concurrency/parallel.ts'
import { errors, ignoreErrorCodes } from '../../../core/errors.ts'
import { parseDurationMs } from '../../../core/format.ts'
import type { RecoveryWindow, RecoveryWindows } from '../../../core/wal/pitr-plan.ts'
import type { Manifest } from '../../../core/records/schemas.ts'
import {
  DEFAULT_SEGMENT_BYTES,
  parseLsn,
  parseSegmentName,
  segmentNameInHistory,
  segmentNumberAt,
  segmentNumberBefore,
  type WalArchiveListing,
} from '../../../core/wal/lsns.ts'
import { planArchivePruning, type WalPrunePlan } from '../../../core/wal/wal-retention.ts'
import { readWalWithFallback } from '../../../repository/try-repositories.ts'
import {
  findClusterWalRecord,
  listIdentifiedWalFiles,
  listSystemIds,
  selectClusterFiles,
} from '../../../repository/wal/clusters.ts'
import { fetchWal, openIntactPieces } from '../../../repository/wal/fetch.ts'
import {
  type FetchableWalArchive,
  findWalRecord,
  parseWalName,
  qualifyWalName,
} from '../../../repository/wal/layout.ts'
import { type ArchivedWalFile, readPostgresArchive } from '../../../repository/wal/list.ts'
import type { StoredPointLister, WalPruneRequest, WindowOptions } from '../../../driver-kit/capabilities.ts'
import type { SourceContext } from '../../../driver-kit/job.ts'
import type { BasebackupConfig } from '../config.ts'
import type { WalArchive } from '../engine.ts'
import {
  type ClusterHistory,
  computeWindowsAcrossSystems,
  getPhysicalBackup,
  type PhysicalBackup,
  pitrBaseFromManifest,
} from '../pitr-bases.ts'
import { listPieceChain, readPieceRecord } from '../../../repository/wal/pieces.ts'

type BasebackupSource = SourceContext<BasebackupConfig>

const MIN_SEGMENT_BYTES = 1024 * 1024

async function openStoredArchive(source: BasebackupSource, name: string): Promise<FetchableWalArchive> {
  if (!source.archive) throw errors.unexpected('the driver has no access to its WAL archive', { object: name })
  return source.archive(name)
}

/**
 * Returns a reader for the WAL of the cluster `systemId` in the named archive. The archive is opened on first use. If
 * opening fails, the next call retries.
 */
export function openPushedArchive(
  source: BasebackupSource,
  systemId: string | undefined,
  name = source.config.wal.archive,
): WalArchive {
  let opened: FetchableWalArchive | undefined
  const open = async () => (opened ??= await openStoredArchive(source, name))
  return {
    name,
    isStreamed: source.config.wal.stream,
    archive: async (id = systemId) =>
      readPostgresArchive(await open(), selectClusterFiles(await listIdentifiedWalFiles(await open()), id)),
    hasWal: async (wal) => (await findClusterWalRecord(await open(), wal, systemId)) !== undefined,
    openIntactStart: async (wal) => openIntactPieces(await open(), wal, systemId),
    async archiveGet(wal, to) {
      const { found } = await readWalWithFallback(await open(), (replica) =>
        fetchWal(replica, qualifyWalName(wal, systemId), to),
      )
      return found !== undefined
    },
  }
}

/**
 * Returns an empty WAL archive, for a restore that needs only the WAL in its recovery point. Such a restore then works
 * even if the real archive is unreachable.
 */
export const openEmptyArchive = (name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): WalArchive => ({
  name,
  archive: async () => ({ segmentBytes, segments: [], histories: {} }),
  hasWal: async () => false,
  archiveGet: async () => false,
})

/**
 * Returns the WAL and the backups of each cluster in the named archive, beginning with the cluster that was active
 * last.
 *
 * @param manifests - The recovery points of the source. Recovery points that use another archive are ignored.
 */
export async function listClusterHistories(source: BasebackupSource, name: string, manifests: readonly Manifest[]) {
  return readClusterHistories(await openStoredArchive(source, name), manifests)
}

async function readClusterHistories(
  archive: FetchableWalArchive,
  manifests: readonly Manifest[],
): Promise<ClusterHistory[]> {
  const files = await listIdentifiedWalFiles(archive)
  const points = manifests.filter((manifest) => getArchiveName(manifest) === archive.archive)
  const systemIds = [...new Set([...points.map(({ consistency }) => consistency.systemId), ...listSystemIds(files)])]
  const histories = await mapConcurrently(systemIds.length > 0 ? systemIds : [undefined], async (systemId) => {
    const bases = points.filter(({ consistency }) => consistency.systemId === systemId).map(pitrBaseFromManifest)
    const lastFile = findLastArchived(files.filter((file) => file.systemId === systemId))
    // In a replica repository, the listing has the time of the replication. The record has the time of the archiving.
    const record =
      lastFile &&
      (await findWalRecord(archive, parseWalName(lastFile.name)).catch(
        ignoreErrorCodes('SIGNATURE_INVALID', 'INTEGRITY'),
      ))
    const lastArchivedAt = new Date(record?.archivedAt ?? lastFile?.archivedAt ?? 0).getTime()
    const activeAt = bases.reduce((last, { stoppedAt }) => Math.max(last, Date.parse(stoppedAt)), lastArchivedAt)
    return {
      systemId,
      bases,
      activeAt,
      archive: await readPostgresArchive(archive, selectClusterFiles(files, systemId)),
    }
  })
  return histories.sort((a, b) => b.activeAt - a.activeAt)
}

const findLastArchived = <File extends ArchivedWalFile>(files: readonly File[]): File | undefined =>
  files.reduce<File | undefined>((last, file) => (last && last.archivedAt > file.archivedAt ? last : file), undefined)

/**
 * Returns the time ranges to which the source can be recovered. Each range starts at a stored recovery point, and needs
 * unbroken WAL after it. The `.backup` files in the archive do not count, because a backup can fail after the server
 * has archived that file.
 */
export async function readRecoverableWindows(
  source: BasebackupSource,
  listPoints?: StoredPointLister,
  { canUseCache = false }: WindowOptions = {},
): Promise<RecoveryWindows> {
  const archive = await openStoredArchive(source, source.config.wal.archive)
  const manifests = await mapConcurrently(
    (await listPoints?.()) ?? [],
    async (point) => (await point.readManifest()) ?? [],
  )

  // A gap in a cached listing may have been filled since.
  const read = async (from: FetchableWalArchive) => {
    const clusters = await readClusterHistories(from, manifests.flat())
    return { clusters, found: computeWindowsAcrossSystems(clusters) }
  }
  const first = await read({ ...archive, canUseCache })
  const { clusters, found } =
    canUseCache && first.found.gaps.some(({ expired }) => !expired) ? await read(archive) : first

  // The listing has the time of an upload or of a replication, which would overstate the window.
  if (source.config.wal.stream || archive.replicas || archive.replicaRepository !== undefined)
    await mapConcurrently(found.windows, async (window) => {
      const cluster = clusters.find(({ systemId }) => systemId === window.systemId) as ClusterHistory
      const { time, isCommit } = await readWindowEnd(archive, window, cluster.archive)
      window.to.time = time
      if (isCommit) window.endsAtCommit = true
    })
  return archive.replicaRepository === undefined ? found : { ...found, replica: archive.replicaRepository }
}

/**
 * Returns the time of the last stored commit of a window, or its start if it has none. For WAL that was not streamed,
 * returns the time at which it was archived.
 */
async function readWindowEnd(
  archive: FetchableWalArchive,
  { systemId, timeline, from, to }: RecoveryWindow,
  listing: WalArchiveListing,
): Promise<{ time: string; isCommit: boolean }> {
  const readRecord = async (wal: string) => {
    const whole = await findClusterWalRecord(archive, wal, systemId)
    if (whole) return whole
    for (const { name } of (await listPieceChain(archive, wal, systemId)).toReversed()) {
      const record = await readPieceRecord(archive, name).catch(
        ignoreErrorCodes('SIGNATURE_INVALID', 'INTEGRITY', 'NOT_FOUND'),
      )
      if (record) return record
    }
    // A receiver may have replaced the pieces with the whole segment meanwhile.
    return findClusterWalRecord(archive, wal, systemId)
  }

  // A receiver knows no commit from before it connected. The step doubles, because one transaction can fill many files.
  const first = segmentNumberAt(parseLsn(from.lsn), listing.segmentBytes)
  let number = segmentNumberBefore(parseLsn(to.lsn), listing.segmentBytes)
  for (let step = 1; number >= first; number -= step, step *= 2) {
    const wal = step === 1 ? to.wal : segmentNameInHistory(number, timeline, listing)
    const record = await readRecord(wal).catch(ignoreErrorCodes('SIGNATURE_INVALID', 'INTEGRITY'))
    if (!record || record.lastCommitAt === null) continue
    const time = record.lastCommitAt ?? record.archivedAt
    if (Date.parse(time) <= Date.parse(from.time)) break
    return { time, isCommit: record.lastCommitAt !== undefined }
  }
  return { time: from.time, isCommit: true }
}

/**
 * Returns the name of the archive that holds the WAL written after a backup. Returns undefined if pg_basebackup did not
 * take the backup.
 */
export const getArchiveName = ({ consistency }: Manifest): string | undefined =>
  (consistency['backup'] as PhysicalBackup | undefined)?.archive

/**
 * Returns the base backups that are needed to recover to any time after `since` (epoch milliseconds), oldest first.
 * These are the last backup that completed before `since`, and all later backups.
 */
export function selectBasesSince(points: readonly Manifest[], since: number): Manifest[] {
  const sorted = points.toSorted((a, b) => Date.parse(a.completedAt) - Date.parse(b.completedAt))
  const first = sorted.findLastIndex(({ completedAt }) => Date.parse(completedAt) <= since)
  return sorted.slice(Math.max(first, 0))
}

/**
 * Selects the archived WAL files to delete, because they are not needed for point-in-time recovery within `pitrWindow`.
 * Older backups remain restorable, because each includes the WAL that it needs to become consistent.
 */
export function planWalPruning(
  { wal, pitrWindow }: Pick<BasebackupConfig, 'wal' | 'pitrWindow'>,
  { archive, files, points, unusable = [], before }: WalPruneRequest,
  now = Date.now(),
): WalPrunePlan {
  const since = Math.min(before.getTime(), now - parseDurationMs(pitrWindow))
  const own = points.filter((manifest) => getArchiveName(manifest) === archive)
  const usable = own.filter(({ id }) => !unusable.includes(id))
  const bases = [...selectBasesSince(own, since), ...selectBasesSince(usable, since)]
  if (bases.length === 0 && archive === wal.archive) return planArchivePruning([], { before, isCurrent: true })

  // WAL positions are comparable only within one cluster.
  const positioned = files.filter(({ name }) => !['history', 'other'].includes(parseWalName(name).kind))
  const lastFile = findLastArchived(positioned)
  const plans = [...Map.groupBy(positioned, ({ name }) => parseWalName(name).systemId)].map(([systemId, ofCluster]) => {
    const dependents =
      systemId === undefined
        ? selectUnlabeledDependents(bases, ofCluster, files)
        : bases.filter(({ consistency }) => consistency.systemId === systemId)
    const isCurrent = archive === wal.archive && lastFile !== undefined && ofCluster.includes(lastFile)
    return planClusterPruning(ofCluster, dependents, { before, isCurrent })
  })
  const needs = plans.flatMap(({ needed }) => needed ?? [])
  return {
    prunable: plans.flatMap(({ prunable }) => prunable),
    needed: needs[0] && { segments: needs.reduce((sum, { segments }) => sum + segments, 0), by: needs[0].by },
  }
}

/**
 * Returns the backups that may need WAL that is stored outside the folder of a cluster. That excludes only a backup
 * whose WAL starts in such a folder, and which completed after the last unlabeled file was archived.
 */
function selectUnlabeledDependents(
  bases: readonly Manifest[],
  unlabeled: readonly ArchivedWalFile[],
  all: readonly ArchivedWalFile[],
) {
  const names = new Set(all.map(({ name }) => name))
  const lastArchivedAt = findLastArchived(unlabeled)?.archivedAt.getTime() ?? 0
  return bases.filter((manifest) => {
    const startsInFolder = names.has(`${manifest.consistency.systemId}/${getPhysicalBackup(manifest).walStart}`)
    return !startsInFolder || Date.parse(manifest.completedAt) <= lastArchivedAt
  })
}

function planClusterPruning(
  files: readonly ArchivedWalFile[],
  bases: readonly Manifest[],
  rules: { before: Date; isCurrent: boolean },
) {
  // The smallest segment size accepts every file name, and keeps the order of the names for any actual size.
  const segmentNumber = (name: string) =>
    parseSegmentName(parseWalName(name).name.slice(0, 24), MIN_SEGMENT_BYTES)?.number ?? 0
  // Take the minimum over all bases. After a restore in place to an earlier time, a newer backup may start at a lower
  // WAL position.
  const [oldest] = bases
    .map((manifest) => ({ id: manifest.id, position: segmentNumber(getPhysicalBackup(manifest).walStart) }))
    .sort((a, b) => a.position - b.position)
  // Skip recent files. After a timeline switch, a recent file can have a lower WAL position than expired files, and
  // would block pruning.
  const expired = files
    .filter(({ archivedAt }) => archivedAt < rules.before)
    .map((file) => ({ ...file, position: segmentNumber(file.name) }))
    .sort((a, b) => a.position - b.position || (a.name < b.name ? -1 : 1))
  return planArchivePruning(expired, { ...rules, oldest })
}
