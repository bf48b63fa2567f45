/** Detects that a restored PostgreSQL instance has become more than a copy of a backup, and so must not be deleted automatically. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { queryValue, withClient } from './client.ts'

/** Ignores the catalogs and temporary tables of the restored database, because a copy-back writes to them. */
const ROW_CHANGES_SQL = `select concat_ws(' ',
  (select sum(n_tup_ins + n_tup_upd + n_tup_del) from pg_stat_user_tables where schemaname !~ '^pg_temp'),
  (select sum(tup_inserted + tup_updated + tup_deleted) from pg_stat_database where datname <> current_database()))`

/** Returns an opaque count that changes if a client inserts, updates or deletes rows in any database of the server. */
export const countRowChanges = (connection: string): Promise<string> =>
  withClient(connection, { signal: AbortSignal.timeout(30_000) }, (client) => queryValue(client, ROW_CHANGES_SQL))

/** Returns true if the server in the scratch directory `dir` was last started without Holdfast's isolation settings. */
export async function wasStartedManually(dir: string): Promise<boolean> {
  const options = await readFile(join(dir, 'data', 'postmaster.opts'), 'utf8').catch(() => undefined)
  return options !== undefined && !options.includes('"listen_addresses="')
}
