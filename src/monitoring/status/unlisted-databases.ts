/** Finds the databases that have no backup, or a backup of only a part. */
import {
  type ConnectedSource,
  type CoverageGaps,
  coversServer,
  findCoverageGaps,
} from '../../config/database-coverage.ts'
import { listPostgresSources } from '../../config/lookup.ts'
import type { Config, PostgresSourceConfig } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { findSourceGroup } from '../../config/sites.ts'
import { parseConnection } from '../../postgres/connection/conninfo.ts'
import { type DatabaseListing, isResting, listDatabases } from '../../postgres/server/list-databases.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'

/** The databases of one server that have no source. `source` is a source on the same server. */
export interface UnlistedDatabases {
  source: string
  databases: string[]
  partial?: CoverageGaps['partial']
}

/** How long the status waits for a server. */
const TIMEOUT_MS = 1_500
const CACHE_MS = 30_000

interface LocatedSource extends ConnectedSource {
  connection: string
}

/**
 * Returns a function that asks each server at most every 30 seconds. It never throws: a silent server keeps its last
 * answer, if any.
 */
export function createUnlistedDatabaseFinder(config: Config): () => Promise<UnlistedDatabases[]> {
  const listings = new Map<string, DatabaseListing>()
  let askedAt = Number.NEGATIVE_INFINITY

  const ask = async (address: string, members: LocatedSource[]) => {
    // The address of a source with its own worker may be valid only on that worker's machine.
    const login = members.find(({ name, settings }) => settings.host === undefined && !findSourceGroup(config, name))
    const options = { fallbacks: members.map(({ database }) => database), signal: AbortSignal.timeout(TIMEOUT_MS) }
    if (!login || (listings.has(address) && isResting(login.connection))) return
    listings.set(address, await listDatabases(login.connection, options))
  }

  return async () => {
    const sources = listPostgresSources({ sources: listWrittenSources(config) })
    const located = (await Promise.all(sources.map((entry) => locate(...entry).catch(() => [])))).flat()
    if (located.every(({ settings }) => coversServer(settings))) return []
    if (performance.now() - askedAt > CACHE_MS) {
      askedAt = performance.now()
      await Promise.allSettled(Array.from(Map.groupBy(located, getAddress), (entry) => ask(...entry)))
    }

    // Sources may reach the same server by different addresses.
    const byServer = Map.groupBy(located, (source) => listings.get(getAddress(source))?.serverId)
    return [...byServer.values()].flatMap((members) => {
      const first = members[0] as LocatedSource
      const { unlisted, partial } = findCoverageGaps(members, listings.get(getAddress(first))?.eligible ?? [])
      return unlisted.length + partial.length > 0 ? { source: first.name, databases: unlisted, partial } : []
    })
  }
}

async function locate(name: string, settings: PostgresSourceConfig): Promise<LocatedSource[]> {
  const connection = await resolveConnection(settings)
  const { user = '', dbname: database = user } = parseConnection(connection)
  return [{ name, settings, connection, database }]
}

const getAddress = ({ connection }: LocatedSource): string => formatAddress(connection)
