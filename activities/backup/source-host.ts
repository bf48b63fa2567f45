/**
 * Decides which host runs the activities of a source. A source in a failover group, or with nodes, moves with its
 * primary.
 */
import { until } from '../../src/util/concurrency/wait.ts'
import { listReplicaTargets } from '../../src/config/lookup.ts'
import { listGroupServers, listSiteServers, pointToServer } from '../../src/config/nodes.ts'
import {
  type Config,
  type FailoverGroupConfig,
  isCluster,
  type SourceConfig,
  usesPgbackrest,
} from '../../src/config/schema.ts'
import {
  findGroupOfPhysicalSource,
  findGroupOfSource,
  findSourceGroup,
  listSourceNodes,
} from '../../src/config/sites.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import type { PhysicalSourceConfig } from '../../src/drivers/postgres-physical/config.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { readNodeRole, withSite } from '../../src/failover/site.ts'
import { requireLocalSite } from '../../src/failover/site-location.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import type { NodeConfig } from '../../src/postgres/patroni/config.ts'
import { resolveConnection } from '../../src/postgres/connection/configured-connection.ts'
import { resolveNode, resolveSitePair } from '../failover/resolve-site.ts'
import { getSourceConfig } from '../runtime/services.ts'

/** The role of one server on which a source can run. */
interface ServerProbe extends NodeConfig {
  /** The name in messages: the site, or the host of a node. */
  name: string
  site?: string
  role?: 'primary' | 'standby' | 'replica'
  timeline?: number
  /** The connection error, if the server did not respond. */
  error?: string
  /** True if the server has refused the login or the certificate. */
  isRefused?: boolean
}

const NODE_TIMEOUT_MS = 5_000
/** Patroni's default `ttl` of 30 seconds, one `loop_wait`, and time for the promotion. */
const ELECTION_TIMEOUT_MS = 75_000

const toFailedProbe = (error: unknown) => ({
  error: messageOf(error) || 'no answer',
  isRefused: error instanceof HoldfastError && !error.retryable,
})

function probeGroup(group: FailoverGroupConfig): Promise<ServerProbe>[] {
  return listGroupServers(group).map(async (server) => {
    const { site, host, patroni } = server
    const read = async () =>
      withSite(await resolveNode(group, site, host), (client) => readNodeRole(client, patroni && group.database.slot))
    return { ...server, name: patroni ? host : site, ...(await read().catch(toFailedProbe)) }
  })
}

/** Probes the servers of the source's failover group, or else its nodes. Empty if the source has a fixed server. */
async function probeServers(config: Config, name: string): Promise<ServerProbe[]> {
  const group = findSourceGroup(config, name)
  if (group) return Promise.all(probeGroup(group))
  const probes = listSourceNodes(config, name).map(async (node) => {
    const options = { signal: AbortSignal.timeout(NODE_TIMEOUT_MS) }
    const read = async () =>
      withClient(await connectToNode(config, name, node.host), options, (client) => readNodeRole(client, '-'))
    return { ...node, name: node.host, ...(await read().catch(toFailedProbe)) }
  })
  return Promise.all(probes)
}

/**
 * @throws SOURCE_UNREACHABLE unless exactly one server accepts writes. It is retryable while a cluster may be electing
 *   its leader.
 */
function requireOnePrimary(probes: ServerProbe[], groupName = '<group>'): ServerProbe {
  const [primary, second] = probes.filter(({ role }) => role === 'primary')
  if (primary && !second) return primary
  const summary = probes
    .map(({ name, role, error }) => `${name}: ${role === 'primary' ? 'accepts writes' : (error ?? role)}`)
    .join('; ')
  const isGroup = probes.some(({ site }) => site !== undefined)
  if (primary)
    throw errors.sourceUnreachable(`${isGroup ? 'both sites' : 'several nodes'} accept writes: ${summary}`, {
      next: `stop one of the two ${isGroup ? 'sites' : 'nodes'} now: clients may be writing to both`,
      retryable: false,
    })
  const lacksLeader = (site?: string) => !probes.some((other) => other.site === site && other.role === 'standby')
  const isElecting = probes.some(({ site, role }) => role === 'replica' && lacksLeader(site))
  const isOutage = !probes.some(({ isRefused }) => isRefused)
  throw errors.sourceUnreachable(`no ${isGroup ? 'site' : 'node'} accepts writes: ${summary}`, {
    next:
      isGroup && !isElecting
        ? `fail over: holdfast failover ${groupName} --reason <text>`
        : 'see why the cluster has no leader: patronictl list',
    retryable: isElecting,
    // With this delay, the attempts of a dump outlast an election.
    details: { ...(isElecting && { retryDelayMs: ELECTION_TIMEOUT_MS / 3 }), isOutage },
  })
}

