/**
 * Stores the rows of large tables in a delta: reads the changed ranges of pages, and refers to its chain for the
 * others.
 */
import { errors } from '../../../core/errors.ts'
import type { Artifact, DumpBlock } from '../../../core/records/schemas.ts'
import { BLOCK_TABLE_DATA, parseCopyTarget } from '../../../postgres/backup/dump-toc.ts'
import { addRowDigests, RowDigest } from '../../../postgres/verify/row-digest.ts'
import type { ChunkWriter } from '../../../repository/delta/chunk-writer.ts'
import { getSplitSizes } from '../../../postgres/dump-config.ts'
import { type ArchiveReader, type DumpStats, openArchive } from '../../../postgres/dump/measure-archive.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import { DATA_ROLE } from '../../../postgres/dump/split-archive.ts'
import { createRowChunker } from '../../../postgres/dump/cut-archive.ts'
import { checkSkipping, type SkipPlan } from './check-skipping.ts'
import { type LargeTables, matchIndex, type PagedTable } from './conditions.ts'
import {
  BYTES,
  type ChainTable,
  countRanges,
  MAX_GROWN_RANGES,
  type PageIndex,
  ROWS,
  sumDigests,
  sumRanges,
  type TablePatch,
} from './page-index.ts'
import { PageQueryError, type PageSession } from './page-session.ts'
import { type PatchRecorder, recordPatch } from './record-patch.ts'
import { countRangeRows, type RangeRun, selectRanges } from './scan-pages.ts'

/** A table of which only the changed pages are read. */
interface SkippedTable {
  table: PagedTable
  indexed: ChainTable
  text: NonNullable<ChainTable['text']>
}

/** Without `changed`, the table is read whole. Without `patch`, it keeps its entry in the page index. */
type PlannedTable = SkippedTable &
  Omit<SkipPlan, 'changed'> &
  Partial<SkipPlan> & { archive: ArchiveReader; patch?: PatchRecorder }

export type PageSkipper = NonNullable<ReturnType<typeof createPageSkipper>>

/**
 * The share of the server's buffer cache that the tables of a delta may use together, for their samples and again for
 * their changes.
 */
const CACHE_SHARE = 0.01
/** The size of the buffer ring that pg_dump uses for each table. */
const RING_PAGES = 32

interface SkipperInput {
  session: PageSession
  large: LargeTables
  index: PageIndex<ChainTable>
  /** Selects the sample of skipped pages that is checked. */
  round: number
}

/** Returns undefined if no table meets the conditions. Adds the reasons of the others to `large.readWhole`. */
export function createPageSkipper({ session, large, index, round }: SkipperInput) {
  // Pages can be skipped only if the index is still valid for the table, and the chain has its rows as a block.
  const tables: SkippedTable[] = []
  for (const table of large.tables) {
    const indexed = matchIndex(index, large, table, session.horizon)
    if (typeof indexed === 'string') {
      large.readWhole.set(table.relation.name, indexed)
      continue
    }
    if (indexed.text) tables.push({ table, indexed, text: indexed.text })
    else large.readWhole.set(table.relation.name, 'the full backup is too small')
  }
  if (tables.length === 0) return undefined

  // A restore reads the objects of the chain fastest in their order, which is the order of the full backup.
  tables.sort((a, b) => a.indexed.order - b.indexed.order)
  const totals = { readPages: 0, skippedPages: 0, skippedBytes: 0, sampledPages: 0, sampledBytes: 0 }
  const violations: string[] = []
  const patches: TablePatch[] = []
  const allRanges = tables.reduce((sum, { indexed }) => sum + countRanges(indexed), 0)

  /** Finds the changed ranges of a table, and checks the others. */
  async function planTable(skipped: SkippedTable): Promise<PlannedTable> {
    const { indexed } = skipped
    const { relation } = skipped.table
    const archive = await openArchive([Buffer.from(indexed.contents, 'base64')].values())
    const { columns } = parseCopyTarget(archive.entries[0]?.copy ?? '')

    // The tables share the budget by size, so that the backup does not evict the application's pages.
    const cacheBudget = Math.max(
      RING_PAGES,
      (session.cachePages * CACHE_SHARE * countRanges(indexed)) / Math.max(1, allRanges),
    )
    const whole = { ...skipped, relation, archive, columns, cacheBudget }

    // A failed query costs only the saving for this table, which is then read whole.
    try {
      const planned = { ...whole, ...(await findChangedRuns(session, skipped)) }
      const { ok, sampledPages, sampledBytes } = await checkSkipping(session, planned, round)
      if (!ok) violations.push(relation.name)
      totals.sampledPages += sampledPages
      totals.sampledBytes += sampledBytes
      return planned
    } catch (error) {
      if (!(error instanceof PageQueryError)) throw error
      large.readWhole.set(relation.name, error.message)
      return whole
    }
  }

  return {
    relations: tables.map(({ table }) => table.relation),
    totals,
    /** The names of the tables that failed the checks. */
    violations,
    /** The changes to the page index. They are complete once `store` has resolved. */
    patches,
    /** One table of contents per table. */
    contents: tables.map(({ indexed }) => Buffer.from(indexed.contents, 'base64')),
    /** @param ids - The dump ID of each table's rows in the new archive. */
    async store(job: DumpJob, ids: readonly number[]): Promise<{ artifacts: Artifact[]; stats: DumpStats[] }> {
      // All checks come first, so that this backup skips nothing if one of them fails.
      let planned = await Array.fromAsync(tables, planTable)
      if (violations.length > 0) planned = planned.map(({ changed: _, ...whole }) => whole)

      // The tables follow each other in one stream, so each is recorded with its length.
      const segmentBytes = getSplitSizes(job.config).object
      const writer = job.sink.openChunked({ part: 'database/pages', role: DATA_ROLE, required: true, segmentBytes })
      const stored: DumpBlock[] = []
      const stats: DumpStats[] = []
      try {
        for (const [at, table] of planned.entries()) {
          const start = writer.position
          stats.push(await storeTable({ session, writer, totals, readWhole: large.readWhole }, table))
          stored.push([ids[at] as number, BLOCK_TABLE_DATA, writer.position - start])
          writer.endSegment()

          // If the changed ranges were not read as planned, the earlier entry stays in force.
          const changes = table.changed && !large.readWhole.has(table.relation.name) ? table.patch?.finish() : undefined
          if (changes)
            patches.push({ oid: table.relation.oid, horizon: session.horizon, id: ids[at] as number, ...changes })
        }
      } catch (error) {
        await writer.abort(error)
        throw error
      }

      // A restore expects the blocks of the whole stream on its first segment.
      const artifacts = (await writer.end()).map(({ blocks: _, ...segment }, at) =>
        at === 0 ? { ...segment, blocks: stored } : segment,
      )
      return { artifacts, stats }
    },
  }
}

