/** Collects planner statistics for the tables that a copy-back has created or filled. */
import pg from 'pg'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { LIVE_LOCK_TIMEOUT } from '../../postgres/restore/restore-sessions.ts'
import { withOwnerSettings } from '../../postgres/privileges/run-as-owner.ts'

/**
 * Query for the tables to analyze for the tables `$1`. Autovacuum never analyzes a partitioned table, so a partition is
 * replaced with its root if that has no statistics. Otherwise the root is left alone, because ANALYZE would read all of
 * its partitions.
 */
const TABLES_TO_ANALYZE_SQL = `select distinct coalesce(root.oid, c.oid)::regclass::text from pg_class c
  left join pg_class root on root.oid = pg_partition_root(c.oid) and root.reltuples <= 0
  where c.oid in (select to_regclass(unnest($1::text[]))) order by 1`

/**
 * Longer than the default `deadlock_timeout`, after which autovacuum releases its lock. The wait blocks neither readers
 * nor writers.
 */
const ANALYZE_LOCK_TIMEOUT = '3s'

/**
 * Runs ANALYZE outside a transaction, so that each partition is locked only while it is sampled. PostgreSQL evaluates
 * the expressions of indexes and statistics as the table's owner.
 *
 * @returns A warning for each failure, with the statement to retry.
 */
export async function analyzeTables(live: Client, tables: readonly string[]): Promise<string[]> {
  const warnings: string[] = []
  await live.query(`set lock_timeout = '${ANALYZE_LOCK_TIMEOUT}'`)
  for (const table of await queryColumn(live, TABLES_TO_ANALYZE_SQL, tables)) {
    const warn = (reason?: string) =>
      warnings.push(`cannot collect the statistics of ${table}: ${reason}. To try again: analyze ${table};`)
    // ANALYZE skips a table for which the role lacks privileges, and only sends a notice.
    const onNotice = ({ routine, message }: { routine?: string; message?: string }) =>
      routine?.startsWith('vacuum_is_') && warn(message)
    live.on('notice', onNotice)
    await withOwnerSettings(live, () =>
      live.query(`analyze ${table}`).catch((error: unknown) => {
        if (!(error instanceof pg.DatabaseError)) throw error
        warn(error.message)
      }),
    ).finally(() => live.off('notice', onNotice))
  }
  await live.query(`set lock_timeout = '${LIVE_LOCK_TIMEOUT}'`)
  return warnings
}
