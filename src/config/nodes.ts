/** Lists the servers on which a source or a site of a failover group can run. */
import type { NodeConfig } from '../postgres/patroni/config.ts'
import { type FailoverGroupConfig, type SiteConfig, isCluster, type SourceConfig } from './schema.ts'
import { formatConnection, parseConnection } from '../postgres/connection/conninfo.ts'

/** The settings of a site as they apply to one of its servers. `address` is the server's own. */
export type SiteServer = Omit<SiteConfig, 'nodes'> & Pick<NodeConfig, 'patroniUrl'>

/** Returns the nodes of a site that is a Patroni cluster, or else the site itself. */
export function listSiteServers({ nodes, ...site }: SiteConfig): [SiteServer, ...SiteServer[]] {
  const [first = site, ...others] = (nodes ?? []).map((node) => ({
    ...site,
    ...node,
    // These are always present, so that one node's value cannot remain when another node is spread over it.
    pgbackrestConfig: node.pgbackrestConfig ?? site.pgbackrestConfig,
    patroniUrl: node.patroniUrl,
  }))
  return [first, ...others]
}

/** Returns the servers of both sites, each with the name of its site. */
export const listGroupServers = ({ sites }: Pick<FailoverGroupConfig, 'sites'>): (SiteServer & { site: string })[] =>
  Object.entries(sites).flatMap(([site, settings]) => listSiteServers(settings).map((server) => ({ ...server, site })))

/** Returns true if a site of the group is a Patroni cluster. */
export const usesPatroni = ({ sites }: Pick<FailoverGroupConfig, 'sites'>): boolean =>
  Object.values(sites).some(({ patroni }) => patroni)

type Address = Pick<NodeConfig, 'address' | 'port'>

/**
 * Returns a connection string that leads to `server`, with the login of `connection`.
 *
 * @param all - Every server of the cluster or group. A restore ends the sessions of a replaced database there.
 */
export function pointToServer(connection: string, server: Address, all: readonly Address[] = [server]): string {
  const params = parseConnection(connection)
  const getPort = ({ port }: Address) =>
    String(port ?? (params['port']?.split(',')[0] || process.env['PGPORT'] || 5432))
  const list = { host: all.map(({ address }) => address).join(), port: all.map(getPort).join() }
  const change = { host: server.address, hostaddr: undefined, port: getPort(server), target_session_attrs: undefined }
  return formatConnection(params, { ...change, holdfast_servers: all.length > 1 ? formatConnection(list) : undefined })
}

/** Returns the nodes that a source lists itself, and the access to their Patroni if that is configured. */
export function getClusterAccess(source: SourceConfig) {
  const { nodes = [], patroni } = isCluster(source) ? source : {}
  return { nodes, patroni }
}
