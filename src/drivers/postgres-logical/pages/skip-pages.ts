/** Stores the rows of large tables in a delta: reads the changed ranges of pages, and refers to the full backup for the others. */
import { to as copyTo } from 'pg-copy-streams'
import { errors } from '../../../core/errors.ts'
import type { Artifact, DumpBlock, Manifest } from '../../../core/records.ts'
import { type Client, closeSession } from '../../../postgres/client.ts'
import { BLOCK_TABLE_DATA, parseCopyTarget } from '../../../postgres/dump-toc.ts'
import { addRowDigests, RowDigest } from '../../../postgres/row-digest.ts'
import { quoteLiteral } from '../../../postgres/sql.ts'
import type { ChunkWriter } from '../../../repository/delta/chunk-writer.ts'
import { getSplitSizes } from '../config.ts'
import { type DumpStats, openArchive } from '../dump/measure-archive.ts'
import type { DumpJob } from '../dump/pg-dump.ts'
import { DATA_ROLE, findSplitArchive, type LocatedBlock } from '../dump/split-archive.ts'
import { createRowChunker } from '../dump/store-archive.ts'
import { batchWholeLines } from '../load/large-tables.ts'
import { matchIndex, openScanSessions, type PagedTable, type PageSession } from './conditions.ts'
import { BYTES, countRanges, DIGEST_ONE, DIGEST_TWO, type IndexedTable, type PageIndex, ROWS, sumRanges } from './page-index.ts'
import { findChangedRanges, isInPages, withoutIndexLocks } from './scan-pages.ts'

/** A table of which only the changed pages are read. `block` is its COPY text in the full backup. */
export type SkippedTable = PagedTable & { indexed: IndexedTable; block: LocatedBlock }

export type PageSkipper = NonNullable<ReturnType<typeof createPageSkipper>>

/** A first scan tests this many ranges at once, which costs the server less. */
const GROUP_RANGES = 64
/** The number of ranges that one round of queries covers. */
const SLICE_RANGES = 128 * GROUP_RANGES

/** Returns undefined if no table meets the conditions. Adds the reasons of the others to `session.readWhole`. */
export function createPageSkipper(session: PageSession, index: PageIndex, base: Manifest) {
  const { data = [], blocks = [] } = findSplitArchive(base) ?? {}
  const tables: SkippedTable[] = []
  for (const table of session.tables) {
    const indexed = matchIndex(index, session, table)
    const block = typeof indexed === 'object' ? blocks.find(({ id }) => id === indexed.id) : undefined
    if (typeof indexed === 'object' && block) tables.push({ ...table, indexed, block })
    else session.readWhole.set(table.relation.name, typeof indexed === 'string' ? indexed : 'the full backup is too small')
  }
  // A restore reads the objects of the full backup fastest in their order.
  tables.sort((a, b) => a.block.start - b.block.start)
  if (tables.length === 0) return undefined
  const totals = { readPages: 0, skippedPages: 0, skippedBytes: 0 }
  return {
    tables,
    totals,
    /** One table of contents per table. */
    contents: tables.map(({ indexed }) => Buffer.from(indexed.contents, 'base64')),
    /** @param ids - The dump ID of each table's rows in the new archive. */
    async store(job: DumpJob, ids: readonly number[]): Promise<{ artifacts: Artifact[]; stats: DumpStats[] }> {
      const { client } = session
      const others = await openScanSessions(client, job, tables)
      const writer = job.sink.openChunked({
        part: 'database/pages',
        role: DATA_ROLE,
        required: true,
        segmentBytes: getSplitSizes(job.config).object,
      })
      const stored: DumpBlock[] = []
      const stats: DumpStats[] = []
      const store = { client, scanners: [client, ...others], horizon: index.horizon, encoding: job.info.encoding, writer, data, totals }
      try {
        for (const [at, table] of tables.entries()) {
          const start = writer.position
          stats.push(await storeTable(store, table))
          stored.push([ids[at] as number, BLOCK_TABLE_DATA, writer.position - start])
          writer.endSegment()
        }
      } catch (error) {
        await writer.abort(error)
        throw error
      } finally {
        await Promise.all(others.map(closeSession))
      }
      const artifacts = (await writer.end()).map(({ blocks: _, ...segment }, at) => (at === 0 ? { ...segment, blocks: stored } : segment))
      return { artifacts, stats }
    },
  }
}

interface TableStore {
  client: Client
  /** The sessions that look for changed pages, including `client`. */
  scanners: readonly Client[]
  horizon: string
  encoding: string
  writer: ChunkWriter
  /** The segments of the full backup. */
  data: readonly Artifact[]
  totals: Record<'readPages' | 'skippedPages' | 'skippedBytes', number>
}

/** Consecutive changed ranges, from `first` up to but excluding `end`, and their current number of rows. */
interface Run {
  first: number
  end: number
  rows: number
}