/**
 * Returns the name of the site that currently accepts writes.
 *
 * @throws SOURCE_UNREACHABLE if no site or both sites accept writes.
 */
export const findPrimarySite = async (group: FailoverGroupConfig): Promise<string> =>
  requireOnePrimary(await Promise.all(probeGroup(group))).site ?? ''

/**
 * Returns the site that is the primary, or was until it failed. The first answer decides, so that a lost site causes no
 * delay. Returns undefined if neither a primary nor a standby answers within two seconds.
 */
export function inferPrimarySite(group: FailoverGroupConfig): Promise<string | undefined> {
  return new Promise((resolve) => {
    setTimeout(resolve, 2_000, undefined).unref()
    for (const probe of probeGroup(group))
      void probe.then(({ site, role }) => {
        if (role === 'primary') resolve(site)
        if (role === 'standby') resolve(Object.keys(group.sites).find((name) => name !== site))
      })
  })
}

/**
 * Returns the server that accepts writes, or undefined if the source has a fixed server.
 *
 * @throws SOURCE_UNREACHABLE unless exactly one server accepts writes.
 */
export async function findPrimaryServer(config: Config, name: string): Promise<NodeConfig | undefined> {
  const probes = await probeServers(config, name)
  return probes.length > 0 ? requireOnePrimary(probes, findGroupOfSource(config, name)?.[0]) : undefined
}

/** Returns the connection string of a source's own login on the node of `host`. */
export async function connectToNode(config: Config, name: string, host: string): Promise<string> {
  const connection = await resolveConnection(getTraits(getSourceConfig(config, name)))
  const node = findNodeOnHost(config, name, host)
  return node ? pointToServer(connection, node) : connection
}

/** Returns true if the activities of the source move between hosts. */
const followsPrimary = (config: Config, name: string): boolean => listSourceNodes(config, name).length > 0

/**
 * Returns the host that must run activities that connect to the source, or undefined if any worker can run them. For a
 * pgBackRest source in a failover group, and for a source with nodes, this is the host of the current primary.
 *
 * @throws SOURCE_UNREACHABLE if such a source does not have exactly one primary.
 */
export async function resolveLiveHost(config: Config, name: string): Promise<string | undefined> {
  return (followsPrimary(config, name) ? await findPrimaryServer(config, name) : getSourceConfig(config, name))?.host
}

/** Like {@link resolveLiveHost}, but waits while a cluster elects its leader. */
export async function awaitLiveHost(config: Config, name: string): Promise<string | undefined> {
  const deadline = Date.now() + ELECTION_TIMEOUT_MS
  const retryIfElecting = (error: unknown) => {
    if (!(error instanceof HoldfastError && error.retryable)) throw error
    if (Date.now() < deadline) return undefined
    const { isOutage } = error.details
    throw errors.sourceUnreachable(error.message, { next: error.next, retryable: false, details: { isOutage } })
  }
  const resolve = () => resolveLiveHost(config, name).then((host) => ({ host }), retryIfElecting)
  return (
    await until(resolve, { timeoutMs: ELECTION_TIMEOUT_MS + 30_000, everyMs: 1_000, label: `a leader of ${name}` })
  ).host
}

/**
 * Returns the host whose data a restore in place will replace. In order of preference:
 * 1. The running primary.
 * 2. In a failover group, the site without a leader, if the other site is a running standby. Otherwise the configured
 *    primary site.
 * 3. Among nodes, the first that does not answer, because it may be the damaged leader. Otherwise the first.
 *
 * @throws SOURCE_UNREACHABLE if two servers accept writes.
 */
export async function resolveRestoreHost(config: Config, name: string): Promise<string | undefined> {
  if (!followsPrimary(config, name)) return getSourceConfig(config, name).host
  const probes = await probeServers(config, name)
  if (probes.some(({ role }) => role === 'primary')) return requireOnePrimary(probes).host
  const standbys = probes.filter(({ role }) => role === 'standby').map(({ site }) => site)
  const others = probes.filter(({ site }) => !standbys.includes(site))
  const site = standbys.length === 1 && others[0] ? others[0].site : findSourceGroup(config, name)?.primary
  const candidates = probes.filter((probe) => probe.site === site)
  return (candidates.find(({ error }) => error !== undefined) ?? candidates[0])?.host
}

