import { createOmissions, excludedBy, type OmissionCollector } from '../../core/omissions.ts'
import type { Omission } from '../../core/records.ts'
import { type Client, withClient } from './connect.ts'
import { type TableSelection, selectionCondition } from './relations.ts'

async function listTableNames(client: Client, condition: string, values: string[] = []): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>(
    `select format('%I.%I', n.nspname, c.relname) as name
     from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
     where n.nspname !~ '^pg_' and n.nspname <> 'information_schema' and ${condition} order by 1`,
    values,
  )
  return rows.map(({ name }) => name)
}

const UNLOGGED = `c.relkind = 'r' and c.relpersistence = 'u'`

/**
 * Records the tables whose rows pg_dump skips: tables outside the selection, foreign tables and, on a standby, unlogged tables. Reads only
 * catalogs and locks no tables.
 */
export async function recordUndumpedTables(
  omissions: OmissionCollector,
  client: Client,
  selection: TableSelection,
  isReplica: boolean,
): Promise<void> {
  const values: string[] = []
  const isSelected = `(${selectionCondition(selection, values)}) is true`
  const settings = (['schemas', 'tables', 'excludeTables'] as const).filter((setting) => selection[setting]?.length)
  if (settings.length > 0)
    omissions.add(excludedBy(settings.join(' or ')), await listTableNames(client, `c.relkind in ('r', 'm') and not ${isSelected}`, values))
  omissions.add(
    { cause: 'unsupported', reason: 'rows of foreign tables are stored outside the database' },
    await listTableNames(client, `c.relkind = 'f' and ${isSelected}`, values),
  )
  if (isReplica)
    omissions.add(
      {
        cause: 'unavailable',
        reason: 'a replica has no rows of unlogged tables',
        next: 'Back up the primary, or add these tables to excludeTables',
      },
      await listTableNames(client, `${UNLOGGED} and ${isSelected}`, values),
    )
}

/**
 * Returns the omissions of a physical backup: the unlogged tables of every database, which are empty after a restore.
 *
 * @see https://www.postgresql.org/docs/current/sql-createtable.html#SQL-CREATETABLE-UNLOGGED
 */
export async function listPhysicalOmissions(connection: string, signal: AbortSignal): Promise<Omission[]> {
  const omissions = createOmissions()
  const reason = 'a physical backup has no rows of unlogged tables'
  const next = 'To back them up, add a postgres-logical source'
  const { rows } = await withClient(connection, { signal }, (client) =>
    client.query<{ database: string }>('select datname as database from pg_database where datallowconn and not datistemplate order by 1'),
  )
  for (const { database } of rows) {
    // A backup role may lack access to a database. That must not fail a backup that is otherwise complete.
    const names = await withClient(connection, { database, signal }, (client) => listTableNames(client, UNLOGGED)).then(
      (tables) => tables.map((table) => `${database}.${table}`),
      () => [`any in ${database} (cannot connect to list them)`],
    )
    omissions.add({ cause: 'unsupported', reason, next }, names)
  }
  return omissions.list()
}
