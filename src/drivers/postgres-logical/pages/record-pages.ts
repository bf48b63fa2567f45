/**
 * Builds the page index of a full backup. pg_dump writes a table in physical order, so the number of rows in each range
 * of pages tells where that range is in the COPY text. Also tests the rule for unchanged pages against the previous
 * index.
 */
import { createSemaphore } from '../../../util/concurrency/semaphore.ts'
import { messageOf } from '../../../core/errors.ts'
import { isLoadedDirectly, isolateEntries, type TocEntry } from '../../../postgres/backup/dump-toc.ts'
import type { RowLog } from '../../../postgres/dump/cut-archive.ts'
import type { ArchiveReader } from '../../../postgres/dump/measure-archive.ts'
import type { ArchiveRecorder } from '../../../postgres/dump/store-archive.ts'
import { type LargeTables, matchIndex, type PagedTable } from './conditions.ts'
import {
  BYTES,
  choosePagesPerRange,
  DIGEST_ONE,
  DIGEST_TWO,
  type IndexedTable,
  PAGE_INDEX_VERSION,
  type PageIndex,
  RANGE_FIELDS,
  ROWS,
  sumRanges,
} from './page-index.ts'
import type { PageSession } from './page-session.ts'
import { countRangeRows, type RangeCounts } from './scan-pages.ts'

const MAX_WAITING_BYTES = 8 * 1024 ** 2

export type PageRecorder = ReturnType<typeof createPageRecorder>
type TableRecorder = ReturnType<typeof recordTable>

/**
 * Adds the tables whose scan fails to `large.readWhole`.
 *
 * @param previous - The index of the previous chain.
 */
export function createPageRecorder(session: PageSession, large: LargeTables, previous: PageIndex) {
  const byOid = new Map(large.tables.map((table) => [table.relation.oid, table]))
  const recorded: { name: string; recorder: TableRecorder; indexed: Omit<IndexedTable, 'ranges'> }[] = []
  const candidates = new Set(byOid.keys())
  const notCompared: Record<string, string> = {}
  const sessionLimit = createSemaphore(1)

  /** Starts the scan of a table once `after` has resolved. */
  function openTable(table: PagedTable, after: Promise<unknown>) {
    const { relation, pages } = table
    const allPages = large.tables.reduce((sum, other) => sum + other.pages, 0)
    const pagesPerRange = choosePagesPerRange(pages, allPages)
    const length = Math.ceil(pages / pagesPerRange)

    // The previous index can be compared only if it is still valid, and its ranges are not larger than the new ranges.
    const matched = matchIndex(previous, large, table, session.horizon)
    const before = typeof matched === 'object' && matched.pagesPerRange <= pagesPerRange ? matched : undefined
    if (!before)
      notCompared[relation.name] = typeof matched === 'string' ? matched : 'the table has become much smaller'
    const scan = () => countRangeRows(session, { relation, pagesPerRange, length, horizon: before?.horizon })

    // A failed scan leaves this table without an index. It fails neither the backup nor the other tables.
    const counts = after
      .then(() => sessionLimit.run(scan))
      .catch((error: unknown): undefined => {
        large.readWhole.set(relation.name, messageOf(error))
        candidates.delete(relation.oid)
      })
    const recorder = recordTable(
      length,
      counts,
      before && { ranges: before.ranges, scale: pagesPerRange / before.pagesPerRange },
    )
    return { recorder, counts, pagesPerRange }
  }

  return {
    /** @param mapId - Translates the dump IDs of `archive` to the IDs in the stored archive. */
    forArchive(
      { entries, contents }: Pick<ArchiveReader, 'entries' | 'contents'>,
      mapId = (id: number) => id,
    ): ArchiveRecorder {
      const isIndexed = (entry: TocEntry) =>
        entry.kind === 'TABLE DATA' && byOid.has(entry.oid) && isLoadedDirectly(entry)
      const indexedEntries = entries.filter(isIndexed)
      const ids = indexedEntries.map(({ id }) => id)
      const tocs = isolateEntries(contents, ids)

      // The scans run ahead of pg_dump, in its order. The archives of a parallel dump take turns.
      const recorders = new Map<number, TableRecorder>()
      let lastScan: Promise<unknown> = Promise.resolve()
      for (const { id, oid } of indexedEntries) {
        const table = byOid.get(oid) as PagedTable
        const { recorder, counts, pagesPerRange } = openTable(table, lastScan)
        const toc = tocs.get(id)?.toString('base64') ?? ''
        const indexed = {
          oid,
          conditions: table.conditions,
          horizon: session.horizon,
          pagesPerRange,
          id: mapId(id),
          contents: toc,
        }
        recorded.push({ name: table.relation.name, recorder, indexed })
        recorders.set(id, recorder)
        lastScan = counts
      }

      // pg_dump continues while its scan runs, until the waiting rows would take too much memory.
      let waitingBytes = 0
      let assigned: Promise<unknown> = Promise.resolve()
      return {
        ids,
        add(id, rows) {
          waitingBytes += rows.byteLength
          assigned = (recorders.get(id) as TableRecorder).add(rows).then(() => {
            waitingBytes -= rows.byteLength
          })
        },
        async drain() {
          if (waitingBytes > MAX_WAITING_BYTES) await assigned
        },
      }
    },
    /**
     * Returns the index, and the names of the tables in which a range that counts as unchanged has other rows than in
     * the previous index. `notCompared` has the reason for each large table of the previous index that could not be
     * compared with it.
     */
    async finish(id: string): Promise<{ index: PageIndex; violations: string[]; notCompared: Record<string, string> }> {
      const tables: IndexedTable[] = []
      const violations: string[] = []
      for (const { name, recorder, indexed } of recorded) {
        const { isConsistent, isViolated } = await recorder.finish()
        if (isViolated) violations.push(name)
        if (isConsistent) tables.push({ ...indexed, ranges: recorder.ranges })
        else notCompared[name] ??= large.readWhole.get(name) ?? 'its rows could not be mapped to pages'
      }

      // No delta has skipped pages of a table without an earlier index.
      for (const { name, indexed } of recorded)
        if (!previous.tables.some(({ oid }) => oid === indexed.oid)) delete notCompared[name]
      return {
        index: { version: PAGE_INDEX_VERSION, id, tables, candidates: [...candidates] },
        violations,
        notCompared,
      }
    },
  }
}

