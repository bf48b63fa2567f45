/** Reads PostgreSQL's cumulative counters of inserted, updated and deleted rows, for the manifest of a dump. */
import type { RowCounters } from '../../core/records/table-activity.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { type Client, queryRows } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'

/**
 * Resetting the counters of the database, or of one table, sets the reset time of the database. The reset time of the
 * background writer is set by initdb and by every recovery, so it also changes with a crash, a promotion or another
 * server.
 */
const COUNTERS_SQL = `select
    format('%s/%s/%s', d.oid, extract(epoch from pg_stat_get_db_stat_reset_time(d.oid)),
      extract(epoch from pg_stat_get_bgwriter_stat_reset_time())) as epoch,
    (select coalesce(json_object_agg(format('%I.%I', n.nspname, c.relname), array[c.oid::int8, pg_stat_get_tuples_inserted(c.oid),
        pg_stat_get_tuples_updated(c.oid), pg_stat_get_tuples_deleted(c.oid)]), '{}')
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
      where c.relkind = 'r' and c.relpersistence <> 't' and c.oid >= ${FIRST_USER_OID}) as tables
  from pg_database d
  where d.datname = current_database() and not pg_is_in_recovery() and current_setting('track_counts')::bool`

/**
 * Reads the counters of all tables. Locks no table. Never throws, because a backup must not fail for a hint.
 *
 * @param client - A session outside a transaction.
 * @returns Undefined on a standby, with `track_counts = off`, or if the statistics cannot be read.
 * @see https://www.postgresql.org/docs/current/monitoring-stats.html
 */
export async function readRowCounters(client: Client): Promise<RowCounters | undefined> {
  const [counters] = await queryRows<RowCounters>(client, COUNTERS_SQL).catch(() => [])
  return counters
}

/** Returns the counters of the dumped tables, under the names that the dump has for them. */
export function selectRowCounters({ epoch, tables }: RowCounters, dumped: readonly string[]): RowCounters {
  const byName = new Map(Object.entries(tables).map(([name, counters]) => [unquoteKeywords(name), counters]))
  const entries = dumped.flatMap((name) => {
    const counters = byName.get(unquoteKeywords(name))
    return counters ? [[name, counters] as const] : []
  })
  return { epoch, tables: Object.fromEntries(entries) }
}
