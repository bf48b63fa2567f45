/** Read access to the WAL archive that `holdfast wal push` fills. */
import { errors } from '../../../core/errors.ts'
import { computePitrWindows, type RecoveryWindows } from '../../../core/pitr-plan.ts'
import { DEFAULT_SEGMENT_BYTES, formatLsn, parseSegmentName, parseSegmentTimeline } from '../../../core/wal.ts'
import { readWalWithFallback } from '../../../repository/fallback.ts'
import { fetchWal } from '../../../repository/wal/fetch.ts'
import { type FetchableWalArchive, findWalRecord, parseWalName } from '../../../repository/wal/layout.ts'
import { listWalFiles, readPostgresArchive } from '../../../repository/wal/list.ts'
import type { SourceContext } from '../../job.ts'
import type { BasebackupConfig } from '../config.ts'
import type { WalArchive } from '../engine.ts'
import { serveWal } from './serve-wal.ts'

type BasebackupSource = SourceContext<BasebackupConfig>

async function openStoredArchive(source: BasebackupSource, name: string): Promise<FetchableWalArchive> {
  if (!source.archive) throw errors.unexpected('the driver has no access to its WAL archive', { object: name })
  return source.archive(name)
}

/** Returns the named archive, which is opened on first use. If opening fails, the next call retries it. */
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

/** Returns an empty archive, for a restore that needs only the WAL in its recovery point. It works while the real archive is unreachable. */
export const openEmptyArchive = (source: BasebackupSource, name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): WalArchive =>
  withServing(source, {
    name,
    archive: async () => ({ segmentBytes, segments: [], histories: {} }),
    hasWal: async () => false,
    archiveGet: async () => false,
  })

const withServing = ({ config }: BasebackupSource, archive: WalArchive): WalArchive => ({
  ...archive,
  serveWal: (workDir, signal, use) => serveWal({ ...archive, osUser: config.osUser }, workDir, signal, use),
})

/** Computes the recoverable windows from the backup history files in the archive, whose names are `<segment>.<offset>.backup`. */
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
  return computePitrWindows(listing, bases)
}
