/** Resolves the name of a server and of a database to the destination of a restore. */
import type { ServerDestination } from '../contract/instances.ts'
import { errors } from '../core/errors.ts'
import { selectServer } from '../postgres/connection/client.ts'
import { resolveConnection } from '../postgres/connection/configured-connection.ts'
import { parseConnection, withDatabase } from '../postgres/connection/conninfo.ts'
import { isSameServer } from '../postgres/privileges/login-rights.ts'
import { getConfigEntry } from './lookup.ts'
import { type Config, isDump } from './schema.ts'
import type { CheckOutcome } from '../contract/drills.ts'
import type { SourceConfig } from './sections/sources.ts'
import { runUserChecks } from '../postgres/verify/verification-checks.ts'

interface SourceConnections {
  config: Config
  liveConnection(source: string): Promise<string>
}

/**
 * The database that a restore to a server writes, and the server's mapping of roles. The mapping is empty for the
 * source's own database.
 */
export interface ResolvedServer {
  destination: ServerDestination
  roles: Record<string, string>
}

/**
 * Returns the connection string for the primary of a server that receives restores. Without `dbname`, it names the
 * database `postgres`, as `createdb` does. libpq's default, a database named after the user, rarely exists.
 *
 * @throws SOURCE_UNREACHABLE if the connection has several hosts, and none is a primary.
 */
export function selectDestinationServer(connection: string): Promise<string> {
  const named = parseConnection(connection)['dbname'] ? connection : withDatabase(connection, 'postgres')
  return selectServer(named, { role: 'primary' })
}

/**
 * Returns the connection string for the primary of an entry of `servers`. Throws NOT_FOUND, SECRET_MISSING or
 * SOURCE_UNREACHABLE.
 */
export const resolveServerConnection = async (config: Config, server: string): Promise<string> =>
  selectDestinationServer(await resolveConnection(getConfigEntry('server', config.servers, server)))

/**
 * Finds out whether the database `into` on an entry of `servers` is the source's own. Changes nothing.
 *
 * @throws INPUT_INVALID if the name is unusable, or the database belongs to another source.
 */
export async function resolveServerDestination(
  services: SourceConnections,
  { source, server, into: database }: { source: string; server: string; into: string },
): Promise<ResolvedServer> {
  const refuse = (message: string, next: string) => errors.inputInvalid(message, { object: 'into', next })
  if (Buffer.byteLength(database) > 63 || /^template[01]$|[\0\n\r]/.test(database))
    throw refuse(
      `Cannot restore into ${database}: it is not a usable name for a database`,
      'choose a name of at most 63 bytes, other than template0 and template1',
    )

  // A copy must never replace the live database of another source.
  const owners = await findSourcesOfDatabase(services, await resolveServerConnection(services.config, server), database)
  const isSource = owners.includes(source)
  if (!isSource && owners.length > 0)
    throw refuse(
      `Cannot restore ${source} into ${database} on ${server}: it is the live database of ${owners.join(', ')}`,
      'choose another name with --into',
    )

  // The server's roles and SQL files are meant for copies. A script that masks data would destroy the live data.
  const destination = { name: server, database, isSource }
  if (isSource) return { destination, roles: {} }
  const { roles, sqlFiles } = getConfigEntry('server', services.config.servers, server)
  // A misspelled name would leave the copy unmasked. With a server source, the validation of the file cannot notice
  // that.
  if (services.config.serverSources)
    for (const name of Object.keys(sqlFiles))
      getConfigEntry('source', services.config.sources, name, `correct servers.${server}.sqlFiles`)
  return { destination: { ...destination, script: sqlFiles[source] }, roles }
}

/**
 * Returns the sources whose database is `database` on the server of `connection`. Contacts only the sources with that
 * database name.
 */
async function findSourcesOfDatabase(
  services: SourceConnections,
  connection: string,
  database: string,
): Promise<string[]> {
  const dumped = Object.entries(services.config.sources).filter(([, source]) => isDump(source))
  const found = await Promise.all(
    dumped.map(async ([source]) => {
      // A worker may lack the secret of a source, and a failover group may have no primary.
      const live = await services.liveConnection(source).catch(() => undefined)
      const { user, dbname = user } = parseConnection(live ?? '')
      return live !== undefined && dbname === database && (await isSameServer(connection, live)) ? [source] : []
    }),
  )
  return found.flat()
}

/** Runs the SQL checks of a source in a database on a live server. */
export async function runSourceChecks(
  { verify }: SourceConfig,
  connection: string,
  signal: AbortSignal,
): Promise<CheckOutcome[]> {
  const queries = verify.checks.flatMap((check, index) =>
    'sql' in check && check.sql ? { name: check.name ?? `check ${index + 1}`, sql: check.sql } : [],
  )
  const results = await runUserChecks(connection, queries, signal, { isLive: true })
  return results.map(({ actual, ...check }) => ({ ...check, found: actual }))
}
