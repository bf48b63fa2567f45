/**
 * Lets PostgreSQL decide whether a restored definition differs from the backup's.
 *
 * The server stores a parsed definition, and does not always print the text that it was given. For example,
 * `a BETWEEN 1 AND 5 AND b > 0` loses parentheses in a restore, and each major version prints some objects in its own
 * way. So the differing definitions of the backup are created once more, in an empty database on the same server, and
 * the two printed texts are compared.
 */
import { hash } from 'node:crypto'
import { mkdtemp, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { queryColumn } from '../connection/client.ts'
import { withDatabase } from '../connection/conninfo.ts'
import { collectReachable } from '../restore/dependencies.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { appendIdentifierSuffix } from '../sql/quote.ts'
import { readDatabaseInfo } from '../dump/database-info.ts'
import { dropDatabase } from '../restore/database-swap.ts'
import { measureDump } from '../dump/dump-stats.ts'
import { archiveCommand } from '../dump/pg-dump.ts'
import { type LoadJob, withLoadSession } from '../load/load-job.ts'
import { isLoss } from '../load/load-problems.ts'
import { loadDefinitions } from '../load/roles-and-database.ts'
import { type DefinitionDifference, hasSameText, listDefinitions } from './list-definitions.ts'

/** The definitions of a backup. */
interface BackupDefinitions {
  /** The header and table of contents of its archive, as stored. */
  contents: Buffer
  /** The entries that the restored database should have. */
  entries: readonly TocEntry[]
}

/**
 * Returns the differences that remain if the backup's definitions are printed by the server of `load`.
 *
 * @param load - The load of the restored database. The second load has the same login, and so the same rights.
 */
export async function removePrintingDifferences(
  load: LoadJob,
  backup: BackupDefinitions,
  differences: readonly DefinitionDifference[],
) {
  // It is usually enough to create the differing objects and their dependencies.
  const byId = new Map(backup.entries.map((entry) => [entry.id, entry]))
  const differing = differences.flatMap(({ type, definition }) => (type === 'text' ? definition.entry : []))
  let remaining = differences
  if (differing.length > 0) {
    const needed = collectReachable(differing, ({ needs }) => needs.flatMap((id) => byId.get(id) ?? []))
    const { printed } = await reprint(load, backup.contents, [...needed])
    remaining = remaining.filter(({ type, key, actual }) => type !== 'text' || !hasSameText(printed.get(key), actual))
  }
  if (remaining.every(({ type }) => type === 'owner')) return remaining

  // Other objects can change a generated name, or whether a default is printed as an object of its own.
  const { printed, isComplete } = await reprint(load, backup.contents, backup.entries)
  return remaining.filter(({ type, key, actual }) => {
    if (type === 'missing') return printed.has(key) || !isComplete
    return type === 'owner' || !hasSameText(printed.get(key), actual)
  })
}

/** Returns the name of the temporary database in which the definitions of `database` are printed. */
const formatReprintName = (database: string): string => appendIdentifierSuffix(database, `_${hashName(database)}_check`)

/** Tells apart long names that differ only at their end. */
const hashName = (name: string): string => hash('sha256', name).slice(0, 8)

/** Creates the entries in a new database, and returns the definitions that pg_dump prints for it. */
async function reprint(restored: LoadJob, contents: Buffer, entries: readonly TocEntry[]) {
  const ids = new Set(entries.map(({ id }) => id))
  const load: LoadJob = {
    ...restored,
    database: formatReprintName(restored.database),
    dir: await mkdtemp(join(restored.dir, 'reprint-')),
    // A load fills the lists of its login.
    login: restored.login && { ...restored.login, views: [] },
    onPrepared: undefined,
    shouldSkip: ({ id, kind }) => !ids.has(id) || /^(?:TABLE DATA|SEQUENCE SET|DATABASE)/.test(kind),
  }
  const connection = withDatabase(load.connection, load.database)
  try {
    await dropReprintDatabase(restored)
    const problems = await loadDefinitions(load, contents)
    const { config, binDir } = load
    const dump = await archiveCommand({
      config,
      binDir,
      connection,
      info: await readDatabaseInfo(connection),
      applicationName: 'holdfast verify',
    })
    const stats = await measureDump({ ...dump, args: [...dump.args, '--schema-only'] }, load.signal)
    return { printed: listDefinitions(stats.entries), isComplete: !problems.some(isLoss) }
  } finally {
    await dropReprintDatabase(restored)
    await rm(load.dir, { recursive: true, force: true })
  }
}

/** A database with subscriptions cannot be dropped. Their slots belong to the source, and are left alone. */
const DROP_SUBSCRIPTIONS_SQL = `select format(template, subname) from pg_subscription join pg_database d on d.oid = subdbid,
    unnest('{alter subscription %I set (slot_name = none), drop subscription %I}'::text[]) with ordinality steps (template, step)
  where datname = $1 order by step`

/** Drops the temporary database of a load, if it exists. */
export async function dropReprintDatabase({
  connection,
  database: restored,
}: Pick<LoadJob, 'connection' | 'database'>): Promise<void> {
  const database = formatReprintName(restored)
  const statements = await queryColumn(connection, DROP_SUBSCRIPTIONS_SQL, database)
  if (statements.length > 0)
    await withLoadSession({ connection, database, signal: new AbortController().signal }, async (client) => {
      for (const statement of statements) await client.query(statement)
    })
  await dropDatabase(connection, database)
}
