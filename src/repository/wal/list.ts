/** Lists the contents of a WAL archive: its timelines, gaps and damaged records. */
import { mapConcurrently } from '../../process/concurrency.ts'
import { type ErrorCode, isIntegrityError } from '../../core/errors.ts'
import {
  type WalArchiveListing,
  listBranchTimelines,
  DEFAULT_SEGMENT_BYTES,
  listContiguousRanges,
  segmentName,
  listTimelineSpans,
} from '../../core/wal.ts'
import { archivePrefix, findWalRecord, parseWalKey, parseWalName, type ReadableWalArchive, walRecordKey } from './layout.ts'
import { detectSeries, type SegmentSeries } from './name-series.ts'

export interface TimelineSummary {
  timeline: number
  segments: number
  first: string
  last: string
  /** The time at which the last segment was archived. */
  lastAt: string
  storedBytes: number
}

/** A range of missing segments. Recovery along this path cannot get past `from`. */
export interface WalGap {
  from: string
  to: string
  segments: number
}

/** A summary of a WAL archive, as `holdfast wal list` shows it. */
export interface WalArchiveSummary {
  segmentBytes: number
  timelines: TimelineSummary[]
  gaps: WalGap[]
  /** The time at which the newest file was archived, or null if the archive is empty. */
  newestAt: string | null
  /** Number of partial segments, backup labels, history files and files of other engines. */
  others: number
  /** Files of other engines whose names form a sequence. */
  series: SegmentSeries[]
  /** Number of files of other engines whose names form no sequence, so that gaps cannot be detected. */
  unread: number
  /** Number of files that have data but no record, because their push is running or was killed. */
  unrecorded: number
  /** Files with an invalid record. Present only if all records were read. No other field uses data from these records. */
  unreadable?: DamagedWalRecord[]
}

export interface WalSummaryOptions {
  /** The configured regular expression for the segment names of another engine. */
  names?: string | undefined
  /** If true, validates every record. Otherwise, a listed file is assumed to be intact. */
  records?: boolean
  signal?: AbortSignal
}

/** A file in a WAL archive, as derived from the store's listing. */
export interface ArchivedWalFile {
  name: string
  /** The modification time of the record or, if the record is missing, of the newest object. */
  archivedAt: Date
  storedBytes: number
  /** Keys of the file's data objects, excluding its record. */
  objects: string[]
}

/** Summarizes an archive from its listing and records. Needs no decryption key. */
export async function summarizeWalArchive(
  archive: ReadableWalArchive,
  { names, records = false, signal }: WalSummaryOptions = {},
): Promise<WalArchiveSummary> {
  const { held, unrecorded } = await listWalFiles(archive)
  const unreadable = records ? await findDamagedRecords(archive, getFileNames(held), signal) : []
  const lost = new Set(unreadable.map(({ name }) => name))
  const readable = held.filter(({ name }) => !lost.has(name))
  const segments = held.filter(isSegment)
  const wal = await readPostgresArchive(archive, held, readable)
  const { series, unread: unsequenced } = detectSeries(
    getFileNames(held).filter((name) => parseWalName(name).kind === 'other'),
    names,
  )
  return {
    segmentBytes: wal.segmentBytes,
    timelines: summarizeTimelines(segments),
    gaps: findWalGaps(wal),
    newestAt: findNewestArchiveTime(held),
    others: held.length - segments.length,
    series,
    unread: unsequenced.length,
    unrecorded: unrecorded.length,
    ...(records && { unreadable }),
  }
}

/**
 * Returns the segment size, segments and timeline histories of a PostgreSQL archive, for recovery planning. Reads records only for the
 * files in `readable`.
 */
export async function readPostgresArchive(
  archive: ReadableWalArchive,
  held: readonly ArchivedWalFile[],
  readable = held,
): Promise<WalArchiveListing> {
  return {
    segmentBytes: await readSegmentSize(archive, readable.filter(isSegment).at(-1)),
    segments: held.filter(isSegment).map(({ name, archivedAt }) => ({ wal: name, storedAt: archivedAt.toISOString() })),
    histories: await readTimelineHistories(archive, readable),
  }
}

const getFileNames = (held: readonly ArchivedWalFile[]): string[] => held.map(({ name }) => name)
const isSegment = ({ name }: ArchivedWalFile): boolean => parseWalName(name).kind === 'segment'

function findNewestArchiveTime(held: readonly ArchivedWalFile[]): string | null {
  const times = held.map(({ archivedAt }) => archivedAt.getTime())
  return times.length === 0 ? null : new Date(times.reduce((one, other) => Math.max(one, other))).toISOString()
}

