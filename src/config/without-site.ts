/**
 * Derives the configuration that remains after the loss of a site. A drill works with it, and so cannot reach that
 * site.
 */
import type { SiteOutage } from '../contract/drills.ts'
import {
  getHostSite,
  getSourceConfig,
  listArchiveRepositories,
  listEngineRepositories,
  listReplicaTargets,
} from './lookup.ts'
import type { Config, FailoverGroupConfig, SourceConfig } from './schema.ts'
import { listGroupSources, listSourceHosts } from './sites.ts'
import type { NodeConfig } from '../postgres/patroni/config.ts'
import { isCluster } from './sections/sources.ts'

/**
 * Removes the repositories, hosts and servers that are in the lost site or name no site. Each source and WAL archive
 * moves to its first surviving repository, and is removed if it has none. The `primary` of a failover group names its
 * lost server, which `sites` then lacks.
 */
export function removeSite(config: Config, { site: lost, host: spareHost }: SiteOutage): Config {
  const survives = (site: string | undefined) => (site ?? lost) !== lost
  const repositories = mapEntries(config.repositories, (repository) =>
    survives(repository.site) ? repository : undefined,
  )
  const hasRepository = (name: string) => Object.hasOwn(repositories, name)
  const hasHost = (host: string) => survives(getHostSite(config, host))

  const moveNodes = <Node extends NodeConfig>(nodes: Node[], hasMoved: boolean) =>
    nodes
      .filter(({ host }) => hasHost(host))
      .map((node) => (hasMoved ? { ...node, pgbackrestConfig: undefined } : node))
  const moveSource = (source: SourceConfig, name: string): SourceConfig | undefined => {
    const replicas = listReplicaTargets(source).filter(({ to }) => hasRepository(to))
    const replacement = hasRepository(source.repository) ? undefined : replicas.shift()
    const repository = replacement?.to ?? source.repository
    const host = source.host && (listSourceHosts(config, name).find(hasHost) ?? spareHost)
    const pgbackrest = replacement?.pgbackrestConfig && { pgbackrestConfig: replacement.pgbackrestConfig }
    const nodes = isCluster(source) && source.nodes && { nodes: moveNodes(source.nodes, replacement !== undefined) }
    return hasRepository(repository)
      ? ({ ...source, ...pgbackrest, ...nodes, repository, replicas, host } as SourceConfig)
      : undefined
  }
  const reduceGroup = (group: FailoverGroupConfig, name: string): FailoverGroupConfig => {
    // A server's pgbackrestConfig leads to the source's own repository, so it is lost with that repository.
    const ownRepositories = listGroupSources(config, name).flatMap(
      (source) => listEngineRepositories(getSourceConfig(config, source))[0] ?? [],
    )
    const hasMoved = ownRepositories.some(({ repository }) => !hasRepository(repository))
    const sites = mapEntries(group.sites, (site) =>
      hasHost(site.host)
        ? {
            ...site,
            ...(hasMoved && { pgbackrestConfig: undefined, nodes: site.nodes && moveNodes(site.nodes, true) }),
          }
        : undefined,
    )
    return { ...group, sites, primary: Object.keys(group.sites).find((site) => !sites[site]) ?? group.primary }
  }
  const archives = mapEntries(config.archives, (archive, name) => {
    const repository = listArchiveRepositories(config, name).find(hasRepository)
    return repository === undefined ? undefined : { ...archive, repository }
  })
  const sources = mapEntries(config.sources, moveSource)
  const failoverGroups = mapEntries(config.failoverGroups, reduceGroup)
  return { ...config, repositories, archives, sources, failoverGroups }
}

/** Maps the values of a section, and omits the entries for which `map` returns undefined. */
const mapEntries = <T>(section: Record<string, T>, map: (value: T, name: string) => T | undefined): Record<string, T> =>
  Object.fromEntries(
    Object.entries(section)
      .map(([name, value]) => [name, map(value, name)])
      .filter(([, value]) => value),
  )
