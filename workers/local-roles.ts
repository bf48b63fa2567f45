/** Selects the roles of `holdfast up`. */
import { resolveSitePair } from '../activities/failover/resolve-site.ts'
import { getHostSite } from '../src/config/lookup.ts'
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import { messageOf } from '../src/core/errors.ts'
import { locateSite } from '../src/failover/site-location.ts'
import { listRequiredQueues } from '../src/temporal/task-queues.ts'
import { parseRoles, type WorkerRoles } from './worker.ts'
import { listGroupServers } from '../src/config/nodes.ts'
import { resolvesToThisMachine } from '../src/util/network/local-address.ts'
import { getTraits } from '../src/drivers/registry.ts'

/**
 * Returns all roles that the configuration needs, except for the hosts of failover sites and nodes that are not shown
 * to be on this machine, and the other hosts of those sites. Calls `report` for each host that is left out.
 */
export async function listLocalRoles(config: Config, report: (message: string) => void): Promise<WorkerRoles> {
  const roles = parseRoles(['data', ...listRequiredQueues(config).map(({ roles }) => roles)].join())
  const sites = await Promise.all(
    Object.values(config.failoverGroups).flatMap((group) =>
      listGroupServers(group).map(async ({ site, host }) => ({
        host,
        reason: await findReasonToSkip(group, site, host),
      })),
    ),
  )
  for (const { host, address } of Object.values(config.sources).flatMap((source) => getTraits(source).nodes ?? []))
    sites.push({
      host,
      reason: (await resolvesToThisMachine(address)) ? undefined : `this machine does not have its address, ${address}`,
    })
  const hosts = roles.hosts.filter((host) => {
    const own = sites.filter((site) => site.host === host)
    const region = getHostSite(config, host)
    const deciding =
      own.length > 0 ? own : sites.filter((site) => region !== undefined && getHostSite(config, site.host) === region)
    if (deciding.length === 0 || deciding.some(({ reason }) => reason === undefined)) return true
    report(
      `Not serving the host ${host}: ${deciding[0]?.reason}\n  next: on that host, run: holdfast worker --roles host:${host}`,
    )
    return false
  })
  return { ...roles, hosts }
}

async function findReasonToSkip(group: FailoverGroupConfig, name: string, host: string): Promise<string | undefined> {
  try {
    const location = await locateSite(...(await resolveSitePair(group, name, host)))
    if (location.place !== 'here') return location.reason
    // No explicit role says that this machine is the site, so it could be a third machine.
    return location.proof === 'elimination'
      ? `the server of ${name} does not answer, and this machine does not have its address`
      : undefined
  } catch (error) {
    return `cannot tell where ${name} is: ${messageOf(error)}`
  }
}