/** Lists an archive. `held` contains the archived files, and `unrecorded` the files that have data but no record. */
export async function listWalFiles({
  archive,
  store,
}: Pick<ReadableWalArchive, 'archive' | 'store'>): Promise<{ held: ArchivedWalFile[]; unrecorded: ArchivedWalFile[] }> {
  const found = new Map<string, ArchivedWalFile & { record?: Date }>()
  for await (const { key, size, modified } of store.list(archivePrefix(archive))) {
    const place = parseWalKey(archive, key)
    if (!place) continue
    const entry = found.get(place.name) ?? { name: place.name, archivedAt: modified, storedBytes: 0, objects: [] }
    found.set(place.name, entry)
    if (place.isRecord) entry.record = modified
    else {
      entry.storedBytes += size
      entry.objects.push(key)
    }
    if (modified > entry.archivedAt) entry.archivedAt = modified
  }
  const held: ArchivedWalFile[] = []
  const unrecorded: ArchivedWalFile[] = []
  for (const { record, ...file } of found.values()) {
    if (record) held.push({ ...file, archivedAt: record })
    else unrecorded.push(file)
  }
  return { held, unrecorded }
}

/** Reads the segment size from the newest segment. A cluster's segment size is fixed when the cluster is created. */
async function readSegmentSize(archive: ReadableWalArchive, newest: ArchivedWalFile | undefined): Promise<number> {
  const record = newest && (await findWalRecord(archive, parseWalName(newest.name)))
  return record?.artifact.plainBytes ?? DEFAULT_SEGMENT_BYTES
}

async function readTimelineHistories(
  archive: ReadableWalArchive,
  held: readonly ArchivedWalFile[],
): Promise<WalArchiveListing['histories']> {
  const histories: WalArchiveListing['histories'] = {}
  for (const name of held.map((each) => parseWalName(each.name))) {
    if (name.kind !== 'history' || name.timeline === undefined) continue
    const record = await findWalRecord(archive, name)
    if (record?.history) histories[name.timeline] = record.history
  }
  return histories
}

function summarizeTimelines(segments: ArchivedWalFile[]): TimelineSummary[] {
  const timelines = new Map<number, TimelineSummary>()
  for (const { name, archivedAt, storedBytes } of [...segments].sort((a, b) => (a.name < b.name ? -1 : 1))) {
    const { timeline = 0 } = parseWalName(name)
    const before = timelines.get(timeline) ?? { timeline, segments: 0, first: name, last: name, lastAt: '', storedBytes: 0 }
    timelines.set(timeline, {
      ...before,
      segments: before.segments + 1,
      last: name,
      lastAt: archivedAt.toISOString(),
      storedBytes: before.storedBytes + storedBytes,
    })
  }
  return [...timelines.values()]
}

/** Returns the gaps along the history of each timeline branch. A gap that several branches share is reported once. */
export function findWalGaps(archive: WalArchiveListing): WalGap[] {
  const gaps = new Map<string, WalGap>()
  for (const timeline of listBranchTimelines(archive)) {
    const way = listTimelineSpans(timeline, archive)
    const nameAt = (number: number) => {
      const on = way.find(({ from, to }) => from <= number && number <= to)?.timeline ?? timeline
      return segmentName({ timeline: on, number }, archive.segmentBytes)
    }
    const runs = listContiguousRanges(timeline, archive)
    for (const [index, { first }] of runs.entries()) {
      const before = runs[index - 1]
      if (!before) continue
      const [from, to] = [before.last.number + 1, first.number - 1]
      gaps.set(`${nameAt(from)} ${nameAt(to)}`, { from: nameAt(from), to: nameAt(to), segments: to - from + 1 })
    }
  }
  return [...gaps.values()].sort((a, b) => (a.from < b.from ? -1 : 1))
}

/** An archived file that cannot be fetched, because its record is damaged or signed with an unknown key. */
export interface DamagedWalRecord {
  name: string
  /** The key of the record. */
  key: string
  code: ErrorCode
  message: string
}

/** Reads the record of each file and returns the invalid ones. Skips files that were deleted in the meantime, and rethrows store errors. */
export async function findDamagedRecords(
  archive: ReadableWalArchive,
  names: readonly string[],
  signal?: AbortSignal,
): Promise<DamagedWalRecord[]> {
  const found = await mapConcurrently(names, async (name) => {
    signal?.throwIfAborted()
    return checkWalRecord(archive, name)
  })
  return found.filter((one) => one !== undefined)
}

async function checkWalRecord(archive: ReadableWalArchive, name: string): Promise<DamagedWalRecord | undefined> {
  try {
    await findWalRecord(archive, parseWalName(name))
    return undefined
  } catch (error) {
    if (!isIntegrityError(error)) throw error
    return { name, key: walRecordKey(archive.archive, parseWalName(name)), code: error.code, message: error.message }
  }
}
