/** Lists the databases of a server, and tells which of them need a backup. */
import { hasErrorCode } from '../../core/errors.ts'
import { type Client, parseConnection, queryRows, queryValue, withClient } from '../connection/client.ts'
import { formatAddress } from '../privileges/login-rights.ts'
import { detectProvider } from './providers.ts'

/**
 * Matches the databases that restores and drills create: kept databases, staging databases, warm standbys and the
 * copies of drills.
 */
export const OWN_DATABASE =
  /_pre_restore_\d{8}_\d{6}$|_restore_\d{8}_\d{6}_[a-z0-9_-]+$|^holdfast_drill_[0-9a-f]{12}_\d+$|^holdfast_standby_/

/** The databases of a server at one moment. */
export interface DatabaseListing {
  /** Identifies the running server, whichever address it was reached by. */
  serverId: string
  /** The names of all databases. */
  existing: string[]
  /**
   * The databases that need a backup: no templates, none that refuses connections or belongs to a provider or to
   * Holdfast.
   */
  eligible: string[]
  /** As in `Provider`. */
  suspendsWhenIdle?: true
}

type SessionOpener = <T>(database: string, use: (client: Client) => Promise<T>) => Promise<T>

const DATABASES_SQL = `select datname::text as name, datallowconn and not datistemplate as "isUsable" from pg_database
  where datconnlimit <> -2 order by 1`
const IS_EMPTY_SQL = `select not exists (select from pg_class c join pg_namespace n on n.oid = relnamespace
  where relkind in ('r', 'p', 'm', 'S') and nspname !~ '^pg_' and nspname <> 'information_schema')`
const MAX_LOGINS = 5

const REST_MS = 3_600_000
/**
 * The time (`performance.now()`) at which this process last listed a server that suspends when it is idle, by address.
 */
const wokenAt = new Map<string, number>()

/**
 * Returns true if a periodic check should leave this server alone. Frequent sessions would keep it from suspending,
 * which costs money.
 */
export const isResting = (connection: string): boolean =>
  performance.now() - (wokenAt.get(formatAddress(connection)) ?? -REST_MS) < REST_MS

/**
 * Lists the databases of a server. The database `postgres` is eligible only if the login finds a table or sequence in
 * it.
 *
 * @param connection - Without a database name, the session uses `postgres`.
 * @param options - `fallbacks` are the databases to connect to if the first one is missing or refuses the login.
 *   `openSession` replaces the way to connect, for a server with untrusted data.
 * @throws SOURCE_UNREACHABLE if no login succeeds, or `signal` aborts.
 */
export async function listDatabases(
  connection: string,
  {
    fallbacks,
    signal,
    openSession,
  }: { fallbacks: readonly string[]; signal: AbortSignal; openSession?: SessionOpener },
): Promise<DatabaseListing> {
  const open: SessionOpener =
    openSession ??
    ((database, use) => withClient(connection, { database, signal, applicationName: 'holdfast-discovery' }, use))
  const isRefusal = (error: unknown) => hasErrorCode(error, 'SOURCE_UNREACHABLE', 'SOURCE_UNFIT') && !error.retryable
  const isPostgresEmpty = () =>
    open('postgres', (client) => queryValue<boolean>(client, IS_EMPTY_SQL)).catch(
      (error: unknown) => isRefusal(error) || Promise.reject(error),
    )

  const candidates = new Set([parseConnection(connection)['dbname'] ?? 'postgres', 'postgres', ...fallbacks])
  let firstError: unknown
  for (const database of [...candidates].slice(0, MAX_LOGINS)) {
    try {
      const listing = await open(database, readListing)
      if (listing.suspendsWhenIdle) wokenAt.set(formatAddress(connection), performance.now())
      const isSkipped = listing.eligible.includes('postgres') && (await isPostgresEmpty())
      return isSkipped ? { ...listing, eligible: listing.eligible.filter((name) => name !== 'postgres') } : listing
    } catch (error) {
      firstError ??= error
      if (!isRefusal(error)) break
    }
  }
  throw firstError
}

async function readListing(client: Client): Promise<DatabaseListing> {
  const rows = await queryRows<{ name: string; isUsable: boolean }>(client, DATABASES_SQL)
  const { databases: reserved = [], suspendsWhenIdle } = (await detectProvider(client)) ?? {}
  return {
    suspendsWhenIdle,
    serverId: await queryValue(client, 'select extract(epoch from pg_postmaster_start_time())::text'),
    existing: rows.map(({ name }) => name),
    eligible: rows.flatMap(({ name, isUsable }) =>
      isUsable && !reserved.includes(name) && !OWN_DATABASE.test(name) ? name : [],
    ),
  }
}
