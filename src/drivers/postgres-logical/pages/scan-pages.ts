/**
 * Builds the queries that read a table with the page of each row, and finds the changed pages of a table.
 *
 * A row version never changes. If a range of pages has no row at or after the horizon of an earlier snapshot, all its
 * rows were visible then. If their number is the same too, none is gone.
 *
 * The user's table always has the alias `u`, and every other name is qualified, so that none of its columns can capture
 * a name of the query.
 */
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import type { RangeLayout, RangeRun } from './page-index.ts'
import type { PageQuery, PageSession, TableColumns } from './page-session.ts'

interface PageScan extends RangeLayout {
  relation: SourceRelation
  /** An `xid8`. */
  horizon: string
}

/** Some ranges of a table, in ascending order and without overlaps, and the way to read them. */
interface RangeSelection extends Pick<RangeLayout, 'pagesPerRange'>, Pick<PageQuery, 'scan'> {
  runs: readonly RangeRun[]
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
 * Returns SQL for the age of a transaction. A row is new if its age is at most the horizon's. After a wraparound,
 * a frozen row can have a negative age, which no other visible row has. The type `oid` compares ages as unsigned.
 */
const buildAgeSql = (xid: string): string => `age(${xid})::oid`
const ROW_AGE_SQL = buildAgeSql('u.xmin')
/** As a subquery, the age is computed once instead of for each row. */
const buildHorizonSql = (horizon: string): string => `(select ${buildAgeSql(`'${BigInt(horizon)}'::xid8::xid`)})`

/**
 * Counts the visible rows in each range with one sequential scan.
 *
 * @throws PageQueryError if the query is refused or fails.
 */
export async function countRangeRows(
  session: PageSession,
  { relation, pagesPerRange, length, horizon }: PageScan,
): Promise<RangeCounts> {
  const isNew = `min(${ROW_AGE_SQL}) <= ${buildHorizonSql(horizon)}`
  const range = `case when u.ctid < '(${length * pagesPerRange},0)'::tid then ${buildRangeSql(pagesPerRange)} end`
  const sql = `select encode(r.page, 'hex'), r.rows, r.has_new
    from (select ${range}, count(*), ${isNew} from only ${relation.name} u group by 1) r (page, rows, has_new)`

  const counts = { rows: new Uint32Array(length + 1), hasNewRows: new Uint8Array(length + 1) }
  for (const line of (await session.readText(relation, { sql, scan: 'sequential' })).split('\n').slice(0, -1)) {
    const [page = '', rows, hasNew] = line.split('\t')
    const at = page === '\\N' ? length : Number.parseInt(page, 16) / pagesPerRange
    counts.rows[at] = Number(rows)
    counts.hasNewRows[at] = Number(hasNew === 't')
  }
  return counts
}

const listColumns = ({ columns }: TableColumns): string[] => columns.map((name) => `u.${name}`)

/**
 * Returns the query for `TableWriter.addSelected`: each row with its `ctid`, and whether it is new. The server prints
 * the bytes of a `ctid` faster than its text.
 *
 * @param horizon - An `xid8`. Without it, no row counts as new.
 * @param ranges - Defaults to the whole table.
 */
export function selectRows(table: TableColumns, horizon: string | undefined, ranges?: RangeSelection): PageQuery {
  const isNew = horizon === undefined ? 'false' : `${ROW_AGE_SQL} <= ${buildHorizonSql(horizon)}`
  return buildQuery(table.relation, ['tidsend(u.ctid)', isNew, ...listColumns(table)], ranges)
}

/** Returns the query for only the text of the rows in some ranges. */
export const selectText = (table: TableColumns, ranges: RangeSelection): PageQuery =>
  buildQuery(table.relation, listColumns(table), ranges)

/** Returns a query whose rows are in physical order. */
function buildQuery({ name }: SourceRelation, values: readonly string[], ranges?: RangeSelection): PageQuery {
  const select = `select ${values} from only ${name} u`
  if (!ranges) return { scan: 'sequential', sql: select }

  const { runs, pagesPerRange, scan } = ranges
  const toTids = (numbers: number[]) => `'{${numbers.map((range) => `"(${range * pagesPerRange},0)"`).join()}}'::tid[]`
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
