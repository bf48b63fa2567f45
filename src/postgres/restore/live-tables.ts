/** Reads the columns and the rows of live tables, to compare them with a recovery point. */
import { Writable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { to as copyTo } from 'pg-copy-streams'
import type { Columns } from '../../core/points/table-history.ts'
import { type Client, queryRows, withClient } from '../connection/client.ts'
import { FIRST_USER_OID } from './dependencies.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

/** `format_type` qualifies every type that is not in the search path, so the path must be the same in all sessions. */
const COLUMNS_SQL = `select format('%I.%I', nspname, relname) as table, quote_ident(attname) as name, format_type(atttypid, atttypmod) as type
  from pg_class c join pg_namespace n on n.oid = relnamespace join pg_attribute on attrelid = c.oid
  where relkind in ('r', 'p') and relpersistence <> 't' and not relispartition and c.oid >= ${FIRST_USER_OID} and attnum > 0 and not attisdropped
  order by 1, attnum`

/**
 * Groups columns by table, for a manifest. Leaves out everything but names and types, because a default can be a
 * secret.
 */
export function groupColumnTypes(
  columns: readonly { table: string; name: string; type: string }[],
): Record<string, Columns> {
  const byTable = [...Map.groupBy(columns, ({ table }) => table)]
  return Object.fromEntries(
    byTable.map(([table, own]) => [table, Object.fromEntries(own.map(({ name, type }) => [name, type]))]),
  )
}

/**
 * Reads the column types of all tables, apart from partitions. Locks no table. The session's search path must be
 * `pg_catalog`.
 */
export const readColumnTypes = async (client: Client): Promise<Record<string, Columns>> =>
  groupColumnTypes(await queryRows(client, COLUMNS_SQL))

/** The time that counting may take in all. */
const COUNT_TIMEOUT_MS = 3_000
/** A table with more rows cannot be counted in that time. */
const MAX_COUNTED_ROWS = 3_000_000
const NEWLINE = 10

/**
 * Counts the rows of tables, in order, until the time is up. Skips a table that is locked, unreadable or subject to row
 * security. Holds one ACCESS SHARE lock at a time. Uses COPY, because planning a query can run the code of the table's
 * owner.
 *
 * @param tables - SQL names from the catalog of this database.
 */
export async function countLiveRows(client: Client, tables: readonly string[]): Promise<Map<string, number>> {
  const counts = new Map<string, number>()
  const deadline = Date.now() + COUNT_TIMEOUT_MS
  for (const table of tables) {
    const timeoutMs = deadline - Date.now()
    if (timeoutMs <= 0) break
    await client.query(
      `begin read only; set local row_security = off; set local lock_timeout = 50; set local statement_timeout = ${timeoutMs}`,
    )
    const copy = client.query(copyTo(`copy ${table} to stdout (encoding 'SQL_ASCII')`))
    let rows = 0
    const countLines = (chunk: Buffer, _: unknown, done: () => void) => {
      for (let at = chunk.indexOf(NEWLINE); at >= 0; at = chunk.indexOf(NEWLINE, at + 1)) rows += 1
      done()
    }
    await pipeline(copy, new Writable({ write: countLines })).then(
      () => counts.set(table, rows),
      () => {},
    )
    await client.query('rollback')
  }
  return counts
}

/** Lists each table with the tables that hold its rows. */
const TABLE_TREE_SQL = `with recursive tree as (
    select c.oid from pg_class c join pg_namespace n on n.oid = relnamespace
      where relkind in ('r', 'p', 'm') and replace(format('%I.%I', nspname, relname), '"', '') = replace($1, '"', '')
    union all select inhrelid from tree join pg_inherits on inhparent = tree.oid join pg_class c on c.oid = inhrelid where relispartition)
  select format('%I.%I', nspname, c.relname) as name, relkind as kind, n_live_tup::float8 as estimate,
    coalesce(last_vacuum, last_autovacuum, last_analyze, last_autoanalyze) is not null as "hasStatistics"
  from tree join pg_class c using (oid) join pg_namespace n on n.oid = relnamespace left join pg_stat_user_tables on relid = c.oid`

/**
 * Returns the rows of one live table, with `rows` absent if the table is missing. For a table that is too large to
 * count, returns twice the estimate of its statistics, so that only a large loss shows. Returns undefined if the rows
 * are unknown.
 */
export function readLiveTable(
  connection: string,
  table: string,
  signal: AbortSignal,
): Promise<{ rows?: number } | undefined> {
  return withClient(connection, { signal }, async (client) => {
    const tree = await queryRows<{ name: string; kind: string; estimate: number; hasStatistics: boolean }>(
      client,
      TABLE_TREE_SQL,
      table,
    )
    if (!tree.some(({ name }) => unquoteKeywords(name) === unquoteKeywords(table))) return {}

    const stored = tree.filter(({ kind }) => kind !== 'p')
    const counts = await countLiveRows(
      client,
      stored.flatMap(({ name, estimate, hasStatistics }) => (hasStatistics && estimate > MAX_COUNTED_ROWS ? [] : name)),
    )
    if (stored.some(({ name, hasStatistics }) => !counts.has(name) && !hasStatistics)) return undefined
    return { rows: stored.reduce((sum, { name, estimate }) => sum + (counts.get(name) ?? 2 * estimate), 0) }
  })
}
