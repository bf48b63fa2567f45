/** Checks that the pg_dump processes of a backup have locked the tables of their snapshot, and that they do not block each other. */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError, messageOf } from '../../../core/errors.ts'
import { type Client, describeConnection, queryColumn, queryRows } from '../../../postgres/client.ts'
import { asPolling } from '../../../process/watchdog.ts'
import { listLockedTables, type RunningDump } from './pg-dump.ts'

/**
 * Signals that a table changed between the snapshot and pg_dump's lock, so a new snapshot is needed. TRUNCATE and table rewrites are not
 * MVCC-safe: an older snapshot sees the table as empty.
 */
class TableRewrittenError extends Error {
  readonly tables: string[]

  constructor(tables: string[]) {
    super(`${tables.join(', ')}: rewritten, renamed or dropped after the snapshot`)
    this.tables = tables
  }
}

/**
 * Waits until the dumps have their locks, then throws `TableRewrittenError` if a table's file or name has changed since the snapshot.
 * pg_dump locks and reads tables by name, so after a rotation (`rename to log_old`, `create table log`) it would read the new, empty table.
 *
 * @param reader - A session that reads from the snapshot.
 * @param monitor - A session outside the snapshot, or a connection string.
 */
export async function requireSnapshotTables(
  reader: Client,
  monitor: Client | string,
  applicationName: string,
  dumps: readonly RunningDump[],
): Promise<void> {
  const locked = dumps.flatMap((dump) => dump.locked())
  await requireNoLockQueue(monitor, applicationName, locked)
  const atSnapshot = await queryRows<{ oid: string; file: string | null; name: string | null }>(
    reader,
    `select o.oid::text as oid, nullif(c.relfilenode, 0)::text as file, ${TABLE_NAME_SQL} as name from unnest($1::oid[]) o (oid) ${CATALOG_JOINS}`,
    [...new Set((await Promise.all(locked)).flat())],
  )
  const changed = await queryColumn(
    monitor,
    `select coalesce(o.name, ${TABLE_NAME_SQL}) from unnest($1::oid[], $2::oid[], $3::text[]) o (oid, file, name) ${CATALOG_JOINS}
     where pg_catalog.pg_relation_filenode(o.oid) is distinct from o.file or ${TABLE_NAME_SQL} is distinct from o.name order by 1`,
    ...(['oid', 'file', 'name'] as const).map((field) => atSnapshot.map((table) => table[field])),
  )
  if (changed.length > 0) throw new TableRewrittenError(changed)
}

const TABLE_NAME_SQL = `case when c.oid is not null then pg_catalog.format('%I.%I', n.nspname, c.relname) end`
const CATALOG_JOINS = 'left join pg_catalog.pg_class c on c.oid = o.oid left join pg_catalog.pg_namespace n on n.oid = c.relnamespace'

/**
 * Throws `TableRewrittenError` if one pg_dump process of the backup has locked all its tables while another still waits for a lock.
 *
 * Dumps do not block each other, so the second dump may be queued behind a statement such as TRUNCATE, which is waiting for the first
 * dump. If the backup continued, the application's queries on that table would be blocked until the first dump ends.
 */
async function requireNoLockQueue(monitor: Client | string, applicationName: string, locked: readonly Promise<unknown>[]): Promise<void> {
  if (locked.length < 2) return
  const allLocked = Promise.all(locked).then(() => true)
  await Promise.race([allLocked, ...locked])
  while (!(await Promise.race([allLocked, delay(100, false)]))) {
    const waiting = await asPolling(() => listLockedTables(monitor, applicationName, { isGranted: false }))
    if (waiting.length > 0) throw new TableRewrittenError(waiting.map(({ name }) => name))
  }
}

/**
 * Converts an error to a `TableRewrittenError` if a table changed before pg_dump could lock the table. A dropped table or schema counts as
 * such a change. Returns undefined for any other error.
 */
export function asTableRewrite(error: unknown): TableRewrittenError | undefined {
  if (error instanceof TableRewrittenError) return error
  const dropped = /(?:relation|schema) "(.+)" does not exist[\s\S]*LOCK TABLE/.exec(messageOf(error))?.[1]
  return dropped === undefined ? undefined : new TableRewrittenError([dropped])
}

/** Returns the SOURCE_LOCKED error for a backup that cannot start over with another snapshot. */
export function repeatedRewriteError({ tables }: TableRewrittenError, connection: string): HoldfastError {
  const names = tables.slice(0, 5).join(', ')
  return errors.sourceLocked(
    `Cannot back up ${names} of ${describeConnection(connection)}: the table is repeatedly rewritten before pg_dump can lock it, so it would be empty in the backup`,
    { object: names, next: 'back up while no TRUNCATE, VACUUM FULL or ALTER TABLE runs, or add the table to excludeTables of the source' },
  )
}
