/**
 * Builds and runs the queries that find and read the changed pages of a table.
 *
 * A row version never changes. If a range of pages has no row at or after the horizon of an earlier snapshot, all its
 * rows were visible then. If their number is the same too, none is gone.
 *
 * The user's table always has the alias `u`, and every other name is qualified, so that none of its columns can capture
 * a name of the query.
 */
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import type { PageQuery, PageSession } from './page-session.ts'

/** The ranges of a table's pages from `first` up to but excluding `end`. */
export interface RangeRun {
  first: number
  end: number
}

interface PageScan {
  relation: SourceRelation
  /** A power of two. */
  pagesPerRange: number
  /** The number of ranges to count separately. */
  length: number
  /** An `xid8`. Without it, no row counts as new. */
  horizon?: string
}

/** Both arrays have one element per range, and a last one for all pages after these ranges. */
export interface RangeCounts {
  rows: Uint32Array
  /** 1 if the range has a row at or after the horizon. */
  hasNewRows: Uint8Array
}

/**
 * Returns SQL for the first page of the row's range, as four bytes. `tidsend` starts with the page number in big-endian
 * order.
 */
function buildRangeSql(pagesPerRange: number): string {
  let sql = 'substring(tidsend(u.ctid) for 4)'
  for (let bit = 0; 2 ** bit < pagesPerRange; bit++)
    sql = `set_bit(${sql}, ${24 - 8 * Math.floor(bit / 8) + (bit % 8)}, 0)`
  return sql
}

/**
 * Counts the visible rows in each range with one sequential scan.
 *
 * @throws PageQueryError if the query is refused or fails.
 */
export async function countRangeRows(
  session: PageSession,
  { relation, pagesPerRange, length, horizon }: PageScan,
): Promise<RangeCounts> {
  // After a wraparound, a frozen row can have a negative age, which no other visible row has. The type `oid` compares
  // ages as unsigned.
  const isNew = horizon === undefined ? 'false' : `min(age(u.xmin)::oid) <= age('${BigInt(horizon)}'::xid8::xid)::oid`
  const range = `case when u.ctid < '(${length * pagesPerRange},0)'::tid then ${buildRangeSql(pagesPerRange)} end`
  const sql = `select encode(r.page, 'hex'), r.rows, r.has_new
    from (select ${range}, count(*), ${isNew} from only ${relation.name} u group by 1) r (page, rows, has_new)`

  const counts = { rows: new Uint32Array(length + 1), hasNewRows: new Uint8Array(length + 1) }
  await session.query(relation, { sql, scan: 'sequential' }, async (batches) => {
    for await (const batch of batches)
      for (const line of batch.toString('latin1').split('\n').slice(0, -1)) {
        const [page = '', rows, hasNew] = line.split('\t')
        const at = page === '\\N' ? length : Number.parseInt(page, 16) / pagesPerRange
        counts.rows[at] = Number(rows)
        counts.hasNewRows[at] = Number(hasNew === 't')
      }
  })
  return counts
}

/**
 * Returns the query for the rows of some ranges, in physical order.
 *
 * @param table.columns - The table's columns, as a list for SQL.
 * @param runs - In ascending order, without overlaps.
 */
export function selectRanges(
  { relation, columns, pagesPerRange }: { relation: SourceRelation; columns: string; pagesPerRange: number },
  runs: readonly RangeRun[],
  scan: PageQuery['scan'],
): PageQuery {
  const toTids = (ranges: number[]) => `'{${ranges.map((range) => `"(${range * pagesPerRange},0)"`).join()}}'::tid[]`
  // The columns are resolved in the innermost query, where `u` is the only table.
  const select = `select ${columns} from only ${relation.name} u`
  if (scan === 'sequential') {
    // A row is inside a run if an odd number of the bounds are at or before it.
    const bounds = toTids(runs.flatMap(({ first, end }) => [first, end]))
    return { scan, sql: `${select} where width_bucket(u.ctid, ${bounds}) % 2 = 1` }
  }
  // OFFSET keeps the planner from flattening the subquery, so that the runs are read one after the other.
  const firsts = toTids(runs.map(({ first }) => first))
  const ends = toTids(runs.map(({ end }) => end))
  const rows = `${select} where u.ctid >= run.first and u.ctid < run.last offset 0`
  return { scan, sql: `select r.* from unnest(${firsts}, ${ends}) run (first, last), lateral (${rows}) r` }
}
