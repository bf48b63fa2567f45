import { setTimeout as delay } from 'node:timers/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { asPolling } from '../../process/watchdog.ts'

/**
 * Signals that a table changed between the snapshot and pg_dump's lock, so a new snapshot is needed. TRUNCATE and table rewrites are not
 * MVCC-safe: an older snapshot sees the table as empty.
 */
export class TableRewrittenError extends Error {
  readonly tables: string[]

  constructor(tables: string[]) {
    super(`${tables.join(', ')}: rewritten, renamed or dropped after the snapshot`)
    this.tables = tables
  }
}

/**
 * Throws `TableRewrittenError` if a table's file or name has changed since the snapshot. pg_dump locks and reads tables by name, so after a
 * rotation (`rename to log_old`, `create table log`) it would read the new, empty table.
 *
 * @param reader - A session that reads from the snapshot.
 */
export async function requireTablesUnchanged(reader: Client, connection: string, oids: readonly number[]): Promise<void> {
  const { rows: atSnapshot } = await reader.query<{ oid: string; file: string | null; name: string | null }>(
    `select o.oid::text as oid, nullif(c.relfilenode, 0)::text as file, ${TABLE_NAME_SQL} as name from unnest($1::oid[]) o (oid) ${CATALOG_JOINS}`,
    [oids],
  )
  const { rows: changed } = await withClient(connection, {}, (now) =>
    now.query<{ name: string }>(
      `select coalesce(o.name, ${TABLE_NAME_SQL}) as name from unnest($1::oid[], $2::oid[], $3::text[]) o (oid, file, name) ${CATALOG_JOINS}
       where pg_catalog.pg_relation_filenode(o.oid) is distinct from o.file or ${TABLE_NAME_SQL} is distinct from o.name order by 1`,
      [atSnapshot.map(({ oid }) => oid), atSnapshot.map(({ file }) => file), atSnapshot.map(({ name }) => name)],
    ),
  )
  if (changed.length > 0) throw new TableRewrittenError(changed.map(({ name }) => name))
}

const TABLE_NAME_SQL = `case when c.oid is not null then pg_catalog.format('%I.%I', n.nspname, c.relname) end`
const CATALOG_JOINS = 'left join pg_catalog.pg_class c on c.oid = o.oid left join pg_catalog.pg_namespace n on n.oid = c.relnamespace'

/**
 * Throws `TableRewrittenError` if one pg_dump waits for a table after another has all its locks. The waiting dump is then queued behind a
 * statement such as TRUNCATE, which waits for the other dump and blocks the application.
 */
export async function requireNoLockQueue(client: Client, applicationName: string, locked: readonly Promise<void>[]): Promise<void> {
  if (locked.length < 2) return
  let all = false
  void Promise.allSettled(locked).then(() => {
    all = true
  })
  await Promise.race(locked)
  while (!all) {
    // `pg_stat_activity` is cached for the rest of a transaction unless the cache is cleared.
    await asPolling(() => client.query('select pg_catalog.pg_stat_clear_snapshot()'))
    const { rows } = await asPolling(() =>
      client.query<{ name: string }>(
        `select distinct l.relation::pg_catalog.regclass::text as name from pg_catalog.pg_locks l join pg_catalog.pg_stat_activity a on a.pid = l.pid
       where a.application_name = $1 and l.locktype = 'relation' and not l.granted`,
        [applicationName],
      ),
    )
    if (rows.length > 0) throw new TableRewrittenError(rows.map(({ name }) => name))
    await delay(100)
  }
}

/**
 * Returns the error as a `TableRewrittenError`, or undefined if it is unrelated. A table or schema that was dropped before pg_dump could
 * lock it also counts.
 */
export function asTableRewrite(error: unknown): TableRewrittenError | undefined {
  if (error instanceof TableRewrittenError) return error
  const dropped = /(?:relation|schema) "(.+)" does not exist[\s\S]*LOCK TABLE/.exec(messageOf(error))?.[1]
  return dropped === undefined ? undefined : new TableRewrittenError([dropped])
}

export function repeatedRewriteError({ tables }: TableRewrittenError, server: string): HoldfastError {
  const names = tables.slice(0, 5).join(', ')
  return new HoldfastError(
    'SOURCE_LOCKED',
    `Cannot back up ${names} of ${server}: something rewrites it again and again before pg_dump can lock it, so it would be empty in the backup`,
    { object: names, next: 'back up while no TRUNCATE, VACUUM FULL or ALTER TABLE runs, or add the table to excludeTables of the source' },
  )
}
