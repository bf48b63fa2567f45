/** Proposes the setting `walSource`, which links the source of a database's dumps to the source that has its WAL. */
import { getTraits } from '../drivers/registry.ts'
import { getDatabaseOverrides } from './discovery/server-sources.ts'
import type { Config, SourceConfig } from './schema.ts'
import { locateServer } from './server-address.ts'

/** Returns the sources that a source without `walSource` could name there. Empty for any other source. */
export function listWalSourceCandidates({ sources }: Config, name: string): string[] {
  const { canUseServerWal, walSource } = sources[name] ? getTraits(sources[name]) : {}
  if (!canUseServerWal || walSource !== undefined) return []
  return Object.entries(sources).flatMap(([candidate, settings]) => (getTraits(settings).archivesWal ? candidate : []))
}

/**
 * Returns the physical source that has the same address or failover group as a source without `walSource`. A match is
 * not conclusive, so the result is only a proposal. Returns undefined if there is none, or if this machine lacks the
 * secret that has the address. Contacts no server.
 */
export async function proposeWalSource(config: Config, name: string): Promise<string | undefined> {
  for (const candidate of listWalSourceCandidates(config, name)) {
    const pair = [name, candidate].map((source) => locateServer(config.sources[source] as SourceConfig))
    const [own, other] = await Promise.all(pair).catch(() => [])
    if (own !== undefined && own === other) return candidate
  }
  return undefined
}

/** Returns the advice that adds the link to the configuration, like `add "walSource: pg" to sources.orders`. */
export function formatWalSourceAdvice({ discovered, serverSources }: Config, name: string, walSource: string): string {
  const { server = name, database = '' } = discovered?.get(name) ?? {}
  const settings = serverSources?.get(server)?.settings
  const hasOwnConnection = settings && getDatabaseOverrides(settings, database).connection !== undefined
  const path = hasOwnConnection ? `${server}.allDatabases.settings.${database}` : server
  return `add "walSource: ${walSource}" to sources.${path} in holdfast.yaml`
}
