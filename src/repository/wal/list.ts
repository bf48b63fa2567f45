/** Lists the contents of a WAL archive: its timelines, gaps and damaged records. */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import {
  type WalArchiveListing,
  DEFAULT_SEGMENT_BYTES,
  omitContinuedSegments,
  parseSegmentTimeline,
} from '../../core/wal/lsns.ts'
import { type IdentifiableWalArchive, identifyWalFiles, listSystemIds, selectClusterFiles } from './clusters.ts'
import { type ArchivedWalFile, listWalFiles } from './files.ts'
import {
  findWalRecord,
  parsePieceName,
  parseWalName,
  qualifyWalName,
  type ReadableWalArchive,
  walRecordKey,
} from './layout.ts'
import { detectSeries, type SegmentSeries, findWalGaps, type WalGap } from './gaps.ts'
import { compareKeys } from '../stores/store.ts'
import { type CatalogProblem, readOrReport } from '../catalog/signed-records.ts'
import { listPieceChains } from './pieces.ts'
import { omitLostFiles } from './lost-files.ts'
import { isIntegrityError } from '../../core/errors.ts'

export { type ArchivedWalFile, listWalFiles }

interface TimelineSummary {
  /** The system identifier of the cluster. Present only if the archive has several clusters. */
  systemId?: string
  timeline: number
  segments: number
  first: string
  last: string
  /** The time at which the last segment was archived. */
  lastAt: string
  storedBytes: number
}

/** A summary of a WAL archive, as `holdfast wal list` shows it. */
export interface WalArchiveSummary {
  /** The segment size of the cluster that archived last. */
  segmentBytes: number
  timelines: TimelineSummary[]
  gaps: (WalGap & Pick<TimelineSummary, 'systemId'>)[]
  /** The time at which the newest file was archived, or null if the archive is empty. */
  newestAt: string | null
  /**
   * The number of files other than complete PostgreSQL segments: partial segments, pieces, backup labels, history
   * files and non-PostgreSQL files.
   */
  others: number
  /** The number of pieces among `others`, if there are any. */
  pieces?: number
  /** The WAL segments of databases other than PostgreSQL, grouped into series of consecutively numbered file names. */
  series: SegmentSeries[]
  /**
   * The number of WAL files from databases other than PostgreSQL whose names have no recognizable sequence number.
   * These files cannot be checked for gaps.
   */
  unread: number
  /** The number of files that have data but no signed record, because their upload is still running or was killed. */
  unrecorded: number
  /**
   * The files whose signed record is invalid. Present only if the option `records` was set. The rest of the summary
   * does not use the contents of invalid records.
   */
  unreadable?: DamagedWalRecord[]
}

interface WalSummaryOptions {
  /** The configured regular expression that matches the segment names of a database other than PostgreSQL. */
  names?: string
  /** If true, validates the signed record of every file. Otherwise, listed files are assumed to be intact. */
  records?: boolean
  signal?: AbortSignal
}

/** Summarizes a WAL archive from the store's listing and the signed records of its files. Needs no decryption key. */
export async function summarizeWalArchive(
  archive: IdentifiableWalArchive,
  { names, records = false, signal }: WalSummaryOptions = {},
): Promise<WalArchiveSummary> {
  const { files, unrecorded } = await listWalFiles(archive)
  const unreadable = records ? await findDamagedRecords(archive, getFileNames(files), signal) : []
  const damagedNames = new Set(unreadable.map(({ name }) => name))
  const segments = files.filter(isSegment)

  // Each cluster has its own timelines and gaps.
  const identified = await identifyWalFiles(archive, files)
  const systemIds = listSystemIds(
    identified.toSorted((a, b) => b.archivedAt.getTime() - a.archivedAt.getTime()),
  ).reverse()
  const clusters = await mapConcurrently(systemIds.length > 0 ? systemIds : [undefined], async (systemId) => {
    const own = selectClusterFiles(identified, systemId)
    const readable = own.filter(({ name }) => !damagedNames.has(name))
    const label = systemIds.length > 1 ? { systemId } : {}
    const wal = await readPostgresArchive(archive, own, readable)
    return {
      segmentBytes: wal.segmentBytes,
      timelines: summarizeTimelines(own.filter(isSegment)).map((timeline) => ({ ...label, ...timeline })),
      gaps: findWalGaps(wal).map((gap) => ({ ...label, ...gap })),
    }
  })

  const otherNames = getFileNames(files).filter((name) => parseWalName(name).kind === 'other')
  const { series, unread } = detectSeries(otherNames, names)
  return {
    segmentBytes: clusters.at(-1)?.segmentBytes ?? DEFAULT_SEGMENT_BYTES,
    timelines: clusters.flatMap(({ timelines }) => timelines),
    gaps: clusters.flatMap(({ gaps }) => gaps),
    newestAt: findNewestArchiveTime(files),
    others: files.length - segments.length,
    pieces: files.filter(({ name }) => parseWalName(name).kind === 'piece').length || undefined,
    series,
    unread: unread.length,
    unrecorded: unrecorded.length,
    unreadable: records ? unreadable : undefined,
  }
}

/**
 * Returns the segment size, segments and timeline histories of one PostgreSQL cluster, for planning a recovery.
 *
 * @param files - All files of that cluster. See `selectClusterFiles`.
 * @param readable - The subset of `files` whose signed metadata is intact. Defaults to all files. A damaged
 *   record of a history file throws.
 */
