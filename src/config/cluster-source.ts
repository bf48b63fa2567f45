/** Finds the source that archives the WAL of the server from which another source dumps one database. */
import { getTraits } from '../drivers/registry.ts'
import { resolveConnection } from '../postgres/connection/configured-connection.ts'
import { splitServers } from '../postgres/connection/connection-parameters.ts'
import { formatServers, parseConnection } from '../postgres/connection/conninfo.ts'
import { isLoopbackOrSocket } from '../util/network/local-address.ts'
import type { Config, SourceConfig } from './schema.ts'

/** Addresses are compared, because a clone has the system identifier of its original. */
async function locateServer(source: SourceConfig): Promise<string> {
  const traits = getTraits(source)
  const params = parseConnection(await resolveConnection(traits))
  const servers = splitServers(params)
  const isLocal = servers.some(({ hostaddr = '', host = hostaddr }) => isLoopbackOrSocket(host))
  return traits.group ?? [formatServers(servers), params['holdfast_ssh'] ?? (isLocal && source.host)].join()
}

/**
 * Returns the name of the physical source that has the same address or failover group as the dump source `name`.
 * Returns undefined if there is none, or if this machine lacks the secret that has the address. Contacts no server.
 */
export async function findClusterSource({ sources }: Config, name: string): Promise<string | undefined> {
  const source = sources[name]
  if (!source || !getTraits(source).canUseServerWal) return undefined
  for (const [candidate, settings] of Object.entries(sources)) {
    if (!getTraits(settings).archivesWal) continue
    const [own, other] = await Promise.all([source, settings].map(locateServer)).catch(() => [])
    if (own !== undefined && own === other) return candidate
  }
  return undefined
}
