/** Activities for a restore to a named PostgreSQL server, and for a drill that uses one. */
import {
  type ResolvedServer,
  resolveServerConnection,
  resolveServerDestination,
  runSourceChecks,
} from '../../src/config/server-destination.ts'
import { errors } from '../../src/core/errors.ts'
import { dropDatabase } from '../../src/postgres/restore/database-swap.ts'
import { withDatabase } from '../../src/postgres/connection/conninfo.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'

interface ServerRequest {
  source: string
  server: string
}

/** The database that a restore to a server writes. */
interface InspectedDestination extends ResolvedServer {
  /** Set if the database does not exist, so that no person has to confirm. */
  missingFingerprint?: string
}

/** Matches the names of the databases that drills create. */
const DRILL_DATABASE = /^holdfast_drill_[0-9a-f]{12}_\d+$/

/** Creates the activities that use the entries of `servers`. */
export function createServerActivities(services: Services) {
  const { config } = services
  const connectTo = (server: string) => resolveServerConnection(config, server)
  return {
    /**
     * Finds out whether the database `into` exists on a server, and whether it is the source's own. Changes nothing.
     *
     * @throws INPUT_INVALID if the source makes no dumps, the name is unusable, or the database belongs to another
     *   source.
     */
    inspectDestination: withContext(
      async (input: ServerRequest & { into: string }, context): Promise<InspectedDestination> => {
        const { source, server } = input
        const { inPlace, restoreOptions } = await services.driver(source, context.host, { server })
        if (!inPlace || !restoreOptions.includes('server'))
          throw errors.inputInvalid(
            `Cannot restore ${source} to a server: only the driver postgres-logical makes dumps`,
            {
              object: source,
              next: `restore to a new instance: holdfast restore ${source}`,
            },
          )
        const resolved = await resolveServerDestination(services, input)
        const { isMissing, fingerprint } = await inPlace.identify(context, { server: resolved.destination })
        return { ...resolved, missingFingerprint: isMissing ? fingerprint : undefined }
      },
    ),

    /** Runs the source's SQL checks in the copy of a drill. */
    checkDrillCopy: withContext(
      async ({ source, server, database }: ServerRequest & { database: string }, { signal }) => {
        return runSourceChecks(getSourceConfig(config, source), withDatabase(await connectTo(server), database), signal)
      },
    ),

    /** Drops the copy of a drill, if it exists. Refuses any other database. */
    dropDrillCopy: withContext(async ({ server, database }: { server: string; database: string }) => {
      if (!DRILL_DATABASE.test(database))
        throw errors.inputInvalid(`${database} is not the database of a drill`, { object: database })
      await dropDatabase(await connectTo(server), database)
    }),
  }
}
