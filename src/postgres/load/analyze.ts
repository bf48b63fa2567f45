/** Collects the planner statistics of a restored database, which a dump does not contain. */
import pg from 'pg'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import { formatShortList } from '../../core/format.ts'
import { type Client, queryColumn, queryValue } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import { withUserSearchPath } from '../connection/session-settings.ts'
import { type LoadJob, withLoadSession } from './load-job.ts'

/** Analyzing a partitioned table includes its partitions. Autovacuum never analyzes the parent itself. */
const TABLES_SQL = `select oid::regclass::text from pg_class where oid >= ${FIRST_USER_OID} and relkind in ('r', 'p', 'm') and not relispartition
  and relpersistence <> 't' and relispopulated and pg_has_role(relowner, 'usage') and oid <> all($1::regclass[]) order by relpages desc`

/** In a scratch instance, a sample of 3,000 rows per table is enough, and takes a tenth of the time of the default. */
const withAnalyzeSession = (load: LoadJob, use: (client: Client) => Promise<unknown>) =>
  withLoadSession(load, async (client) => {
    await client.query(`set synchronous_commit = off; ${load.isIsolated ? 'set default_statistics_target = 10' : ''}`)
    await use(client)
  })

/** The function of an index may need the database's search path, which is not safe to use as a superuser. */
const formatAnalyze = ({ login }: LoadJob, table: string): string =>
  login ? withUserSearchPath(`analyze ${table}`) : `analyze ${table}`

/**
 * Runs ANALYZE on the table with this SQL name, and adds it to `load.analyzedTables`. Skips a parent or a partition,
 * because a parent's statistics need the rows of all its children. Throws the server's error.
 */
export const analyzeTable = (load: LoadJob, table: string): Promise<void> =>
  withAnalyzeSession(load, async (client) => {
    const sql = 'select relhassubclass or relispartition from pg_class where oid = $1::regclass'
    if (await queryValue<boolean>(client, sql, table)) return
    await client.query(formatAnalyze(load, table))
    load.analyzedTables?.push(table)
  })

/**
 * Runs ANALYZE on all tables of the role that has loaded them, in `load.jobs` sessions. Returns a warning if it fails
 * for any table. Skips `load.analyzedTables`.
 */
export async function analyzeTables(load: LoadJob): Promise<string[]> {
  load.onProgress({ phase: 'analyze' })
  const queue = await withLoadSession(load, (client) => queryColumn(client, TABLES_SQL, load.analyzedTables ?? []))
  const failures = new Map<string, string>()
  const analyzeQueue = () =>
    withAnalyzeSession(load, async (client) => {
      for (let table = queue.shift(); table !== undefined; table = queue.shift()) {
        await client.query(formatAnalyze(load, table)).catch((error: unknown) => {
          if (!(error instanceof pg.DatabaseError)) throw error
          failures.set(table, error.message)
        })
      }
    })
  const sessions = Array.from({ length: Math.min(load.jobs, queue.length) }, () => analyzeQueue)
  await runAllOrStop(sessions, async () => {
    queue.length = 0
  })
  const [error] = failures.values()
  const tables = formatShortList([...failures.keys()])
  return error === undefined
    ? []
    : [
        `queries on ${tables} may be slow, because ANALYZE failed and left no statistics: ${error}. To try again: analyze NAME`,
      ]
}
