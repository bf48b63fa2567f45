/** Computes the content statistics of a restored database with the method that the backup used for the source. */
import type { DatabaseContent } from '../../core/records/schemas.ts'
import { queryRows, withClient } from '../connection/client.ts'
import { IS_SAFE_TO_QUERY_SQL } from '../privileges/user-code.ts'
import { addRowDigests } from '../verify/row-digest.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { matchQuoting, quoteWords } from '../sql/sql-text.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import { createJobPool, type JobPool } from '../../util/concurrency/semaphore.ts'
import { getSplitSizes } from '../dump-config.ts'
import type { RecordedSource } from './database-info.ts'
import { measureDump, measureRows, toDatabaseContent } from './dump-stats.ts'
import { copyRowsCommand, type PgDumpOptions, restoredArchiveCommand } from './pg-dump.ts'

interface MeasureOptions extends PgDumpOptions {
  signal: AbortSignal
  jobs: number
  /** True if no other database shares the server's buffer cache. */
  isIsolated?: boolean
  /** The large tables that the load has found equal to the backup already. */
  matchedTables?: readonly string[]
}

/**
 * Dumps a restored database, and returns its statistics as `content`, and its `entries`. One pg_dump uses only one core
 * of the server, so large tables are read by separate sessions, `jobs` at a time. The database must not change
 * meanwhile.
 *
 * @param expected - The statistics of the backup, which have the column order of inheriting tables.
 */
export async function measureRestored(
  given: MeasureOptions,
  { selection, unrestorable = [], providerOnly = [] }: RecordedSource,
  expected: DatabaseContent,
): Promise<{ content: DatabaseContent; entries: readonly TocEntry[] }> {
  const failed = new AbortController()
  const signal = AbortSignal.any([given.signal, failed.signal])
  const options = { ...given, signal }
  const run = createJobPool(options.jobs, signal)

  const { object: minBytes } = getSplitSizes(options.config)
  const sizes = await queryRows<{ name: string; bytes: number }>(options.connection, LARGE_TABLES_SQL, minBytes)
  const large = sizes.filter(({ name }) => expected.tables[name] !== undefined)
  const totalBytes = large.reduce((sum, { bytes }) => sum + bytes, 0)
  const tables: DatabaseContent['tables'] = {}
  const measure = async (name: string, bytes = 0) => {
    const recorded = expected.tables[name]
    const table = { name, columns: recorded?.columns, ranges: countRanges(options, bytes, totalBytes) }
    tables[name] =
      recorded && options.matchedTables?.includes(name) ? recorded : await measureTable(options, table, run)
  }

  const excludeRows = [...(selection.excludeRows ?? []), ...large.map(({ name }) => name)]
  const dump = await restoredArchiveCommand(options, { ...selection, excludeRows })
  const tasks = large.map((table) => () => measure(table.name, table.bytes))
  const [stats] = await runAllOrStop([() => run(() => measureDump(dump, signal)), ...tasks], async () => failed.abort())

  const actual = matchNames(toDatabaseContent(stats, [...unrestorable, ...providerOnly]), expected)
  // A restore puts inherited columns first, which changes the digest.
  for (const [name, { columns }] of Object.entries(actual.tables))
    if (columns !== undefined && columns !== (expected.tables[name]?.columns ?? columns)) await measure(name)
  return { content: { ...actual, tables: { ...actual.tables, ...tables } }, entries: stats.entries }
}

/** Returns the number of ranges in which to read a table, so that none has much more than one job's share of the bytes. */
export function countRanges(
  { jobs, config }: Pick<MeasureOptions, 'jobs' | 'config'>,
  bytes: number,
  totalBytes: number,
): number {
  const share = Math.max(totalBytes / jobs, getSplitSizes(config).object)
  return Math.max(1, Math.ceil(bytes / share - 0.25))
}

/** Returns the pages of the table $1 and the columns that COPY prints, unless a query could run restored code. */
const TABLE_LAYOUT_SQL = `select (pg_relation_size(c.oid) / current_setting('block_size')::int)::float8 as pages, a.columns
  from pg_class c, lateral (select string_agg(quote_ident(attname), ', ' order by attnum) from pg_attribute
    where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = '') a (columns)
  where c.oid = $1::regclass and c.relam = (select oid from pg_am where amname = 'heap') and a.columns ~ '^[ -~]+$' and ${IS_SAFE_TO_QUERY_SQL}`

/**
 * Returns the row count and digest of a table, which is read in up to `ranges` ranges of its pages.
 *
 * @param table - Has the SQL name, and the column order of the backup if that may differ.
 */
export async function measureTable(
  options: MeasureOptions,
  table: { name: string; columns: string | undefined; ranges: number },
  run: JobPool,
) {
  // The backup's version may not have quoted a name that is a keyword on this server.
  const [name = '', columns] = [table.name, table.columns].map((sql) => sql && quoteWords(sql, () => true))
  const copy = (source: string, list?: string, settings?: Record<string, string>) =>
    run(async () => measureRows(await copyRowsCommand(source, list, options, settings), options.signal))
  const readLayout = () =>
    withClient(options.connection, { signal: options.signal }, (client) =>
      queryRows<{ pages: number; columns: string }>(client, TABLE_LAYOUT_SQL, name),
    )
  const [layout] = table.ranges > 1 ? await run(readLayout) : []
  if (!layout) return copy(name, columns)

  // A scan of TID ranges has no buffer ring, and would empty the cache of a shared server. There, each session scans the
  // whole table, which costs far less than printing its rows.
  const settings = {
    enable_tidscan: options.isIsolated ? 'on' : 'off',
    max_parallel_workers_per_gather: '0',
    jit: 'off',
  }
  const getStart = (range: number) => `'(${Math.floor((layout.pages * range) / table.ranges)},0)'`
  const tasks = Array.from({ length: table.ranges }, (_, range) => () => {
    const end = range + 1 < table.ranges ? `and u.ctid < ${getStart(range + 1)}` : ''
    return copy(
      `(select ${columns ?? layout.columns} from only ${name} u where u.ctid >= ${getStart(range)} ${end})`,
      undefined,
      settings,
    )
  })
  const parts = await runAllOrStop(tasks, async () => {})
  return parts.reduce((sum, part) => ({ rows: sum.rows + part.rows, digest: addRowDigests(sum.digest, part.digest) }))
}

/**
 * Returns `actual` with the names of tables and sequences quoted as in `expected`, which another version may have
 * recorded.
 */
export const matchNames = (actual: DatabaseContent, expected: DatabaseContent): DatabaseContent => ({
  ...actual,
  tables: matchQuoting(actual.tables, expected.tables),
  sequences: matchQuoting(actual.sequences, expected.sequences),
})

/**
 * Lists the tables of at least $1 bytes, largest first. Omits the tables of extensions, of which pg_dump may select
 * only some rows, and names outside of ASCII, which would need a conversion to the server's encoding.
 */
const LARGE_TABLES_SQL = `select c.oid::regclass::text as name, pg_table_size(c.oid)::float8 as bytes from pg_class c
  where c.relkind = 'r' and c.oid >= ${FIRST_USER_OID} and pg_table_size(c.oid) >= $1 and c.oid::regclass::text ~ '^[ -~]+$'
    and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
  order by pg_table_size(c.oid) desc`
