/**
 * Finds out which sources belong to other machines, so that `holdfast doctor` does not look for their files and
 * programs here.
 */
import { hostname } from 'node:os'
import type { Config } from '../../config/schema.ts'
import { listSourceHosts, listSourceNodes } from '../../config/sites.ts'
import { resolvesToThisMachine } from '../../util/network/local-address.ts'
import { createConnection } from '../../util/network/temporal-connection.ts'
import { listWorkerMachines } from '../../temporal/task-queues.ts'
import { listGroupServers } from '../../config/nodes.ts'

type HostLocation = 'here' | 'elsewhere' | 'unknown'

/** Where the host of each source is, as seen from this machine. A source without a `host` has no entry. */
export type SourceLocations = Record<string, HostLocation>

/**
 * Locates the hosts of all sources, by the addresses of failover sites and by the machines on which their workers run.
 * Never throws.
 */
export async function locateSources(config: Config): Promise<SourceLocations> {
  const connection = createConnection(config.temporal)
  const sites = [
    ...Object.values(config.failoverGroups).flatMap(listGroupServers),
    ...Object.keys(config.sources).flatMap((name) => listSourceNodes(config, name)),
  ]
  const locateHost = async (host: string): Promise<HostLocation> => {
    const address = sites.find((site) => site.host === host)?.address
    if (address && (await resolvesToThisMachine(address))) return 'here'
    const machines = await connection
      .connected()
      .then((client) => listWorkerMachines(client, host))
      .catch((): string[] => [])
    // The two signs contradict each other behind NAT, and on machines that have the same name.
    if (machines.includes(hostname())) return address ? 'unknown' : 'here'
    return address || machines.length > 0 ? 'elsewhere' : 'unknown'
  }

  const entries = Object.keys(config.sources).map(async (name) => {
    const found = await Promise.all(listSourceHosts(config, name).map(locateHost))
    const nearest = (['here', 'unknown', 'elsewhere'] as const).find((location) => found.includes(location))
    return nearest ? [[name, nearest] as const] : []
  })
  return Object.fromEntries((await Promise.all(entries).finally(() => connection.close())).flat())
}

/** Returns the configuration without the sources that belong to other machines. */
export const omitRemoteSources = (config: Config, locations: SourceLocations): Config => ({
  ...config,
  sources: Object.fromEntries(Object.entries(config.sources).filter(([name]) => locations[name] !== 'elsewhere')),
})