/**
 * Returns the host for activities that use only a source's repository and not its database. Prefers the primary with
 * the newest timeline. Without one, falls back to a reachable server, preferably on the configured host, so that
 * restores work during an outage. If no server answers, prefers a host that refuses the connection to a silent one,
 * which may be lost.
 */
export async function resolveRepositoryHost(config: Config, name: string): Promise<string | undefined> {
  const { host } = getSourceConfig(config, name)
  if (!followsPrimary(config, name)) return host
  const probes = await probeServers(config, name)
  const [primary] = probes
    .filter(({ role }) => role === 'primary')
    .sort((a, b) => (b.timeline ?? 0) - (a.timeline ?? 0))
  const answering = probes.filter(({ error }) => error === undefined)
  const refusing = probes.filter(({ error = '' }) => /ECONNREFUSED|the database system is/.test(error))
  const candidates = answering.length > 0 ? answering : refusing
  return (primary ?? candidates.find((probe) => probe.host === host) ?? candidates[0])?.host ?? host
}

/**
 * Returns the server of a physical source that runs on `host`: a site of its failover group, or a node. Undefined if
 * there is none.
 */
export const findNodeOnHost = (config: Config, name: string, host: string | undefined): NodeConfig | undefined =>
  listSourceNodes(config, name).find((node) => node.host === host)

function findGroupServer(config: Config, name: string, host: string | undefined) {
  const [, group] = findGroupOfPhysicalSource(config, name) ?? []
  const server = group && listGroupServers(group).find((candidate) => candidate.host === host)
  return server && { group, server }
}

/**
 * Requires that the site on `host` is on this machine, if the source is a physical source of a failover group.
 *
 * @throws WRONG_HOST if the site is elsewhere, or if nothing shows where it is.
 */
export async function requireLocalSourceSite(config: Config, name: string, host: string | undefined): Promise<void> {
  const found = findGroupServer(config, name, host)
  if (found) await requireLocalSite(...(await resolveSitePair(found.group, found.server.site, host)))
}

/**
 * Returns the configuration of a source as it applies on `host`. If `host` runs a node of the source or a server of its
 * failover group, the result has that server's paths, and its service commands or its Patroni cluster.
 *
 * @param repository - Selects the pgBackRest repository that the driver uses. If it is a replica, it changes places
 *   with the source's own repository in the result. Other drivers ignore it.
 */
export function getSourceConfigOnHost(
  config: Config,
  name: string,
  host: string | undefined,
  repository?: string,
): SourceConfig {
  const configured = getSourceConfig(config, name)
  const source = isCluster(configured) ? applyServerSettings(config, name, configured, host) : configured
  if (!usesPgbackrest(source)) return source
  const targets = listReplicaTargets(source)
  const selected = targets.find(({ to }) => to === repository)
  if (!selected?.pgbackrestConfig) return source
  const own = { ...selected, to: source.repository, pgbackrestConfig: source.pgbackrestConfig }
  const replicas = targets.map((target) => (target === selected ? own : target))
  return { ...source, repository: selected.to, pgbackrestConfig: selected.pgbackrestConfig, replicas }
}

function applyServerSettings(
  config: Config,
  name: string,
  source: PhysicalSourceConfig,
  host: string | undefined,
): PhysicalSourceConfig {
  const node = findNodeOnHost(config, name, host)
  if (!node) return source
  const { dataDir = source.dataDir, pgbackrestConfig } = node
  const onNode = { ...source, host, dataDir, ...(pgbackrestConfig && { pgbackrestConfig }) }
  const { group, server } = findGroupServer(config, name, host) ?? {}
  if (!server) return onNode
  const { osUser = source.osUser, binDir, configDir, patroni, supervisor } = server
  const site = group?.sites[server.site]
  if (site && patroni)
    return { ...onNode, osUser, binDir, configDir, patroni, nodes: listSiteServers(site), service: undefined }
  return { ...onNode, osUser, binDir, service: { stop: supervisor.stop, start: supervisor.start } }
}
