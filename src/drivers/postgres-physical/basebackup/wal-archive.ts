/** Reads the WAL archive that `holdfast wal push` fills, and plans its pruning. */
import { errors } from '../../../core/errors.ts'
import { parseDurationMs } from '../../../core/format.ts'
import { computePitrWindows, type RecoveryWindows } from '../../../core/pitr-plan.ts'
import type { Manifest } from '../../../core/records.ts'
import { DEFAULT_SEGMENT_BYTES, formatLsn, parseSegmentName, parseSegmentTimeline } from '../../../core/wal-lsns.ts'
import { planArchivePruning, type WalPrunePlan } from '../../../core/wal-retention.ts'
import { readWalWithFallback } from '../../../repository/try-repositories.ts'
import { fetchWal } from '../../../repository/wal/fetch.ts'
import { type FetchableWalArchive, findWalRecord, parseWalName } from '../../../repository/wal/layout.ts'
import { listWalFiles, readPostgresArchive } from '../../../repository/wal/list.ts'
import type { WalPruneRequest } from '../../../driver-kit/capabilities.ts'
import type { SourceContext } from '../../../driver-kit/job.ts'
import type { BasebackupConfig } from '../config.ts'
import type { WalArchive } from '../engine.ts'
import { getPhysicalBackup, type PhysicalBackup } from '../pitr-bases.ts'
import { serveWal } from './serve-wal.ts'

type BasebackupSource = SourceContext<BasebackupConfig>

async function openStoredArchive(source: BasebackupSource, name: string): Promise<FetchableWalArchive> {
  if (!source.archive) throw errors.unexpected('the driver has no access to its WAL archive', { object: name })
  return source.archive(name)
}

/** Returns a reader for the named WAL archive. The archive is opened on first use. If opening fails, the next call retries. */
export function openPushedArchive(source: BasebackupSource, name = source.config.wal.archive): WalArchive {
  let opened: FetchableWalArchive | undefined
  const open = async () => (opened ??= await openStoredArchive(source, name))
  return withServing(source, {
    name,
    archive: async () => readPostgresArchive(await open(), (await listWalFiles(await open())).files),
    hasWal: async (wal) => (await findWalRecord(await open(), parseWalName(wal))) !== undefined,
    archiveGet: async (wal, to) => (await readWalWithFallback(await open(), (replica) => fetchWal(replica, wal, to))).found !== undefined,
  })
}

/**
 * Returns an empty WAL archive, for a restore that needs only the WAL in its recovery point. Such a restore then works even if the real
 * archive is unreachable.
 */
export const openEmptyArchive = (source: BasebackupSource, name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): WalArchive =>
  withServing(source, {
    name,
    archive: async () => ({ segmentBytes, segments: [], histories: {} }),
    hasWal: async () => false,
    archiveGet: async () => false,
  })

const withServing = ({ config }: BasebackupSource, archive: Omit<WalArchive, 'serveWal'>): WalArchive => ({
  ...archive,
  serveWal: (workDir, signal, use) => serveWal({ ...archive, osUser: config.osUser }, workDir, signal, use),
})

/**
 * Returns the time ranges to which the source can be recovered. Each range needs a base backup and unbroken WAL after it. The base backups
 * are identified by the history files (`<segment>.<offset>.backup`) that PostgreSQL writes to the WAL archive.
 */
export async function readRecoverableWindows(source: BasebackupSource): Promise<RecoveryWindows> {
  const archive = await openStoredArchive(source, source.config.wal.archive)
  const { files } = await listWalFiles(archive)
  const listing = await readPostgresArchive(archive, files)
  const histories = files.filter(({ name }) => parseWalName(name).kind === 'backup')
  const bases = histories.map(({ name, archivedAt }) => {
    const wal = name.slice(0, 24)
    const segmentStart = BigInt(parseSegmentName(wal, listing.segmentBytes)?.number ?? 0) * BigInt(listing.segmentBytes)
    const lsnStop = formatLsn(segmentStart + BigInt(`0x${name.slice(25, 33)}`))
    const stoppedAt = archivedAt.toISOString()
    return { label: name, timeline: parseSegmentTimeline(wal), systemId: '', walStart: wal, walStop: wal, lsnStop, stoppedAt }
  })
  const found = computePitrWindows(listing, bases)
  // In a replica repository, the listing has the time of the replication, which would overstate the window.
  for (const { from, to } of archive.replicaRepository === undefined ? [] : found.windows) {
    from.time = (await findWalRecord(archive, parseWalName(from.label)))?.archivedAt ?? from.time
    to.time = (await findWalRecord(archive, parseWalName(to.wal)))?.archivedAt ?? from.time
  }
  return found
}

/**
 * Returns the name of the archive that holds the WAL written after a backup. Returns undefined if pg_basebackup did not take the backup.
 */
export const getArchiveName = ({ consistency }: Manifest): string | undefined =>
  (consistency['backup'] as PhysicalBackup | undefined)?.archive

/**
 * Returns the base backups that are needed to recover to any time after `since` (epoch milliseconds), oldest first. These are the last
 * backup that completed before `since`, and all later backups.
 */
export function selectBasesSince(points: readonly Manifest[], since: number): Manifest[] {
  const sorted = points.toSorted((a, b) => Date.parse(a.completedAt) - Date.parse(b.completedAt))
  const first = sorted.findLastIndex(({ completedAt }) => Date.parse(completedAt) <= since)
  return sorted.slice(Math.max(first, 0))
}

/**
 * Selects the archived WAL files to delete, because they are not needed for point-in-time recovery within `pitrWindow`. Older backups
 * remain restorable, because each includes the WAL that it needs to become consistent.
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
  const segmentBytes = bases[0] && getPhysicalBackup(bases[0]).segmentBytes
  const segmentNumber = (name: string) => parseSegmentName(name.slice(0, 24), segmentBytes)?.number ?? 0
  // Take the minimum over all bases. After a restore in place to an earlier time, a newer backup may start at a lower WAL position.
  const [oldest] = bases
    .map((manifest) => ({ id: manifest.id, position: segmentNumber(getPhysicalBackup(manifest).walStart) }))
    .sort((a, b) => a.position - b.position)
  // Skip recent files. After a timeline switch, a recent file can have a lower WAL position than expired files, and would block pruning.
  const expired = files
    .filter(({ name, archivedAt }) => archivedAt < before && !['history', 'other'].includes(parseWalName(name).kind))
    .map((file) => ({ ...file, position: segmentNumber(file.name) }))
    .sort((a, b) => a.position - b.position || (a.name < b.name ? -1 : 1))
  return planArchivePruning(expired, { before, oldest, isCurrent: archive === wal.archive })
}
