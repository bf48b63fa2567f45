/**
 * Checks that the pg_dump processes of a backup have locked the tables of their snapshot, and that they do not block
 * each other.
 */
import { errors, type HoldfastError, messageOf } from '../../../core/errors.ts'
import {
  type Client,
  describeConnection,
  queryColumn,
  queryRows,
  withClient,
} from '../../../postgres/connection/client.ts'
import {
  CATALOGS,
  collectReachable,
  FIRST_USER_OID,
  isInCatalog,
  type ObjectKey,
  readDependencyGraph,
  toObjectKey,
} from '../../../postgres/restore/dependencies.ts'
import { CATALOG_SETTINGS } from '../../../postgres/connection/session-settings.ts'
import { watchWhile } from '../../../util/concurrency/wait.ts'
import { asPolling } from '../../../util/concurrency/watchdog.ts'
import { readColumns } from '../../../postgres/dump/columns.ts'

/**
 * Signals that a definition changed between the snapshot and pg_dump's lock, so a new snapshot is needed. TRUNCATE and
 * table rewrites also count, because an older snapshot sees the table as empty. So does a statement that still waits
 * for the backup's locks.
 */
export class SchemaChangedError extends Error {
  readonly objects: string[]

  constructor(objects: string[]) {
    super(`${objects.join(', ')}: changed, rewritten or dropped after the snapshot`)
    this.objects = objects
  }
}

/**
 * Takes the same lock as pg_dump on each table, without waiting.
 *
 * @param tables - Qualified and quoted names.
 * @throws SchemaChangedError if another session has or awaits a conflicting lock, or if a table is gone.
 */
export async function lockWithoutWaiting(
  client: { query(text: string): Promise<unknown> },
  tables: readonly string[],
): Promise<void> {
  if (tables.length === 0) return
  await client
    .query(`lock table ${tables.map((name) => `only ${name}`).join(', ')} in access share mode nowait`)
    .catch((error) => {
      // The codes are lock_not_available, undefined_table and invalid_schema_name.
      throw ['55P03', '42P01', '3F000'].includes(error.code) ? new SchemaChangedError([...tables]) : error
    })
}

/**
 * Lists schemas, functions, types, tables and sequences. Functions such as `pg_get_expr` would lock tables, and ignore
 * the snapshot.
 */
const OBJECTS_SQL = `select catalog || '/' || o.oid as key, name,
    array(select hashtextextended(part collate "C", 0)::text from unnest(name || parts) part) as parts
  from (
    select tableoid, oid, oid, null::name, '{}'::text[] from pg_namespace
    union all select tableoid, oid, pronamespace, proname, '{}' from pg_proc where oid >= ${FIRST_USER_OID}
    union all select tableoid, oid, typnamespace, typname, array(select concat(oid, ' ', enumlabel) from pg_enum where enumtypid = t.oid)
      from pg_type t where oid >= ${FIRST_USER_OID} and typtype in ('d', 'e', 'r')
    union all select case relkind when 'c' then 'pg_type'::regclass::oid else tableoid end, case relkind when 'c' then reltype else oid end,
      relnamespace, relname, array(
        select row(case relkind when 'r' then relfilenode end, relpartbound, array(select inhparent from pg_inherits where inhrelid = c.oid order by inhseqno),
          array(select row(attnum, attname, atttypid, atttypmod, attcollation, attnotnull, attgenerated, attidentity)
            from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped order by attnum))::text
        union all select oid::text from pg_attrdef where adrelid = c.oid
        union all select oid || conname::text from pg_constraint where conrelid = c.oid and conparentid = 0
        union all select oid || tgname::text from pg_trigger where tgrelid = c.oid and not tgisinternal
        union all select indexrelid || (select relname::text from pg_class where oid = indexrelid) from pg_index where indrelid = c.oid and indisvalid)
      from pg_class c where oid >= ${FIRST_USER_OID} and relkind in ('r', 'p', 'c', 'S')
  ) o (catalog, oid, namespace, local, parts) join pg_namespace n on n.oid = namespace,
    concat_ws('.', quote_ident(nspname), quote_ident(local)) name where nspname !~ '^pg_'`

async function listCatalogObjects(client: Client) {
  await client.query(CATALOG_SETTINGS)
  // `parts` has a hash of each part of the definition. A new part, such as an index, does not affect a dump of the
  // older snapshot.
  return queryRows<{ key: ObjectKey; name: string; parts: string[] }>(client, OBJECTS_SQL)
}

/** Reads the objects of the reader's snapshot and their dependencies. Locks no user table. */
export const readSchemaSnapshot = async (reader: Client) => ({
  objects: await listCatalogObjects(reader),
  graph: await readDependencyGraph(reader),
})
export type SchemaSnapshot = Awaited<ReturnType<typeof readSchemaSnapshot>>

