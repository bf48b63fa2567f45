/**
 * Failure domains: the sites that the configuration names, the sources that belong to a failover group, and their
 * hosts.
 */
import { getHostSite, getSourceConfig } from './lookup.ts'
import { type Config, type FailoverGroupConfig, isCluster, usesPgbackrest } from './schema.ts'
import { getTraits } from '../drivers/registry.ts'
import type { NodeConfig } from '../postgres/patroni/config.ts'
import { isLoopback } from '../util/network/local-address.ts'
import { listGroupServers } from './nodes.ts'

/**
 * Returns the names of the sites that could be lost, in alphabetical order. The sites of a failover group on one
 * machine count only if a repository or host names a site too, so the result is empty for an installation on one
 * machine.
 */
export function listSiteNames(config: Config): string[] {
  const named = [...Object.values(config.repositories), ...Object.values(config.hosts)].flatMap(
    ({ site }) => site ?? [],
  )
  const groups = Object.values(config.failoverGroups).filter((group) => named.length > 0 || !isOnOneMachine(group))
  const ofGroups = groups.flatMap(({ sites }) =>
    Object.values(sites).flatMap(({ host }) => getHostSite(config, host) ?? []),
  )
  return [...new Set([...named, ...ofGroups])].sort()
}

const isOnOneMachine = ({ sites }: FailoverGroupConfig): boolean =>
  new Set(Object.values(sites).map(({ address }) => (isLoopback(address) ? 'localhost' : address))).size === 1

/** Returns the names of the sources that back up a failover group. */
export const listGroupSources = ({ sources, failoverGroups }: Config, group: string): string[] =>
  Object.entries(sources).flatMap(([name, source]) =>
    name === failoverGroups[group]?.source || getTraits(source).group === group ? name : [],
  )

/** Returns the name and configuration of the failover group that a source backs up, if any. */
export const findGroupOfSource = (config: Config, source: string): [string, FailoverGroupConfig] | undefined =>
  Object.entries(config.failoverGroups).find(([name]) => listGroupSources(config, name).includes(source))

/** Returns the failover group that a source backs up, if any. */
export const findSourceGroup = (config: Config, source: string): FailoverGroupConfig | undefined =>
  findGroupOfSource(config, source)?.[1]

/**
 * Returns the name and configuration of the failover group of a pgBackRest source. Returns undefined if the source has
 * no group or does not use pgBackRest.
 */
export const findGroupOfPhysicalSource = (config: Config, name: string): [string, FailoverGroupConfig] | undefined =>
  usesPgbackrest(getSourceConfig(config, name)) ? findGroupOfSource(config, name) : undefined

/**
 * Returns the servers between which a physical source moves: the nodes of its failover group if it uses pgBackRest, or
 * else its own nodes. The host of each can read the pgBackRest repositories.
 */
export function listSourceNodes(config: Config, name: string): NodeConfig[] {
  const source = getSourceConfig(config, name)
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  return group ? listGroupServers(group) : (isCluster(source) && source.nodes) || []
}

/**
 * Lists all hosts that may have files of this source, its configured host first. Empty if any data worker runs its
 * activities.
 */
export function listSourceHosts(config: Config, name: string): string[] {
  const locations = [getSourceConfig(config, name), ...listSourceNodes(config, name)]
  return [...new Set(locations.flatMap(({ host }) => host ?? []))]
}
