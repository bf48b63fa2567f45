/** Finds the databases without a backup on the servers whose databases the configuration lists one by one. */
import { listPostgresSources } from '../config/lookup.ts'
import { type Config, isCluster, type PostgresSourceConfig } from '../config/schema.ts'
import { listWrittenSources } from '../config/server-sources.ts'
import { findSourceGroup } from '../config/sites.ts'
import { parseConnection } from '../postgres/conninfo.ts'
import { type DatabaseListing, isResting, listDatabases } from '../postgres/list-databases.ts'
import { formatAddress } from '../postgres/login-rights.ts'
import { resolveConnection } from '../postgres/configured-connection.ts'

/** The databases of one server that have no source. `source` is a source on the same server. */
export interface UnlistedDatabases {
  source: string
  databases: string[]
}

/** How long the status waits for a server. */
const TIMEOUT_MS = 1_500
const CACHE_MS = 30_000

interface LocatedSource {
  name: string
  settings: PostgresSourceConfig
  connection: string
  database: string
}

/** Returns a function that asks each server at most every 30 seconds. It never throws: a silent server keeps its last answer, if any. */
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
    if (located.every(coversServer)) return []
    if (performance.now() - askedAt > CACHE_MS) {
      askedAt = performance.now()
      await Promise.allSettled(Array.from(Map.groupBy(located, getAddress), (entry) => ask(...entry)))
    }

    // Sources may reach the same server by different addresses.
    const byServer = Map.groupBy(located, (source) => listings.get(getAddress(source))?.serverId)
    return [...byServer.values()].flatMap((members) => {
      const first = members[0] as LocatedSource
      const covered = new Set(
        members.flatMap(({ database, settings }) => [database, ...(isCluster(settings) ? [] : (settings.ignoreDatabases ?? []))]),
      )
      const databases = (listings.get(getAddress(first))?.eligible ?? []).filter((database) => !covered.has(database))
      return databases.length === 0 || members.some(coversServer) ? [] : { source: first.name, databases }
    })
  }
}

async function locate(name: string, settings: PostgresSourceConfig): Promise<LocatedSource[]> {
  const connection = await resolveConnection(settings)
  const { user = '', dbname: database = user } = parseConnection(connection)
  return [{ name, settings, connection, database }]
}

const getAddress = ({ connection }: LocatedSource): string => formatAddress(connection)

const coversServer = ({ settings }: LocatedSource): boolean => isCluster(settings) || settings.allDatabases !== undefined
