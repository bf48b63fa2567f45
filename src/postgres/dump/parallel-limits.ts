/** Decides how many sessions a backup may use to read tables at the same time. */
import { type Client, queryValue } from '../connection/client.ts'

/** A smaller table does not repay the start of a process, which reads the catalogs again. */
export const MIN_PARALLEL_BYTES = 32 * 1024 ** 2
/**
 * A backup starts one additional process per this many free connection slots, so that it never takes the application's
 * last slots.
 */
const FREE_SLOTS_PER_PROCESS = 8

/** Query for the number of sessions that the limits of the server, the role and the database still allow. */
const FREE_SLOTS_SQL = `select least(
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
      - coalesce(current_setting('reserved_connections', true)::int, 0) - (select count(datid) from pg_stat_activity),
    case when not ($1 and rolsuper) then nullif(rolconnlimit, -1) end - (select count(*) from pg_stat_activity where usesysid = r.oid),
    case when not $1 then nullif(datconnlimit, -1) end - (select count(*) from pg_stat_activity where datid = d.oid))::int
  from pg_roles r, pg_database d where rolname = session_user and datname = current_database()`

/**
 * Returns the number of further sessions that the client's role can open in its database. With `isForLoad`, they are for
 * a new database, in which a superuser uses a temporary login.
 */
export const countFreeSlots = (client: Client, { isForLoad = false } = {}): Promise<number> =>
  queryValue<number>(client, FREE_SLOTS_SQL, isForLoad)

/** Returns the number of sessions that may read tables, from 1 to `jobs`. */
export async function countAllowedReaders(client: Client, jobs: number): Promise<number> {
  const additional = Math.floor((await countFreeSlots(client)) / FREE_SLOTS_PER_PROCESS)
  return Math.min(jobs, 1 + Math.max(0, additional))
}