const GENERATING_TABLES_SQL = `select format('%I.%I', nspname, relname) from pg_class c join pg_namespace n on n.oid = relnamespace
  where c.oid in (select unnest($1::oid[])) and relkind in ('r', 'p') and exists (select from pg_attribute where attrelid = c.oid and attgenerated <> '')`

/**
 * Reads the columns of the locked tables. Throws `SchemaChangedError` instead of queuing behind a statement that waits
 * for the dumps.
 */
export async function readLockedColumns(reader: Client, tables: readonly number[]) {
  // The server locks a table to print a generation expression.
  await reader.query('savepoint generated')
  await lockWithoutWaiting(reader, await queryColumn(reader, GENERATING_TABLES_SQL, tables))
  const columns = await readColumns(reader, tables)
  await reader.query('rollback to generated')
  return columns
}

/**
 * Throws `SchemaChangedError` if one of the tables, or an object that it needs, has changed since the snapshot. pg_dump
 * reads definitions from the snapshot, but the server resolves names and prints values with the current catalog.
 *
 * @param options.hasDumpEnded - If true, ignores the changes that may have waited for the dump's locks: those to
 *   tables, and dropped objects whose names were not reused.
 */
export async function requireUnchangedSchema(
  monitor: Client | string,
  { objects, graph }: SchemaSnapshot,
  tables: readonly number[],
  { hasDumpEnded = false } = {},
): Promise<void> {
  const current = await (typeof monitor === 'string'
    ? withClient(monitor, {}, listCatalogObjects)
    : listCatalogObjects(monitor))
  const [before, now] = [objects, current].map((list) => new Map(list.map(({ key, parts }) => [key, parts])))
  const names = new Set(current.map(({ name }) => name))
  const keys = tables.map((oid) => toObjectKey(CATALOGS.relation, oid))
  const used = collectReachable(keys, (object) => graph.needs.get(object)?.map(({ key }) => key) ?? [])
  const changed = [...objects, ...current]
    .filter(({ key }) => used.has(key) && !before?.get(key)?.every((part) => now?.get(key)?.includes(part)))
    .filter(({ key, name }) => !hasDumpEnded || (!isInCatalog(key, CATALOGS.relation) && names.has(name)))
  if (changed.length > 0) throw new SchemaChangedError([...new Set(changed.map(({ name }) => name))])
}

/**
 * Lists the relations for which a session of the backup attempt `$1` waits, while another of its sessions has locked a
 * user's relation.
 */
const LOCK_QUEUE_SQL = `with own as (select l.pid, l.relation, l.granted from pg_locks l join pg_stat_activity a on a.pid = l.pid
    where starts_with(a.application_name || ' ', $1 || ' ') and l.relation >= ${FIRST_USER_OID})
  select distinct w.relation::regclass::text from own w where not w.granted and exists (select from own h where h.granted and h.pid <> w.pid)`
const LOCK_QUEUE_INTERVAL_MS = 50

/**
 * Awaits `work`, and throws `SchemaChangedError` if one session of the backup waits for a lock while another holds
 * locks. The caller must then end the sessions.
 *
 * Readers do not block each other, so the waiting session is probably queued behind a statement such as ALTER TABLE,
 * which waits for the other session. PostgreSQL cannot see this deadlock, and the application's queries on that table
 * are queued too.
 *
 * @param monitor - A session outside a transaction.
 */
export const withoutLockQueue = <T>(monitor: Client, applicationName: string, work: Promise<T>): Promise<T> =>
  watchWhile(work, LOCK_QUEUE_INTERVAL_MS, async () => {
    const awaited = await asPolling(() => queryColumn(monitor, LOCK_QUEUE_SQL, applicationName))
    if (awaited.length > 0) throw new SchemaChangedError(awaited)
  })

/**
 * Converts an error to a `SchemaChangedError` if a table changed before pg_dump could lock the table. A dropped table
 * or schema counts as such a change. Returns undefined for any other error.
 */
export function asSchemaChange(error: unknown): SchemaChangedError | undefined {
  if (error instanceof SchemaChangedError) return error
  const dropped = /(?:relation|schema) "(.+)" does not exist[\s\S]*LOCK TABLE/.exec(messageOf(error))?.[1]
  return dropped === undefined ? undefined : new SchemaChangedError([dropped])
}

/** Returns the SOURCE_LOCKED error for a backup that cannot start over with another snapshot. */
export function schemaChangeError({ objects }: SchemaChangedError, connection: string): HoldfastError {
  const names = objects.slice(0, 5).join(', ')
  return errors.sourceLocked(
    `Cannot back up ${names} of ${describeConnection(connection)}: it was changed or rewritten after the backup's snapshot, so the dump would have wrong or missing rows`,
    {
      object: names,
      next: 'back up while no migration, TRUNCATE or VACUUM FULL runs, or add the table to excludeTables of the source',
    },
  )
}