async function storeTable(store: TableStore, table: SkippedTable): Promise<DumpStats> {
  const { client, writer, data, totals } = store
  const { indexed, block } = table
  const { ranges, pagesPerRange } = indexed
  const archive = await openArchive([Buffer.from(indexed.contents, 'base64')].values())
  const { name, columns } = parseCopyTarget(archive.entries[0]?.copy ?? '')
  const length = Math.max(countRanges(indexed), Math.ceil(table.pages / pagesPerRange))
  const start = writer.position
  const read = new RowDigest()
  const kept = { rows: 0, one: 0, two: 0 }
  /** The next range, and its position in the full backup. */
  let [range, position] = [0, block.start]

  const reuse = (bytes: number): void => {
    let offset = position
    for (const { key, plainBytes = 0 } of data) {
      const [from, to] = [Math.max(0, offset), Math.min(plainBytes, offset + bytes)]
      if (from < to) writer.reuseRange(key, from, to - from)
      offset -= plainBytes
    }
    position += bytes
    totals.skippedBytes += bytes
  }
  const skipTo = (end: number): void => {
    kept.rows += sumRanges(ranges, ROWS, range, end)
    kept.one = (kept.one + sumRanges(ranges, DIGEST_ONE, range, end)) >>> 0
    kept.two = (kept.two + sumRanges(ranges, DIGEST_TWO, range, end)) >>> 0
    totals.skippedPages += (end - range) * pagesPerRange
    reuse(sumRanges(ranges, BYTES, range, end))
    range = end
  }
  const beginRun = ({ first, end }: Run): void => {
    skipTo(first)
    position += sumRanges(ranges, BYTES, first, end)
    totals.readPages += (end - first) * pagesPerRange
    range = end
  }

  for await (const runs of findRuns(store, table, length)) {
    const [firsts, ends] = (['first', 'end'] as const).map((side) => `'{${runs.map((run) => run[side] * pagesPerRange)}}'::int8[]`)
    // OFFSET keeps the planner from flattening the subquery, so that the runs are read one after the other.
    const query = `select rows.* from unnest(${firsts}, ${ends}) run (first, last),
      lateral (select ${columns} from only ${table.relation.name} where ${isInPages('run.first', 'run.last')} offset 0) rows`
    const copy = copyTo(`copy (${query}) to stdout (encoding ${quoteLiteral(store.encoding)})`)
    await withoutIndexLocks(client, () => writeRuns({ writer, read, runs, beginRun, name }, client.query(copy)))
  }
  skipTo(length)
  // The end marker follows the rows.
  reuse(block.end - position)
  const digest = addRowDigests(read.digest(), [kept.one, kept.two].map((sum) => sum.toString(16).padStart(8, '0')).join(''))
  return { ...archive.measure(), tables: { [name]: { rows: read.rows + kept.rows, digest, columns } }, bytes: writer.position - start }
}

/** Yields the changed ranges of a table in order, one slice at a time. */
async function* findRuns(
  { scanners, horizon, writer }: TableStore,
  { relation, indexed }: SkippedTable,
  length: number,
): AsyncGenerator<Run[]> {
  const { ranges, pagesPerRange } = indexed
  const findChanged = async (firsts: number[], size: number) => {
    const scan = {
      table: relation.name,
      starts: firsts.map((first) => first * pagesPerRange),
      pagesPerRange: size * pagesPerRange,
      horizon,
    }
    const changed = await findChangedRanges(
      scanners,
      scan,
      firsts.map((first) => sumRanges(ranges, ROWS, first, first + size)),
    )
    return changed.map(([page, rows]) => ({ first: page / pagesPerRange, rows }))
  }
  const listRanges = (first: number, end: number, step = 1) =>
    Array.from({ length: Math.ceil((Math.min(end, length) - first) / step) }, (_, at) => first + at * step)
  for (let slice = 0, isScattered = false; slice < length; slice += SLICE_RANGES) {
    const all = listRanges(slice, slice + SLICE_RANGES, GROUP_RANGES)
    const groups = isScattered ? all : (await findChanged(all, GROUP_RANGES)).map(({ first }) => first)
    const changed = await findChanged(
      groups.flatMap((first) => listRanges(first, first + GROUP_RANGES)),
      1,
    )
    // The first scan does not repay itself if it rules out few groups.
    isScattered = new Set(changed.map(({ first }) => Math.floor(first / GROUP_RANGES))).size > all.length / 4
    const runs: Run[] = []
    for (const { first, rows } of changed) {
      const last = runs.at(-1)
      if (last?.end === first) Object.assign(last, { end: first + 1, rows: last.rows + rows })
      else runs.push({ first, end: first + 1, rows })
    }
    await writer.drain()
    if (runs.length > 0) yield runs
  }
}

const NEWLINE = 10

/** Stores the COPY text of the runs. Calls `beginRun` before the rows of each. */
async function writeRuns(
  { writer, read, runs, beginRun, name }: { writer: ChunkWriter; read: RowDigest; runs: Run[]; beginRun(run: Run): void; name: string },
  text: AsyncIterable<Buffer>,
): Promise<void> {
  const chunker = createRowChunker(writer)
  const mismatch = () => errors.unexpected(`the changed pages of ${name} have other rows than were counted`, { object: name })
  let [next, remaining] = [0, 0]
  for await (const lines of batchWholeLines(text, 0)) {
    const view = new DataView(lines.buffer, lines.byteOffset, lines.length)
    for (let from = 0; from < lines.length; remaining--) {
      while (remaining === 0) {
        const run = runs[next++]
        if (!run) throw mismatch()
        chunker.pause()
        beginRun(run)
        remaining = run.rows
      }
      const to = lines.indexOf(NEWLINE, from) + 1
      if (to === 0) throw mismatch()
      read.update(view, from, to)
      chunker.row(lines, from, to, to - from, read.lastRowHash >>> 0)
      from = to
    }
    chunker.pause()
    await writer.drain()
  }
  if (remaining > 0 || runs.slice(next).some(({ rows }) => rows > 0)) throw mismatch()
  runs.slice(next).forEach(beginRun)
}
