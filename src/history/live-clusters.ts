/** Asks live servers whether a database is in the cluster whose WAL its `walSource` stores. */
import { setTimeout as delay } from 'node:timers/promises'
import { getSourceConfig } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { findSourceGroup, listSourceHosts } from '../config/sites.ts'
import { getTraits } from '../drivers/registry.ts'
import { type Client, queryValue, withClient } from '../postgres/connection/client.ts'
import { resolveConnection } from '../postgres/connection/configured-connection.ts'
import { formatAddress } from '../postgres/privileges/login-rights.ts'
import type { ClusterMismatch } from './recovery-history.ts'

/** Short, because the server may be lost. */
const TIMEOUT_MS = 3_000

/**
 * Returns the system identifier of a server. Never throws.
 *
 * @returns Undefined if `connection` is empty, or if the server does not tell it within three seconds.
 */
export async function readSystemId(connection: string): Promise<string | undefined> {
  if (!connection) return undefined
  const signal = AbortSignal.timeout(TIMEOUT_MS)
  const read = (client: Client) => queryValue(client, 'select system_identifier::text from pg_control_system()')
  // The connection's own database may have been dropped.
  const answer = withClient(connection, { signal }, read)
    .catch(() => withClient(connection, { signal, database: 'postgres' }, read))
    .catch(() => undefined)
  return Promise.race([answer, delay(TIMEOUT_MS, undefined, { ref: false })])
}

/**
 * Compares the live cluster of each source with that of its `walSource`. Asks each address once, and none if both
 * sources have the same. Never throws.
 *
 * @returns The sources whose cluster is known to differ, by name.
 */
export async function findLiveMismatches(
  config: Config,
  sources = Object.keys(config.sources),
): Promise<Map<string, ClusterMismatch>> {
  const systemIds = new Map<string, Promise<string | undefined>>()
  const identify = (connection: string) => {
    const address = formatAddress(connection)
    if (!systemIds.has(address)) systemIds.set(address, readSystemId(connection))
    return systemIds.get(address)
  }

  const compare = async (source: string): Promise<ClusterMismatch | undefined> => {
    const settings = getSourceConfig(config, source)
    const { walSource } = getTraits(settings)
    if (walSource === undefined || settings.awaitingRecovery) return undefined

    // The address of a source with its own worker, or with several sites, may mean another server on this machine.
    const pair = [source, walSource]
    if (pair.some((name) => listSourceHosts(config, name).length > 0 || findSourceGroup(config, name))) return undefined
    const connections = await Promise.all(
      pair.map((name) => resolveConnection(getTraits(getSourceConfig(config, name)))),
    )
    if (new Set(connections.map(formatAddress)).size === 1) return undefined

    const [systemId, walSystemId] = await Promise.all(connections.map(identify))
    return systemId && walSystemId && systemId !== walSystemId ? { systemId, walSystemId, isLive: true } : undefined
  }
  const found = await Promise.all(sources.map((source) => compare(source).catch(() => undefined)))
  return new Map(sources.flatMap((source, index) => (found[index] ? [[source, found[index]]] : [])))
}