export async function readPostgresArchive(
  archive: ReadableWalArchive,
  files: readonly ArchivedWalFile[],
  readable = files,
): Promise<WalArchiveListing> {
  const histories: WalArchiveListing['histories'] = {}
  for (const name of getFileNames(readable).map(parseWalName)) {
    if (name.kind !== 'history' || name.timeline === undefined) continue
    const history = (await findWalRecord(archive, name))?.history
    if (history) histories[name.timeline] = history
  }
  const segmentBytes = await readSegmentBytes(archive, readable)
  const segments = await listStoredSegments(archive, files)
  const unreadable = listUnreadableSegments(files, segments)
  return omitContinuedSegments({ segmentBytes, segments, histories, ...(unreadable.length > 0 && { unreadable }) })
}

/** Returns the segments of which more was archived than `stored` has, because a file is damaged or a piece is missing. */
function listUnreadableSegments(files: readonly ArchivedWalFile[], stored: WalArchiveListing['segments']): string[] {
  const ends = new Map(stored.map(({ wal, endOffset = Number.POSITIVE_INFINITY }) => [wal, endOffset]))
  const names = files.flatMap((file) => {
    const { segment, to } = parsePieceName(file.name) ?? { segment: file.name, to: Number.POSITIVE_INFINITY }
    const { kind, name } = parseWalName(segment)
    return kind === 'segment' && to > (ends.get(name) ?? 0) ? name : []
  })
  return [...new Set(names)].sort()
}

/** Returns the whole and the incomplete segments among the files of one cluster. Throws if the store cannot be read. */
export async function listStoredSegments(
  archive: ReadableWalArchive,
  all: readonly ArchivedWalFile[],
): Promise<WalArchiveListing['segments']> {
  const files = await omitLostFiles(archive, all)
  const describe = (name: string, at: Date) => ({ wal: parseWalName(name).name, storedAt: at.toISOString() })
  const whole = files.filter(isSegment).map(({ name, archivedAt }) => describe(name, archivedAt))
  const open = listPieceChains(files)
    .flatMap((chain) => chain.slice(-1))
    .map(({ segment, archivedAt, to }) => ({ ...describe(segment, archivedAt), endOffset: to }))
  return [...whole, ...open]
}

/** The number of records that are tried for the segment size. If all are invalid, a signing key is probably missing. */
const MAX_SIZE_SAMPLES = 10

/** All segments have the same size, which is fixed when the cluster is created, so any valid record has it. */
async function readSegmentBytes(archive: ReadableWalArchive, files: readonly ArchivedWalFile[]): Promise<number> {
  const samples = [...files.filter(isSegment).reverse(), ...listPieceChains(files).flat()].slice(0, MAX_SIZE_SAMPLES)
  let damage: unknown
  for (const { name } of samples) {
    try {
      const record = await findWalRecord(archive, parseWalName(name))
      if (record) return record.segmentBytes ?? record.artifact.plainBytes
    } catch (error) {
      if (!isIntegrityError(error)) throw error
      damage ??= error
    }
  }
  if (damage) throw damage
  return DEFAULT_SEGMENT_BYTES
}

const getFileNames = (files: readonly ArchivedWalFile[]): string[] => files.map(({ name }) => name)
const isSegment = ({ name }: ArchivedWalFile): boolean => parseWalName(name).kind === 'segment'

function findNewestArchiveTime(files: readonly ArchivedWalFile[]): string | null {
  const times = files.map(({ archivedAt }) => archivedAt.getTime())
  return times.length === 0 ? null : new Date(times.reduce((a, b) => Math.max(a, b))).toISOString()
}

function summarizeTimelines(segments: ArchivedWalFile[]): TimelineSummary[] {
  const timelines = new Map<number, TimelineSummary>()
  const unqualified = segments.map((file) => ({ ...file, name: parseWalName(file.name).name }))
  for (const { name, archivedAt, storedBytes } of unqualified.sort((a, b) => compareKeys(a.name, b.name))) {
    const timeline = parseSegmentTimeline(name)
    const { segments: count = 0, first = name, storedBytes: bytes = 0 } = timelines.get(timeline) ?? {}
    const lastAt = archivedAt.toISOString()
    timelines.set(timeline, {
      timeline,
      segments: count + 1,
      first,
      last: name,
      lastAt,
      storedBytes: bytes + storedBytes,
    })
  }
  return [...timelines.values()]
}

/** An archived file that cannot be fetched, because its record is damaged or signed with an unknown key. */
export interface DamagedWalRecord extends CatalogProblem {
  name: string
}

/**
 * Reads the record of each file and returns the invalid ones. Skips files that were deleted in the meantime, and
 * rethrows store errors.
 */
export async function findDamagedRecords(
  archive: ReadableWalArchive,
  names: string[],
  signal?: AbortSignal,
): Promise<DamagedWalRecord[]> {
  const damaged = await mapConcurrently(names.map(parseWalName), async (file) => {
    signal?.throwIfAborted()
    const problems: CatalogProblem[] = []
    await readOrReport(problems, walRecordKey(archive.archive, file), () => findWalRecord(archive, file))
    return problems.map((problem) => ({ name: qualifyWalName(file.name, file.systemId), ...problem }))
  })
  return damaged.flat()
}
