/**
 * Runs the queries for pages in the backup's snapshot, without harm to the application.
 *
 * Unlike the COPY of pg_dump, a query is planned. The planner locks the table's indexes, and evaluates their
 * expressions. This session therefore never waits for a lock, abandons a query if another session waits for one of
 * those index locks, and checks for user-defined code before each query.
 */
import pg from 'pg'
import { to as copyTo } from 'pg-copy-streams'
import { watchWhile } from '../../../util/concurrency/wait.ts'
import { asPolling } from '../../../util/concurrency/watchdog.ts'
import { type Client, closeSession, queryColumn, queryValue } from '../../../postgres/connection/client.ts'
import { openReader } from '../../../postgres/backup/snapshot-readers.ts'
import { quoteLiteral } from '../../../postgres/sql/quote.ts'
import { isSafeToQuery } from '../../../postgres/privileges/user-code.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { lockWithoutWaiting } from '../dump/table-locks.ts'
import { batchWholeLines } from '../../../postgres/dump/row-batches.ts'

/** The reason for reading a table whole if the planner could run its owner's code. */
export const USER_CODE_REASON = 'a query could run user-defined code'

/**
 * Signals that a query was refused or has failed. The session remains usable, and the message is the reason for reading
 * the table whole.
 */
export class PageQueryError extends Error {}

/**
 * A SELECT on one table. Only a sequential scan has a buffer ring; a scan of TID ranges evicts one cached page for each
 * page that it reads.
 */
export interface PageQuery {
  sql: string
  scan: 'sequential' | 'ranges'
}

/** Receives COPY text in batches of whole lines, and must read all of it. */
type LineConsumer = (lines: AsyncIterable<Buffer>) => Promise<void>

export type PageSession = Awaited<ReturnType<typeof openPageSession>>

const SESSION_SQL = Object.entries({
  // The output settings of pg_dump's session.
  ...{ timezone: 'UTC', bytea_output: 'hex', extra_float_digits: '3', IntervalStyle: 'postgres', row_security: 'off' },
  // One process reads the table itself, in physical order.
  ...{ synchronize_seqscans: 'off', max_parallel_workers_per_gather: '0', enable_memoize: 'off', jit: 'off' },
  ...{ enable_indexscan: 'off', enable_indexonlyscan: 'off', enable_bitmapscan: 'off', enable_tidscan: 'on' },
  // The groups of a scan fit in memory, so the server writes no temporary files. See `MAX_TABLE_RANGES`.
  ...{ enable_sort: 'off', enable_hashagg: 'on', work_mem: '128MB', hash_mem_multiplier: '1' },
})
  .map(([name, value]) => `set local ${name} = '${value}'`)
  .join('; ')

/** Cancels the query of the session `$1` if another session waits for one of its index locks. */
const YIELD_INDEXES_SQL = `select pg_cancel_backend($1) where exists (select from pg_locks l join pg_index i on i.indexrelid = l.relation
  where not l.granted and i.indrelid = $2 and $1 = any(pg_blocking_pids(l.pid)))`
const YIELD_INTERVAL_MS = 250

function keepServerError(error: unknown): pg.DatabaseError {
  if (error instanceof pg.DatabaseError) return error
  throw error
}

/**
 * Opens the session, which has no locks yet. The caller closes it.
 *
 * @param monitor - A session outside the snapshot, because the planner uses the current catalog.
 */
export async function openPageSession(
  monitor: Client,
  { connection, signal, applicationName, snapshot, config, info }: DumpJob,
) {
  // A lock timeout of zero would mean no limit.
  const client = await openReader(connection, { signal, applicationName, snapshot, lockWaitMs: 1 })
  await client.query(SESSION_SQL)
  const pid = await queryValue<number>(client, 'select pg_backend_pid()')
  const copy = (source: string) =>
    batchWholeLines(client.query(copyTo(`copy ${source} to stdout (encoding ${quoteLiteral(info.encoding)})`)), 0)

  return {
    /** The oldest transaction that is still running for the snapshot, as an `xid8`. */
    horizon: await queryValue(client, 'select pg_snapshot_xmin(pg_current_snapshot())::text'),
    /** The size of the server's buffer cache, in pages. */
    cachePages: await queryValue<number>(client, `select setting::int from pg_settings where name = 'shared_buffers'`),

    /**
     * Locks the tables, and returns the number of pages of each. Call it after pg_dump has its locks, so that pg_dump
     * never queues behind a statement that waits for this session.
     *
     * @throws SchemaChangedError if another session has or awaits a conflicting lock.
     */
    async lock(tables: readonly SourceRelation[]): Promise<number[]> {
      const names = tables.map(({ name }) => name)
      await lockWithoutWaiting(client, names)
      const sql = `select (pg_relation_size(t.oid) / current_setting('block_size')::int)::float8
        from unnest($1::oid[]) with ordinality t (oid, at) order by t.at`
      const oids = tables.map(({ oid }) => oid)
      return queryColumn<number>(client, sql, oids)
    },

    /**
     * Runs a query on a locked table, and passes its rows to `consume`.
     *
     * @throws PageQueryError if the query could run user-defined code, or if the server reports an error.
     */
    async query({ oid }: SourceRelation, { sql, scan }: PageQuery, consume: LineConsumer): Promise<void> {
      // The rollback to the savepoint releases the index locks, and keeps an error from aborting the transaction.
      await client.query(`savepoint pages; set local enable_seqscan = ${scan === 'sequential'}`)
      let hasYielded = false
      const yieldIndexes = async () => {
        hasYielded ||= (await asPolling(() => queryColumn(monitor, YIELD_INDEXES_SQL, pid, oid))).length > 0
      }
      const isSafe = await isSafeToQuery(monitor, oid)
      const failure =
        isSafe && (await watchWhile(consume(copy(`(${sql})`)).catch(keepServerError), YIELD_INTERVAL_MS, yieldIndexes))
      await client.query('rollback to pages; release pages')

      if (!isSafe) throw new PageQueryError(USER_CODE_REASON)
      if (!failure) return
      // 55P03 is lock_not_available.
      const isIndexLocked = hasYielded || failure.code === '55P03'
      throw new PageQueryError(
        isIndexLocked ? 'another session needed one of its indexes' : `a query failed: ${failure.message}`,
      )
    },

    /**
     * Reads all rows of a locked table in the same way as pg_dump, without planning. `columns` is a column list for
     * SQL.
     */
    async copyTable({ name }: SourceRelation, columns: string, consume: LineConsumer): Promise<void> {
      // Long values need the lock of the TOAST index, for which pg_dump would wait too.
      await client.query(`savepoint pages; set local lock_timeout = ${config.lockWaitMs ?? 60_000}`)
      await consume(copy(columns ? `${name} (${columns})` : name))
      await client.query('rollback to pages; release pages')
    },

    close: () => closeSession(client),
  }
}