/**
 * Groups the rows of one table into `length` ranges.
 *
 * @param scan - Resolves to undefined if the scan has failed.
 * @param before - The table in the previous index, of whose ranges `scale` form one range.
 */
function recordTable(
  length: number,
  scan: Promise<RangeCounts | undefined>,
  before?: { ranges: Uint32Array; scale: number },
) {
  const ranges = new Uint32Array(length * RANGE_FIELDS)
  let isConsistent = true
  let isViolated = false

  // The current range, its size so far, and the table's two sums at its start.
  let range = 0
  let rows = 0
  let bytes = 0
  let startOne = 0
  let startTwo = 0

  function endRange(hasNewRows: boolean, sumOne: number, sumTwo: number): void {
    // The sums run over the whole table, so their increase is the digest of this range. Each field has only 32 bits.
    const fields = [rows, bytes, (sumOne - startOne) >>> 0, (sumTwo - startTwo) >>> 0]
    ranges.set(fields, range * RANGE_FIELDS)
    if (bytes >= 2 ** 32) isConsistent = false

    // A delta would have skipped a range that looks unchanged, so its text must be the same as in the previous index.
    const earlier = (field: number) =>
      before && sumRanges(before.ranges, field, range * before.scale, (range + 1) * before.scale) >>> 0
    const looksUnchanged = !hasNewRows && rows === earlier(ROWS)
    if (looksUnchanged && [BYTES, DIGEST_ONE, DIGEST_TWO].some((field) => earlier(field) !== fields[field]))
      isViolated = true

    range++
    rows = 0
    bytes = 0
    startOne = sumOne
    startTwo = sumTwo
  }

  /** Assigns rows to their ranges once the scan has ended, in the order of the calls. */
  async function add(pending: RowLog): Promise<void> {
    const counts = await scan
    let at = 0
    while (counts && isConsistent && range < length) {
      // Only the scan knows how many rows belong to this range.
      const wanted = counts.rows[range] as number
      for (; rows < wanted && at < pending.length; at += 3, rows++) bytes += pending[at] as number
      if (rows < wanted) break

      // A range ends with the sums after its last row. An empty range leaves them unchanged.
      const hasNewRows = counts.hasNewRows[range] === 1
      if (wanted === 0) endRange(hasNewRows, startOne, startTwo)
      else endRange(hasNewRows, pending[at - 2] as number, pending[at - 1] as number)
    }

    // Rows that fit no range mean that the scan and pg_dump disagree, so the table gets no index.
    if (!counts || at < pending.length) isConsistent = false
  }

  return {
    ranges,
    add,
    async finish() {
      await add(new Uint32Array())
      isConsistent &&= range === length
      return { isConsistent, isViolated: isConsistent && isViolated }
    },
  }
}
