/** Builds the page index of a full backup, and tests the rule for unchanged pages against the previous index. */
import { nameStream } from '../../../postgres/dump/store-archive.ts'
import { type LargeTables, matchIndex, type PagedTable } from './conditions.ts'
import {
  BYTES,
  choosePagesPerRange,
  countRanges,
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
import type { TableStrategy } from './read-tables.ts'
import { selectRows } from './scan-pages.ts'

/**
 * Reads each table with one scan. Adds the tables whose scan fails to `large.readWhole`.
 *
 * @param previous - The index of the previous chain.
 */
export function createPageRecorder(large: LargeTables, previous: PageIndex) {
  const tables: IndexedTable[] = []
  const candidates: number[] = []
  const violations: string[] = []
  const notCompared: Record<string, string> = {}

  async function write(session: PageSession, table: PagedTable, id: number) {
    const { relation, pages, conditions } = table
    const { name, oid } = relation
    const allPages = large.tables.reduce((sum, other) => sum + other.pages, 0)
    const pagesPerRange = choosePagesPerRange(pages, allPages)
    const length = Math.ceil(pages / pagesPerRange)

    // The previous index can be compared only if it is still valid, and its ranges are not larger than the new ranges.
    const matched = matchIndex(previous, large, table, session.horizon)
    const before = typeof matched === 'object' && matched.pagesPerRange <= pagesPerRange ? matched : undefined
    const query = selectRows(table, before?.horizon)
    const written = await session.writeTable(table, { name, pagesPerRange, length }, [query])

    // A failed scan leaves this table without an index. It fails neither the backup nor the other tables.
    const { failure, selected } = written
    if (failure === undefined) candidates.push(oid)
    else large.readWhole.set(name, failure)
    const isIndexed = selected !== undefined && sumRanges(selected.ranges, ROWS, length, length + 1) === 0
    if (isIndexed) {
      const ranges = selected.ranges.subarray(0, length * RANGE_FIELDS)
      const indexed = { oid, conditions, horizon: session.horizon, pagesPerRange, id, ranges }
      tables.push(indexed)
      if (before && hasHiddenChange(before, indexed, selected.hasNewRows)) violations.push(name)
    }

    // No delta has skipped pages of a table without an earlier index.
    if (!previous.tables.some((earlier) => earlier.oid === oid)) return written
    if (!before) notCompared[name] = typeof matched === 'string' ? matched : 'the table has become much smaller'
    else if (!isIndexed) notCompared[name] = failure ?? 'its rows could not be mapped to pages'
    return written
  }

  return {
    strategy: { namePart: (session, dumpCount) => nameStream(dumpCount + session), write } satisfies TableStrategy,
    /** The names of the tables in which a range that counts as unchanged has other rows than in the previous index. */
    violations,
    /** The reason for each large table of the previous index that could not be compared with it. */
    notCompared,
    buildIndex: (id: string): PageIndex => ({ version: PAGE_INDEX_VERSION, id, tables, candidates }),
  }
}

/** Returns true if a delta would have skipped a range whose text is no longer the same as in `before`. */
function hasHiddenChange(before: IndexedTable, now: IndexedTable, hasNewRows: Uint8Array): boolean {
  const scale = now.pagesPerRange / before.pagesPerRange
  for (let range = 0; range < countRanges(now); range++) {
    const isSame = (field: number) =>
      now.ranges[range * RANGE_FIELDS + field] ===
      sumRanges(before.ranges, field, range * scale, (range + 1) * scale) >>> 0
    if (!hasNewRows[range] && isSame(ROWS) && ![BYTES, DIGEST_ONE, DIGEST_TWO].every(isSame)) return true
  }
  return false
}
