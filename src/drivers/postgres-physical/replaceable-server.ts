/**
 * Checks that Holdfast may stop and replace the server in a data directory: it is the source's server, and no other
 * program controls it.
 */
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { isLoopbackOrSocket, resolvesToThisMachine } from '../../util/network/local-address.ts'
import { queryRows } from '../../postgres/connection/client.ts'
import { detectClusterManager } from '../../postgres/replication/cluster-managers.ts'
import { listConfiguredServers, parseConnection } from '../../postgres/connection/conninfo.ts'
import { identifyServer } from '../../postgres/server/server-identity.ts'
import { processesIn } from '../../util/process/find-processes.ts'
import type { LiveCluster } from './live-cluster.ts'
import { getBastion } from '../../postgres/connection/configured-connection.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import {
  callPatroni,
  checkMembersListed,
  listLostHosts,
  readMember,
  requireControl,
} from '../../postgres/patroni/api.ts'

/**
 * Requires that a restore in place may replace the cluster. Changes nothing.
 *
 * @param options - With `isPaused`, a Patroni cluster must already be paused.
 * @throws SOURCE_UNFIT if a cluster manager that Holdfast cannot control manages the server, or has left its files.
 * @throws WRONG_HOST if the data directory does not belong to the source's server.
 */
export async function requireReplaceableServer(cluster: LiveCluster, { isPaused = false } = {}): Promise<void> {
  const server = await identifyServer(cluster.connection, cluster.dataDir)
  await (cluster.patroniNodes
    ? requireControlledPatroni(cluster, isPaused)
    : requireNoManager(cluster, server !== undefined))
  await requireLocalServer(cluster, { server })
}

/**
 * A paused manager counts too: when it resumes, it may rewind the restored server, or promote a replica that has the
 * old data.
 */
async function requireNoManager({ dataDir, connection, service }: LiveCluster, isRunning: boolean): Promise<void> {
  const query = isRunning ? (sql: string) => queryRows<{ name: string }>(connection, sql) : undefined
  const manager = await detectClusterManager({ dataDir, commands: service && [service.stop, service.start], query })
  if (!manager) return
  const { name, evidence, cleanup } = manager
  const way =
    name === 'Patroni'
      ? 'set nodes and patroni of the source (docs/patroni.md), or restore to a new instance'
      : 'restore to a new instance, or restore by hand (docs/drivers/postgres-physical.md#restore-under-a-cluster-manager)'
  throw errors.sourceUnfit(
    `Cannot restore ${dataDir} in place: ${name} manages the server (${evidence}), and could undo the restore`,
    {
      object: dataDir,
      next: `${way}. If ${name} is no longer used: ${['stop and disable it', ...cleanup].join(', ')}, and start the restore again`,
    },
  )
}

/** Every member must be known and reachable, because a member that keeps the old data can become the leader later. */
async function requireControlledPatroni(
  { host, dataDir, configDir, patroniNodes = [] }: LiveCluster,
  mustBePaused: boolean,
): Promise<void> {
  const refuse = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot restore ${dataDir} in place: ${reason}`, { object: dataDir, next })
  const lost = await listLostHosts(patroniNodes)
  const members = patroniNodes.filter((node) => node.host === host || !lost.includes(node.host))
  for (const node of members) {
    await requireControl(node).catch((error: unknown) => {
      if (!hasErrorCode(error, 'SOURCE_UNREACHABLE')) throw error
      throw refuse(
        error.message,
        `start it. If ${node.host} is a lost replica, start the restore again when its PostgreSQL is stopped and patronictl list no longer shows it`,
      )
    })
    if (mustBePaused && !(await readMember(node)).pause)
      throw refuse(`the Patroni of ${node.host} was resumed`, 'start the restore again')
    if (node.host !== host && (await callPatroni(node, 'GET', '/leader')).ok)
      throw refuse(
        `${node.host} is the leader`,
        `start the restore again. If ${node.host} is a standby leader, restore its primary instead`,
      )
  }

  const unlisted = members[0] && (await checkMembersListed(members[0], members))
  if (unlisted) throw refuse(unlisted, 'list every member under nodes, and run a worker on each')
  if (
    !configDir &&
    (await pathExists(join(dataDir, 'global'))) &&
    !(await pathExists(join(dataDir, 'postgresql.conf')))
  )
    throw refuse('it has no postgresql.conf', "set configDir to Patroni's postgresql.config_dir")
}

/**
 * Requires that the source's server runs in the data directory on this machine, or that nothing contradicts it.
 *
 * @param known - The result of `identifyServer`, if the caller has it.
 * @throws WRONG_HOST otherwise.
 */
export async function requireLocalServer(
  cluster: LiveCluster,
  known?: { server: { isLocal: boolean } | undefined },
): Promise<void> {
  const { dataDir, connection } = cluster
  const server = known ? known.server : await identifyServer(connection, dataDir)
  const next = `run the worker with the role host:${cluster.host} only on the machine of the source's server, or correct connection and dataDir`
  if (server && !server.isLocal)
    throw errors.wrongHost(
      `Cannot restore ${dataDir} in place: the source's server runs in another directory or on another machine`,
      {
        object: dataDir,
        next,
      },
    )

  // If the source's host is lost, the server that runs here may be its promoted standby.
  if (server || (await namesThisMachine(connection)) || (await processesIn(dataDir)).length === 0) return
  const address = listConfiguredServers(connection).map(({ host, hostaddr }) => hostaddr ?? host)
  throw errors.wrongHost(
    `Cannot restore ${dataDir} in place: a server runs there, but the source's server at ${address} does not answer`,
    {
      object: dataDir,
      next: `${next}. If this is the source's server, stop it, and start the restore again with --no-safety-backup`,
    },
  )
}

/**
 * Returns true if one of the hosts of a connection is this machine. Behind a bastion, localhost and a socket belong to
 * the bastion.
 */
async function namesThisMachine(connection: string): Promise<boolean> {
  const bastion = getBastion(parseConnection(connection))
  for (const { host = '', hostaddr: address = host } of listConfiguredServers(connection)) {
    const isRelative = isLoopbackOrSocket(address)
    if (await resolvesToThisMachine(isRelative ? (bastion?.host ?? 'localhost') : address)) return true
  }
  return false
}
