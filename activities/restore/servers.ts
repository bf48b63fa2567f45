/** Activities for a restore to a named PostgreSQL server, and for a drill that uses one. */
import { getConfigEntry } from '../../src/config/lookup.ts'
import { resolveSecret } from '../../src/schema/secrets.ts'
import type { CheckOutcome } from '../../src/contract/drills.ts'
import type { ServerDestination } from '../../src/contract/instances.ts'
import { errors } from '../../src/core/errors.ts'
import { dropDatabase } from '../../src/drivers/postgres-logical/database-swap.ts'
import { parseConnection, withDatabase } from '../../src/postgres/conninfo.ts'
import { isSameServer } from '../../src/postgres/login-rights.ts'
import { runUserChecks } from '../../src/postgres/verification-checks.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'
import { isDump } from '../../src/config/schema.ts'

interface ServerRequest {
  source: string
  server: string
}

/** The database that a restore to a server writes. */
export interface InspectedDestination {
  destination: ServerDestination
  /** The server's mapping of roles. Empty if the destination is the source's own database. */
  roles: Record<string, string>
  /** Set if the database does not exist, so that no person has to confirm. */
  missingFingerprint?: string
}

/** Matches the names of the databases that drills create. */
const DRILL_DATABASE = /^holdfast_drill_[0-9a-f]{12}_\d+$/

/** Creates the activities that use the entries of `servers`. */
export function createServerActivities(services: Services) {
  const { config } = services
  const connectTo = (server: string) => resolveSecret(getConfigEntry('server', config.servers, server).connection)
  return {
    /**
     * Finds out whether the database `into` exists on a server, and whether it is the source's own. Changes nothing.
     *
     * @throws INPUT_INVALID if the name is unusable, or the database belongs to another source.
     */
    inspectDestination: withContext(async (input: ServerRequest & { into: string }, context): Promise<InspectedDestination> => {
      const { source, server, into: database } = input
      if (Buffer.byteLength(database) > 63 || /^template[01]$|[\0\n\r]/.test(database))
        throw errors.inputInvalid(`Cannot restore into ${database}: it is not a usable name for a database`, {
          object: 'into',
          next: 'choose a name of at most 63 bytes, other than template0 and template1',
        })
      const owners = await findSourcesOfDatabase(services, await connectTo(server), database)
      const isSource = owners.includes(source)
      if (!isSource && owners.length > 0)
        throw errors.inputInvalid(
          `Cannot restore ${source} into ${database} on ${server}: it is the live database of ${owners.join(', ')}`,
          {
            object: 'into',
            next: 'choose another name with --into',
          },
        )
      const { roles, sqlFiles } = getConfigEntry('server', config.servers, server)
      const destination = { name: server, database, isSource, script: isSource ? undefined : sqlFiles[source] }
      const { inPlace } = await services.driver(source, context.host, { server })
      const target = await inPlace?.identify(context, { server: destination })
      return { destination, roles: isSource ? {} : roles, missingFingerprint: target?.isMissing ? target.fingerprint : undefined }
    }),

    /** Runs the source's SQL checks in the copy of a drill. */
    checkDrillCopy: withContext(async ({ source, server, database }: ServerRequest & { database: string }, { signal }) => {
      const queries = getSourceConfig(config, source).verify.checks.flatMap((check, index) =>
        'sql' in check && check.sql ? { name: check.name ?? `check ${index + 1}`, sql: check.sql } : [],
      )
      const results = await runUserChecks(withDatabase(await connectTo(server), database), queries, signal, { isLive: true })
      return results.map(({ actual, ...check }): CheckOutcome => ({ ...check, found: actual }))
    }),

    /** Drops the copy of a drill, if it exists. Refuses any other database. */
    dropDrillCopy: withContext(async ({ server, database }: { server: string; database: string }) => {
      if (!DRILL_DATABASE.test(database)) throw errors.inputInvalid(`${database} is not the database of a drill`, { object: database })
      await dropDatabase(await connectTo(server), database)
    }),
  }
}

/** Returns the sources whose database is `database` on the server of `connection`. Contacts only the sources with that database name. */
async function findSourcesOfDatabase(services: Services, connection: string, database: string): Promise<string[]> {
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
