/**
 * Removes and checks visibility maps. Index-only scans and VACUUM trust these maps, so a stale map returns deleted
 * rows. Neither a sequential scan nor pg_amcheck notices it.
 *
 * @see https://www.postgresql.org/docs/current/pgvisibility.html
 */
import { glob, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { DriverContext } from '../../core/progress.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows, queryValue, withClient } from '../../postgres/connection/client.ts'
import { NO_EVENT_TRIGGERS } from '../../postgres/connection/session-settings.ts'
import { runCheck } from '../../driver-kit/checks.ts'

/**
 * Deletes all visibility maps of a stopped cluster that has no tablespaces. VACUUM builds them again.
 *
 * Some releases of PostgreSQL do not log which page of a map a write changes, so their incremental backups keep the old
 * page. The release that wrote the WAL of a backup chain is unknown, so no map of a combined backup can be trusted.
 */
export async function removeVisibilityMaps(dataDir: string): Promise<void> {
  for await (const file of glob('{global,base/*}/*_vm{,.*}', { cwd: dataDir })) await rm(join(dataDir, file))
}

/** The note for the operator after `removeVisibilityMaps`. */
export const MAPS_REMOVED_NOTE =
  'an incremental backup is restored without visibility maps, so index-only scans are slower until you run: vacuumdb --all --analyze'

const MAX_TABLES_NAMED = 10

/** Compares the visibility maps with their tables, in every database of a promoted instance. Needs a superuser. */
export function checkVisibilityMaps(connection: string, context: DriverContext): Promise<VerificationCheck> {
  const { signal, onProgress } = context
  return runCheck(context, 'visibility-maps', 'visibility maps', 'no stale map', async () => {
    const stale: string[] = []
    const databases = await queryColumn(
      connection,
      'select datname from pg_database where datallowconn and datconnlimit <> -2 order by 1',
    )
    for (const database of databases) {
      onProgress({ phase: `visibility maps of ${database}` })
      const tables = await withClient(connection, { database, signal }, listTablesWithStaleMap)
      stale.push(...tables.map((table) => `${table} in ${database}`))
    }
    const tables = `${stale.slice(0, MAX_TABLES_NAMED).join(', ')}${stale.length > MAX_TABLES_NAMED ? ' and more' : ''}`
    return stale.length === 0
      ? 'no stale map'
      : `stale maps of ${tables}; check the source with pg_check_visible and pg_check_frozen`
  })
}

async function listTablesWithStaleMap(client: Client): Promise<string[]> {
  // The transaction is never committed, so the extension does not remain in the instance.
  await client.query(
    `begin read write; ${NO_EVENT_TRIGGERS}; create extension if not exists pg_visibility schema pg_catalog`,
  )
  const schema = await queryValue(
    client,
    `select extnamespace::regnamespace::text from pg_extension where extname = 'pg_visibility'`,
  )
  const tables = await queryRows<{ oid: number; name: string }>(
    client,
    `select oid, oid::regclass::text as name from pg_class where relkind in ('r', 'm', 't') and relpersistence = 'p'
       and pg_relation_size(oid, 'vm') > 0 order by 2`,
  )
  // If only the page has lost its flag, as after an INSERT, the map is wrong from the next DELETE on.
  const isStale = `select exists (select from ${schema}.pg_check_visible($1::regclass)) or exists (select from ${schema}.pg_check_frozen($1::regclass))
    or exists (select from ${schema}.pg_visibility($1::regclass) where all_visible and not pd_all_visible)`
  const stale: string[] = []
  for (const { oid, name } of tables) if (await queryValue<boolean>(client, isStale, oid)) stale.push(name)
  return stale
}
