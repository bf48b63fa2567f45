/**
 * Builds the page index of a full backup. pg_dump writes a table in physical order, so the number of rows in each range of pages tells where
 * that range is in the COPY text. Also tests the rule for unchanged pages against the previous index.
 */
import { isLoadedDirectly, isolateEntries, type TocEntry } from '../../../postgres/dump-toc.ts'
import type { RowDigest } from '../../../postgres/row-digest.ts'
import { createSemaphore } from '../../../concurrency/semaphore.ts'
import type { ArchiveReader } from '../dump/measure-archive.ts'
import type { ArchiveRecorder } from '../dump/store-archive.ts'
import { matchIndex, type PagedTable, type PageSession } from './conditions.ts'
import {
  BYTES,
  choosePagesPerRange,
  DIGEST_ONE,
  DIGEST_TWO,
  type IndexedTable,
  type PageIndex,
  RANGE_FIELDS,
  ROWS,
  sumRanges,
} from './page-index.ts'
import { countRows } from './scan-pages.ts'

/** The number of ranges that one query counts. */
const BATCH_RANGES = 4096

export type PageRecorder = ReturnType<typeof createPageRecorder>

/** @param previous - The index of the previous full backup. */
export function createPageRecorder(session: PageSession, previous: PageIndex) {
  const pagesPerRange = choosePagesPerRange(session.tables.reduce((sum, { pages }) => sum + pages, 0))
  const byOid = new Map(session.tables.map((table) => [table.relation.oid, table]))
  const recorded: (ReturnType<typeof recordTable> & Omit<IndexedTable, 'ranges'>)[] = []
  const turns = createSemaphore(1)

  function openTable(table: PagedTable) {
    const matched = matchIndex(previous, session, table)
    const before = typeof matched === 'object' && matched.pagesPerRange <= pagesPerRange ? matched : undefined
    const scan = { table: table.relation.name, pagesPerRange, horizon: before && previous.horizon }
    const count = (first: number, length: number) =>
      turns.run(() => countRows(session.client, { ...scan, starts: Array.from({ length }, (_, at) => (first + at) * pagesPerRange) }))
    return recordTable(
      table.relation.name,
      Math.ceil(table.pages / pagesPerRange),
      count,
      before && { ...before, scale: pagesPerRange / before.pagesPerRange },
    )
  }

  return {
    /** @param mapId - Translates the dump IDs of `archive` to the IDs in the stored archive. */
    forArchive({ entries, contents }: Pick<ArchiveReader, 'entries' | 'contents'>, mapId = (id: number) => id): ArchiveRecorder {
      const isIndexed = (entry: TocEntry) => entry.kind === 'TABLE DATA' && byOid.has(entry.oid) && isLoadedDirectly(entry)
      const indexed = new Map(entries.filter(isIndexed).map((entry) => [entry.id, entry]))
      const tocs = isolateEntries(contents, [...indexed.keys()])
      let waiting: ReturnType<typeof recordTable>[] = []
      let current: { table: ReturnType<typeof recordTable>; digest: RowDigest; rows: number } | undefined
      return {
        begin(id, digest) {
          const table = byOid.get(indexed.get(id)?.oid ?? 0)
          current = table && { table: openTable(table), digest, rows: 0 }
          if (!table || !current) return
          waiting.push(current.table)
          const { relation, conditions } = table
          recorded.push({
            ...current.table,
            oid: relation.oid,
            conditions,
            pagesPerRange,
            id: mapId(id),
            contents: tocs.get(id)?.toString('base64') ?? '',
          })
        },
        endPiece(bytes) {
          if (!current || current.digest.rows === current.rows) return
          current.table.add(current.digest.rows - current.rows, bytes, current.digest)
          current.rows = current.digest.rows
        },
        async drain() {
          for (const table of waiting) await table.drain()
          waiting = current ? [current.table] : []
        },
      }
    },
    /** Returns the index, and the names of the tables in which a range that counts as unchanged has other rows than in the previous index. */
    async finish(id: string): Promise<{ index: PageIndex; violations: string[] }> {
      const tables: IndexedTable[] = []
      const violations: string[] = []
      for (const { add: _add, drain: _drain, finish, name, ...table } of recorded) {
        const { isConsistent, isViolated } = await finish()
        if (isViolated) violations.push(name)
        if (isConsistent) tables.push(table)
      }
      return { index: { id, horizon: session.horizon, tables, candidates: [...byOid.keys()] }, violations }
    },
  }
}

/**
 * Groups the rows of one table into ranges.
 *
 * @param before - The table in the previous index, of whose ranges `scale` form one range.
 */
function recordTable(
  name: string,
  length: number,
  count: (first: number, length: number) => Promise<number[]>,
  before?: { ranges: Uint32Array; scale: number },
) {
  const ranges = new Uint32Array(length * RANGE_FIELDS)
  /** The length of each unassigned row, and the table's two sums after it. */
  const pending: number[] = []
  // A failed count leaves the table without an index, and does not fail the backup.
  const countBatch = async (first: number) => (first < length ? count(first, Math.min(BATCH_RANGES, length - first)).catch(() => []) : [])
  let [counts, next] = [[] as number[], countBatch(0)]
  let [range, rows, bytes, one, two] = [0, 0, 0, 0, 0]
  let [isConsistent, isViolated] = [true, false]

  function endRange(expected: number, sumOne: number, sumTwo: number): void {
    const fields = [rows, bytes, (sumOne - one) >>> 0, (sumTwo - two) >>> 0]
    ranges.set(fields, range * RANGE_FIELDS)
    if (bytes >= 2 ** 32) isConsistent = false
    const earlier = (field: number) => before && sumRanges(before.ranges, field, range * before.scale, (range + 1) * before.scale) >>> 0
    if (expected === earlier(ROWS) && [BYTES, DIGEST_ONE, DIGEST_TWO].some((field) => earlier(field) !== fields[field])) isViolated = true
    ;[range, rows, bytes, one, two] = [range + 1, 0, 0, sumOne, sumTwo]
  }

  /** Stops at a range that needs more rows. */
  async function drain(): Promise<void> {
    let at = 0
    while (isConsistent && range < length) {
      if (range % BATCH_RANGES === 0 && counts.length === 0) [counts, next] = [await next, countBatch(range + BATCH_RANGES)]
      const expected = counts[range % BATCH_RANGES]
      if (expected === undefined) {
        isConsistent = false
        break
      }
      const wanted = expected < 0 ? -1 - expected : expected
      for (; rows < wanted && at < pending.length; at += 3, rows++) bytes += pending[at] as number
      if (rows < wanted) break
      endRange(expected, wanted === 0 ? one : (pending[at - 2] as number), wanted === 0 ? two : (pending[at - 1] as number))
      if (range % BATCH_RANGES === 0) counts = []
    }
    if (at < pending.length) isConsistent = false
    pending.length = 0
  }

  return {
    name,
    ranges,
    drain,
    add(added: number, rowBytes: number, digest: RowDigest): void {
      if (added !== 1) isConsistent = false
      pending.push(rowBytes, digest.sumOne, digest.sumTwo)
    },
    async finish() {
      await drain()
      isConsistent &&= range === length
      return { isConsistent, isViolated: isConsistent && isViolated }
    },
  }
}
