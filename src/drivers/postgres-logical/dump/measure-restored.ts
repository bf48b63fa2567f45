/** Computes the content statistics of a restored database with the method that the backup used for the source. */
import { Readable } from 'node:stream'
import type { DatabaseContent } from '../../../core/records/schemas.ts'
import { queryColumn } from '../../../postgres/connection/client.ts'
import { FIRST_USER_OID } from '../../../postgres/restore/dependencies.ts'
import type { TocEntry } from '../../../postgres/backup/dump-toc.ts'
import { matchQuoting, quoteWords } from '../../../postgres/sql/sql-text.ts'
import { forEachConcurrently } from '../../../util/concurrency/parallel.ts'
import { getSplitSizes } from '../config.ts'
import type { RecordedSource } from '../database-info.ts'
import { measureDump, measureRows, toDatabaseContent } from '../dump-stats.ts'
import { copyRowsCommand, type PgDumpOptions, restoredArchiveCommand } from './pg-dump.ts'

/**
 * Dumps a restored database, and returns its statistics as `content`, and its `entries`. One pg_dump uses only one core
 * of the server, so large tables are read by separate sessions, `config.jobs` at a time. The database must not change
 * meanwhile.
 *
 * @param expected - The statistics of the backup, which have the column order of inheriting tables.
 */
export async function measureRestored(
  options: PgDumpOptions & { signal: AbortSignal },
  { selection, unrestorable = [], providerOnly = [] }: RecordedSource,
  expected: DatabaseContent,
): Promise<{ content: DatabaseContent; entries: readonly TocEntry[] }> {
  const { config, connection, signal } = options
  const { object: minBytes } = getSplitSizes(config)
  const large = (await queryColumn(connection, LARGE_TABLES_SQL, minBytes)).filter(
    (name) => expected.tables[name] !== undefined,
  )
  const excludeRows = [...(selection.excludeRows ?? []), ...large]
  const dumped = measureDump(await restoredArchiveCommand(options, { ...selection, excludeRows }), signal)
  const tables: DatabaseContent['tables'] = {}
  const measureTable = async (name: string) => {
    // The backup's version may not have quoted a name that is a keyword on this server.
    const [table = '', columns] = [name, expected.tables[name]?.columns].map(
      (sql) => sql && quoteWords(sql, () => true),
    )
    tables[name] = await measureRows(await copyRowsCommand(table, columns, options), signal)
  }
  const tasks = [() => dumped, ...large.map((name) => () => measureTable(name))]
  await forEachConcurrently<() => Promise<unknown>>(Readable.from(tasks), config.jobs, (task) => task())
  const stats = await dumped
  const actual = matchNames(toDatabaseContent(stats, [...unrestorable, ...providerOnly]), expected)
  // A restore puts inherited columns first, which changes the digest.
  for (const [name, { columns }] of Object.entries(actual.tables))
    if (columns !== undefined && columns !== (expected.tables[name]?.columns ?? columns)) await measureTable(name)
  return { content: { ...actual, tables: { ...actual.tables, ...tables } }, entries: stats.entries }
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
const LARGE_TABLES_SQL = `select c.oid::regclass::text from pg_class c
  where c.relkind = 'r' and c.oid >= ${FIRST_USER_OID} and pg_table_size(c.oid) >= $1 and c.oid::regclass::text ~ '^[ -~]+$'
    and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
  order by pg_table_size(c.oid) desc`