/** Returns the runs of ranges that have new rows, or another number of rows than in the index. */
async function findChangedRuns(session: PageSession, { table, indexed }: SkippedTable) {
  const { ranges, pagesPerRange, horizon } = indexed
  const grownLength = Math.max(countRanges(indexed), Math.ceil(table.pages / pagesPerRange))
  const isIndexable = grownLength <= MAX_GROWN_RANGES
  const length = isIndexable ? grownLength : countRanges(indexed)
  const counts = await countRangeRows(session, { relation: table.relation, pagesPerRange, length, horizon })
  const runs: SkipPlan['changed'] = []
  for (const [first, rows] of counts.rows.entries()) {
    if (!counts.hasNewRows[first] && rows === sumRanges(ranges, ROWS, first, first + 1)) continue

    // The last count is for all added pages that are not counted separately.
    const end = first < length ? first + 1 : grownLength

    // Adjacent ranges form one run, which keeps the query short.
    const last = runs.at(-1)
    if (last?.end === first) Object.assign(last, { end, rows: last.rows + rows })
    else runs.push({ first, end, rows })
  }
  return { changed: runs, patch: isIndexable && runs.length > 0 ? recordPatch(runs, counts.rows) : undefined }
}

interface TableStore {
  session: PageSession
  writer: ChunkWriter
  totals: Record<'readPages' | 'skippedPages' | 'skippedBytes', number>
  readWhole: LargeTables['readWhole']
}

/** Writes the COPY text of one table, and returns the statistics that pg_dump's output for it would have. */
async function storeTable(store: TableStore, table: PlannedTable): Promise<DumpStats> {
  const { session, writer } = store
  const { relation, archive, columns, changed } = table
  const start = writer.position
  const output = openTableOutput(store, table)

  // Reading only the changed pages is the cheap way, but a table may have no plan for it, and its query may fail.
  const isComplete = changed !== undefined && (await storeChangedRuns(store, { ...table, changed }, output))

  // The fallback reads the whole table. COPY returns the rows in the same order, so the rows that are already written
  // are dropped.
  if (!isComplete) {
    const writtenRows = output.measure().rows
    let seenRows = 0
    const isUnwritten = () => ++seenRows > writtenRows
    await session.copyTable(relation, columns, (batches) => output.writeRows(batches, isUnwritten))
  }

  // Neither query returns the end marker that pg_dump writes after the rows.
  output.reuseEndMarker()

  // A verification compares the count and digest of all rows, including the skipped ones.
  const { name } = parseCopyTarget(archive.entries[0]?.copy ?? '')
  return { ...archive.measure(), tables: { [name]: { ...output.measure(), columns } }, bytes: writer.position - start }
}

