/** Checks that the pg_dump processes of a backup have locked the tables of their snapshot, and that they do not block each other. */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError, messageOf } from '../../../core/errors.ts'
import { type Client, describeConnection, queryRows, withClient } from '../../../postgres/client.ts'
import {
  CATALOGS,
  collectReachable,
  FIRST_USER_OID,
  isInCatalog,
  type ObjectKey,
  readDependencyGraph,
  toObjectKey,
} from '../../../postgres/dependencies.ts'
import { CATALOG_SETTINGS } from '../../../postgres/session-settings.ts'
import { asPolling } from '../../../concurrency/watchdog.ts'
import { readColumns } from '../columns.ts'
import type { RunningDump } from './pg-dump.ts'

/**
 * Signals that a definition changed between the snapshot and pg_dump's lock, so a new snapshot is needed. TRUNCATE and table rewrites also
 * count, because an older snapshot sees the table as empty.
 */
class SchemaChangedError extends Error {
  readonly objects: string[]

  constructor(objects: string[]) {
    super(`${objects.join(', ')}: changed, rewritten or dropped after the snapshot`)
    this.objects = objects
  }
}

/** Waits until the dump has its locks, and returns the OIDs of its tables. `monitor` must be outside the snapshot. */
export async function waitForTableLocks(monitor: Client | string, applicationName: string, dump: RunningDump) {
  const locked = dump.locked()
  await requireNoLockQueue(monitor, applicationName, locked)
  return [...new Set((await Promise.all(locked)).flat())]
}

/** Lists schemas, functions, types, tables and sequences. Functions such as `pg_get_expr` would lock tables, and ignore the snapshot. */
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
  // `parts` has a hash of each part of the definition. A new part, such as an index, does not affect a dump of the older snapshot.
  return queryRows<{ key: ObjectKey; name: string; parts: string[] }>(client, OBJECTS_SQL)
}

/** Reads the objects of the reader's snapshot and their dependencies. Locks no user table. */
export const readSchemaSnapshot = async (reader: Client) => ({
  objects: await listCatalogObjects(reader),
  graph: await readDependencyGraph(reader),
})
export type SchemaSnapshot = Awaited<ReturnType<typeof readSchemaSnapshot>>

/** Reads the columns of the locked tables. Throws `SchemaChangedError` if it queues behind a statement that waits for the paused dumps. */
export const readLockedColumns = (reader: Client, tables: readonly number[]) =>
  readColumns(reader, tables, 100).catch((error: unknown) => {
    // 55P03 is lock_not_available.
    throw (error as { code?: string }).code === '55P03' ? new SchemaChangedError(['a table with a generated column']) : error
  })

/**
 * Throws `SchemaChangedError` if one of the tables, or an object that it needs, has changed since the snapshot. pg_dump reads definitions
 * from the snapshot, but the server resolves names and prints values with the current catalog.
 *
 * @param options.hasDumpEnded - If true, ignores the changes that may have waited for the dump's locks: those to tables, and dropped
 *   objects whose names were not reused.
 */
export async function requireUnchangedSchema(
  monitor: Client | string,
  { objects, graph }: SchemaSnapshot,
  tables: readonly number[],
  { hasDumpEnded = false } = {},
): Promise<void> {
  const current = await (typeof monitor === 'string' ? withClient(monitor, {}, listCatalogObjects) : listCatalogObjects(monitor))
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
 * Throws `SchemaChangedError` if one pg_dump process of the backup has locked all its tables while another still waits for a lock.
 *
 * Dumps do not block each other, so the second dump may be queued behind a statement such as TRUNCATE, which is waiting for the first
 * dump. If the backup continued, the application's queries on that table would be blocked until the first dump ends.
 */
async function requireNoLockQueue(monitor: Client | string, applicationName: string, locked: readonly Promise<unknown>[]): Promise<void> {
  if (locked.length < 2) return
  const allLocked = Promise.all(locked).then(() => true)
  await Promise.race([allLocked, ...locked])
  while (!(await Promise.race([allLocked, delay(100, false)]))) {
    const waiting = await asPolling(() => listAwaitedTables(monitor, applicationName))
    if (waiting.length > 0) throw new SchemaChangedError(waiting.map(({ name }) => name))
  }
}

/** Lists the relations for whose locks the named sessions are waiting. */
const listAwaitedTables = (on: Client | string, applicationName: string) =>
  queryRows<{ name: string }>(
    on,
    `select distinct l.relation::pg_catalog.regclass::text as name
     from pg_catalog.pg_locks l join pg_catalog.pg_stat_activity a on a.pid = l.pid
     where a.application_name = $1 and l.locktype = 'relation' and not l.granted`,
    applicationName,
  )

/**
 * Converts an error to a `SchemaChangedError` if a table changed before pg_dump could lock the table. A dropped table or schema counts as
 * such a change. Returns undefined for any other error.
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
    { object: names, next: 'back up while no migration, TRUNCATE or VACUUM FULL runs, or add the table to excludeTables of the source' },
  )
}
