/**
 * Reports another cluster manager on a site. Such a program reacts to a fence by restarting the server or promoting the
 * standby itself.
 */
import type { ClusterManagerFinding } from '../../contract/failover.ts'
import { detectClusterManager } from '../../postgres/replication/cluster-managers.ts'
import { querySite, type Site } from '../site.ts'

/**
 * Returns the cluster manager of a site, if the site has a manager and Holdfast is not configured to control it. Files
 * are only found on the site's host. Never throws.
 *
 * @param isRunning - If false, the server's sessions are not checked.
 */
export async function findClusterManager(site: Site, isRunning: boolean): Promise<ClusterManagerFinding | undefined> {
  if (site.patroni) return undefined
  const { dataDir, configDir, supervisor } = site
  const query = isRunning ? (sql: string) => querySite<{ name: string }>(site, sql) : undefined
  const manager = await detectClusterManager({
    dataDir,
    configDir,
    commands: [supervisor.stop, supervisor.start],
    query,
  })
  if (!manager) return undefined
  const { name, evidence, switchover, cleanup } = manager
  const way = name === 'Patroni' ? 'set nodes and patroni of the site (docs/patroni.md). Or ' : ''
  return {
    detail: `${name} manages ${site.name} (${evidence}), and two cluster managers would work against each other`,
    next: `${way}fail over with ${name} (${switchover}), and use Holdfast only for backups: remove the group from failoverGroups. Or, on both hosts, ${[`stop and disable ${name}`, ...cleanup].join(', and ')}`,
  }
}