/**
 * Reads the changed runs, and reuses the ranges between them. Returns false if the query has failed, possibly after
 * some rows.
 */
async function storeChangedRuns(
  { session, totals, readWhole }: TableStore,
  plan: SkipPlan,
  output: TableOutput,
): Promise<boolean> {
  const { relation, columns, changed, indexed } = plan
  const { pagesPerRange } = indexed
  const mismatch = () =>
    errors.unexpected(`the changed pages of ${relation.name} have other rows than were counted`, {
      object: relation.name,
    })
  const pages = changed.reduce((sum, { first, end }) => sum + (end - first) * pagesPerRange, 0)
  totals.readPages += pages

  // The counts tell where the rows of each run begin.
  let nextRun = 0
  let remainingRows = 0
  const beginRow = (): true => {
    while (remainingRows === 0) {
      const run = changed[nextRun++]
      if (!run) throw mismatch()
      output.beginRun(run)
      remainingRows = run.rows
    }
    remainingRows--
    return true
  }

  // A sequential scan uses a buffer ring, so it is chosen if the changed pages would take too much of the cache.
  const filled = changed.filter(({ rows }) => rows > 0)
  try {
    const query = selectRanges(
      { relation, columns, pagesPerRange },
      filled,
      pages > plan.cacheBudget ? 'sequential' : 'ranges',
    )
    if (filled.length > 0) await session.query(relation, query, (batches) => output.writeRows(batches, beginRow))
  } catch (error) {
    if (!(error instanceof PageQueryError)) throw error
    readWhole.set(relation.name, error.message)
    return false
  }

  // Only empty runs and unchanged ranges may follow the last row.
  const rest = changed.slice(nextRun)
  if (remainingRows > 0 || rest.some(({ rows }) => rows > 0)) throw mismatch()

  // An empty run at the end makes the output reuse the last unchanged ranges.
  const length = Math.max(countRanges(indexed), changed.at(-1)?.end ?? 0)
  for (const run of [...rest, { first: length, end: length }]) output.beginRun(run)
  return true
}

const NEWLINE = 10
type TableOutput = ReturnType<typeof openTableOutput>

/**
 * Writes the COPY text of one table from new rows and from ranges of the chain, and computes its row count and digest.
 */
function openTableOutput({ writer, totals }: TableStore, { indexed, text: { data, block }, patch }: PlannedTable) {
  const { ranges, pagesPerRange } = indexed
  const chunker = createRowChunker(writer)
  const read = new RowDigest()
  const skipped: RangeRun[] = []
  // The next range, and its position in the earlier text.
  let range = 0
  let position = block.start

  /** Refers to bytes of the earlier text, which may span several of its segments. */
  function reuse(start: number, bytes: number): void {
    chunker.pause()
    let offset = start
    for (const { key, plainBytes = 0 } of data) {
      const from = Math.max(0, offset)
      const to = Math.min(plainBytes, offset + bytes)
      if (from < to) writer.reuseRange(key, from, to - from)
      offset -= plainBytes
    }
    totals.skippedBytes += bytes
  }

  return {
    /** Reuses the ranges between the previous run and this one. */
    beginRun({ first, end }: RangeRun): void {
      reuse(position, sumRanges(ranges, BYTES, range, first))
      skipped.push({ first: range, end: first })
      totals.skippedPages += (first - range) * pagesPerRange
      position += sumRanges(ranges, BYTES, range, end)
      range = end
    },
    /** @param beginRow - Called before each row. The row is dropped if it returns false. */
    async writeRows(batches: AsyncIterable<Buffer>, beginRow: () => boolean): Promise<void> {
      for await (const lines of batches) {
        const view = new DataView(lines.buffer, lines.byteOffset, lines.length)
        for (let from = 0; from < lines.length; ) {
          const isWanted = beginRow()
          const to = isWanted ? read.updateRow(view, from, lines.length) : lines.indexOf(NEWLINE, from) + 1
          if (isWanted) chunker.row(lines, from, to, read.lastRowHash >>> 0)
          if (isWanted) patch?.addRow(to - from, read)
          from = to
        }
        chunker.pause()
        await writer.drain()
      }
    },
    reuseEndMarker(): void {
      const start = block.start + sumRanges(ranges, BYTES, 0, countRanges(indexed))
      reuse(start, block.end - start)
    },
    measure: () => ({
      rows: skipped.reduce((sum, { first, end }) => sum + sumRanges(ranges, ROWS, first, end), read.rows),
      digest: addRowDigests(read.digest(), sumDigests(ranges, skipped)),
    }),
  }
}
