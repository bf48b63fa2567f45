/**
 * Counts the visible rows in ranges of a table's pages, and finds the rows that an earlier snapshot may not have seen.
 *
 * A row version never changes. If a range has no row at or after the horizon of an earlier snapshot, all its rows were visible then. If their
 * number is the same too, none is gone.
 */
import { type Client, queryRow } from '../../../postgres/client.ts'

/** Returns the condition for the rows of the pages from `first` up to but excluding `end`, which are SQL expressions. */
export const isInPages = (first: string, end: string): string =>
  `ctid >= ('(' || ${first} || ',0)')::tid and ctid < ('(' || ${end} || ',0)')::tid`

interface PageScan {
  /** The qualified and quoted name. */
  table: string
  /** The first page of each range. */
  starts: readonly number[]
  pagesPerRange: number
  /** An `xid8`. Without it, no row counts as new. */
  horizon?: string | undefined
}

/** After a wraparound, a frozen row can have a negative age, which no other visible row has. The type `oid` compares ages as unsigned. */
function buildScanSql({ table, pagesPerRange, horizon }: PageScan, source: string): string {
  const isNew = horizon === undefined ? 'false' : `min(age(xmin)::oid) <= age('${BigInt(horizon)}'::xid8::xid)::oid`
  return `from ${source}, lateral (select count(*) as rows, coalesce(${isNew}, false) as has_new
    from only ${table} where ${isInPages('start', `start + ${pagesPerRange}`)}) counted`
}

const toArraySql = (numbers: readonly number[]): string => `'{${numbers.join()}}'::int8[]`

/** Runs `use` in a savepoint, whose rollback releases the locks that the planner takes on indexes. */
export async function withoutIndexLocks<T>(client: Client, use: () => Promise<T>): Promise<T> {
  await client.query('savepoint pages')
  const result = await use()
  await client.query('rollback to pages; release pages')
  return result
}

/** Returns the number of rows of each range. It is negative, `-1 - rows`, if the range has new rows. */
export async function countRows(client: Client, scan: PageScan): Promise<number[]> {
  const source = `unnest(${toArraySql(scan.starts)}) start`
  const sql = `select coalesce(json_agg(case when has_new then -1 - rows else rows end order by start), '[]') as counts ${buildScanSql(scan, source)}`
  return (await withoutIndexLocks(client, () => queryRow<{ counts: number[] }>(client, sql))).counts
}

/**
 * Returns the first page and the current number of rows of each range that has new rows, or another number of rows than `before`.
 *
 * @param clients - Sessions in the same snapshot, which share the work.
 */
export async function findChangedRanges(
  clients: readonly Client[],
  scan: PageScan,
  before: readonly number[],
): Promise<[start: number, rows: number][]> {
  const share = Math.ceil(scan.starts.length / clients.length)
  const scanShare = async (client: Client, at: number) => {
    const [starts = [], counts = []] = [scan.starts, before].map((all) => all.slice(at * share, (at + 1) * share))
    if (starts.length === 0) return []
    const source = `unnest(${toArraySql(starts)}, ${toArraySql(counts)}) known (start, before)`
    const sql = `select coalesce(json_agg(array[start, rows] order by start), '[]') as changed ${buildScanSql(scan, source)} where has_new or rows <> before`
    return (await withoutIndexLocks(client, () => queryRow<{ changed: [number, number][] }>(client, sql))).changed
  }
  return (await Promise.all(clients.map(scanShare))).flat()
}
