/**
 * Checks the pages that a delta is about to skip. A verification cannot do that, because the delta takes their digest
 * from the page index. The checks do not rely on the scan that found the pages unchanged.
 */
import { BYTES, countRanges, type IndexedTable, type RangeRun, ROWS, sumDigests, sumRanges } from './page-index.ts'
import type { PageSession, TableColumns } from './page-session.ts'
import { selectText } from './scan-pages.ts'

/**
 * A sample has at most one of this many ranges. Their rows can be large, because most of a long value is outside the
 * page.
 */
const MIN_SAMPLE_STRIDE = 32
/** Limits the size of a sample on a server with a large buffer cache. */
const MAX_SAMPLE_PAGES = 4096

/** The plan of a delta backup for one table. */
export interface SkipPlan extends TableColumns {
  indexed: IndexedTable
  /** The ranges to read, in ascending order, with their current numbers of rows. All other ranges are skipped. */
  changed: (RangeRun & { rows: number })[]
  /** The number of pages that one query may read without a buffer ring. */
  cacheBudget: number
}

/**
 * Counts the table's rows, and compares a sample of the skipped ranges with the page index.
 *
 * @param round - Selects the sample. Consecutive numbers cover every range.
 * @returns Whether both checks passed, and the size of the sample.
 * @throws PageQueryError if a query is refused or fails.
 */
export async function checkSkipping(session: PageSession, plan: SkipPlan, round: number) {
  const { relation, indexed, changed } = plan
  const { ranges, pagesPerRange } = indexed
  const sumRuns = (runs: readonly RangeRun[], field: number) =>
    runs.reduce((sum, { first, end }) => sum + sumRanges(ranges, field, first, end), 0)

  // The skipped rows and the rows to read must add up to the whole table.
  const skippedRows = sumRanges(ranges, ROWS, 0, countRanges(indexed)) - sumRuns(changed, ROWS)
  const plannedRows = changed.reduce((sum, { rows }) => sum + rows, skippedRows)
  const count = await session.readText(relation, {
    sql: `select count(*) from only ${relation.name} u`,
    scan: 'sequential',
  })

  // A count does not notice a row that has other values.
  const sample = chooseSample(plan, round)
  const query = selectText(plan, { runs: sample, pagesPerRange, scan: 'ranges' })
  const read = sample.length > 0 ? await session.digestRows(relation, query) : undefined
  const isSampleSame = !read || (read.rows === sumRuns(sample, ROWS) && read.digest === sumDigests(ranges, sample))

  return {
    ok: Number(count) === plannedRows && isSampleSame,
    sampledPages: sample.length * pagesPerRange,
    sampledBytes: sumRuns(sample, BYTES),
  }
}

/** Returns evenly spaced ranges that are to be skipped. The spacing changes only as the table grows. */
function chooseSample({ indexed, changed, cacheBudget }: SkipPlan, round: number): RangeRun[] {
  const length = countRanges(indexed)
  const wanted = Math.ceil(Math.min(cacheBudget, MAX_SAMPLE_PAGES) / indexed.pagesPerRange)
  const stride = Math.max(MIN_SAMPLE_STRIDE, Math.ceil(length / wanted))
  const isChanged = new Uint8Array(length)
  for (const { first, end } of changed) isChanged.fill(1, first, end)

  const sample: RangeRun[] = []
  for (let first = round % stride; first < length; first += stride)
    if (!isChanged[first]) sample.push({ first, end: first + 1 })
  return sample
}
