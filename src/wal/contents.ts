/** Lists the contents of a WAL archive: its timelines, gaps and damaged records. */
import { type Archive, branchesOf, DEFAULT_SEGMENT_BYTES, runsOf, segmentName, wayOf } from '../core/wal.ts'
import { archivePrefix, parseWalKey, parseWalName } from './names.ts'
import { findRecord, type ReadingArchive } from './record.ts'
import { readSeries, type Series } from './series.ts'
import { type Unreadable, unreadableOf } from './unreadable.ts'

export interface Timeline {
  timeline: number
  segments: number
  first: string
  last: string
  /** The time at which the last segment was archived. */
  lastAt: string
  storedBytes: number
}

/** A range of missing segments. Recovery along this path cannot get past `from`. */
export interface Gap {
  from: string
  to: string
  segments: number
}

/** A summary of a WAL archive, as `holdfast wal-list` shows it. */
export interface Contents {
  segmentBytes: number
  timelines: Timeline[]
  gaps: Gap[]
  /** The time at which the newest file was archived, or null if the archive is empty. */
  newestAt: string | null
  /** Number of partial segments, backup labels, history files and files of other engines. */
  others: number
  /** Files of other engines whose names form a sequence. */
  series: Series[]
  /** Number of files of other engines whose names form no sequence, so that gaps cannot be detected. */
  unread: number
  /** Number of files that have data but no record, because their push is running or was killed. */
  unrecorded: number
  /** Files with an invalid record. Present only if all records were read. No other field uses data from these records. */
  unreadable?: Unreadable[]
}

export interface ContentsOptions {
  /** The configured regular expression for the segment names of another engine. */
  names?: string | undefined
  /** If true, validates every record. Otherwise, a listed file is assumed to be intact. */
  records?: boolean
  signal?: AbortSignal
}

/** A file in a WAL archive, as derived from the store's listing. */
export interface Held {
  name: string
  /** The modification time of the record or, if the record is missing, of the newest object. */
  archivedAt: Date
  storedBytes: number
  /** Keys of the file's data objects, excluding its record. */
  objects: string[]
}

/** Summarizes an archive from its listing and records. Needs no decryption key. */
export async function contentsOf(archive: ReadingArchive, { names, records = false, signal }: ContentsOptions = {}): Promise<Contents> {
  const { held, unrecorded } = await heldIn(archive)
  const unreadable = records ? await unreadableOf(archive, namesOf(held), signal) : []
  const lost = new Set(unreadable.map(({ name }) => name))
  const readable = held.filter(({ name }) => !lost.has(name))
  const segments = held.filter(isSegment)
  const wal = await postgresLog(archive, held, readable)
  const { series, unread: untold } = readSeries(
    namesOf(held).filter((name) => parseWalName(name).kind === 'other'),
    names,
  )
  return {
    segmentBytes: wal.segmentBytes,
    timelines: timelinesOf(segments),
    gaps: gapsOf(wal),
    newestAt: newestOf(held),
    others: held.length - segments.length,
    series,
    unread: untold.length,
    unrecorded: unrecorded.length,
    ...(records && { unreadable }),
  }
}

/**
 * Returns the segment size, segments and timeline histories of a PostgreSQL archive, for recovery planning. Reads records only for the
 * files in `readable`.
 */
export async function postgresLog(archive: ReadingArchive, held: readonly Held[], readable = held): Promise<Archive> {
  return {
    segmentBytes: await segmentBytesOf(archive, readable.filter(isSegment).at(-1)),
    segments: held.filter(isSegment).map(({ name, archivedAt }) => ({ wal: name, storedAt: archivedAt.toISOString() })),
    histories: await historiesOf(archive, readable),
  }
}

const namesOf = (held: readonly Held[]): string[] => held.map(({ name }) => name)
const isSegment = ({ name }: Held): boolean => parseWalName(name).kind === 'segment'

function newestOf(held: readonly Held[]): string | null {
  const times = held.map(({ archivedAt }) => archivedAt.getTime())
  return times.length === 0 ? null : new Date(times.reduce((one, other) => Math.max(one, other))).toISOString()
}

/** Lists an archive. `held` contains the archived files, and `unrecorded` the files that have data but no record. */
export async function heldIn({ archive, store }: Pick<ReadingArchive, 'archive' | 'store'>): Promise<{ held: Held[]; unrecorded: Held[] }> {
  const found = new Map<string, Held & { record?: Date }>()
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
  const held: Held[] = []
  const unrecorded: Held[] = []
  for (const { record, ...file } of found.values()) {
    if (record) held.push({ ...file, archivedAt: record })
    else unrecorded.push(file)
  }
  return { held, unrecorded }
}

/** Reads the segment size from the newest segment. A cluster's segment size is fixed when the cluster is created. */
async function segmentBytesOf(archive: ReadingArchive, newest: Held | undefined): Promise<number> {
  const record = newest && (await findRecord(archive, parseWalName(newest.name)))
  return record?.artifact.plainBytes ?? DEFAULT_SEGMENT_BYTES
}

async function historiesOf(archive: ReadingArchive, held: readonly Held[]): Promise<Archive['histories']> {
  const histories: Archive['histories'] = {}
  for (const name of held.map((each) => parseWalName(each.name))) {
    if (name.kind !== 'history' || name.timeline === undefined) continue
    const record = await findRecord(archive, name)
    if (record?.history) histories[name.timeline] = record.history
  }
  return histories
}

function timelinesOf(segments: Held[]): Timeline[] {
  const timelines = new Map<number, Timeline>()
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
export function gapsOf(archive: Archive): Gap[] {
  const gaps = new Map<string, Gap>()
  for (const timeline of branchesOf(archive)) {
    const way = wayOf(timeline, archive)
    const nameAt = (number: number) => {
      const on = way.find(({ from, to }) => from <= number && number <= to)?.timeline ?? timeline
      return segmentName({ timeline: on, number }, archive.segmentBytes)
    }
    const runs = runsOf(timeline, archive)
    for (const [index, { first }] of runs.entries()) {
      const before = runs[index - 1]
      if (!before) continue
      const [from, to] = [before.last.number + 1, first.number - 1]
      gaps.set(`${nameAt(from)} ${nameAt(to)}`, { from: nameAt(from), to: nameAt(to), segments: to - from + 1 })
    }
  }
  return [...gaps.values()].sort((a, b) => (a.from < b.from ? -1 : 1))
}
