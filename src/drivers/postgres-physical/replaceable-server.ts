/** Checks that Holdfast may stop and replace the server in a data directory: it is the source's server, and no other program controls it. */
import { errors } from '../../core/errors.ts'
import { resolvesToThisMachine } from '../../network/local-address.ts'
import { queryRows } from '../../postgres/client.ts'
import { detectClusterManager } from '../../postgres/cluster-managers.ts'
import { listConfiguredServers, parseConnection } from '../../postgres/conninfo.ts'
import { identifyServer } from '../../postgres/server-identity.ts'
import { processesIn } from '../../process/find-processes.ts'
import type { LiveCluster } from './live-cluster.ts'
import { getBastion } from '../../postgres/configured-connection.ts'

/**
 * Requires that a restore in place may replace the cluster. Changes nothing.
 *
 * @throws SOURCE_UNFIT if a cluster manager controls the server, or has left its files.
 * @throws WRONG_HOST if the data directory is not that of the source's server.
 */
export async function requireReplaceableServer(cluster: LiveCluster): Promise<void> {
  const { dataDir, connection, service } = cluster
  const server = await identifyServer(connection, dataDir)

  // A paused manager counts too: when it resumes, it may rewind the restored server, or promote a replica that has the old data.
  const query = server && ((sql: string) => queryRows<{ name: string }>(connection, sql))
  const manager = await detectClusterManager({ dataDir, commands: service && [service.stop, service.start], query })
  if (manager) {
    const { name, evidence, cleanup } = manager
    throw errors.sourceUnfit(`Cannot restore ${dataDir} in place: ${name} manages the server (${evidence}), and could undo the restore`, {
      object: dataDir,
      next: `restore to a new instance, or restore by hand (docs/drivers/postgres-physical.md#restore-under-a-cluster-manager). If ${name} is no longer used: ${['stop and disable it', ...cleanup].join(', ')}, and start the restore again`,
    })
  }

  const next = `run the worker with the role host:${cluster.host} only on the machine of the source's server, or correct connection and dataDir`
  if (server && !server.isLocal)
    throw errors.wrongHost(`Cannot restore ${dataDir} in place: the source's server runs in another directory or on another machine`, {
      object: dataDir,
      next,
    })

  // If the source's host is lost, the server that runs here may be its promoted standby.
  if (server || (await namesThisMachine(connection)) || (await processesIn(dataDir)).length === 0) return
  const address = listConfiguredServers(connection).map(({ host, hostaddr }) => hostaddr ?? host)
  throw errors.wrongHost(`Cannot restore ${dataDir} in place: a server runs there, but the source's server at ${address} does not answer`, {
    object: dataDir,
    next: `${next}. If this is the source's server, stop it, and start the restore again with --no-safety-backup`,
  })
}

/** Returns true if one of the hosts of a connection is this machine. Behind a bastion, localhost and a socket belong to the bastion. */
async function namesThisMachine(connection: string): Promise<boolean> {
  const bastion = getBastion(parseConnection(connection))
  for (const { host = '', hostaddr: address = host } of listConfiguredServers(connection)) {
    const isRelative = /^([/@]|127\.|::1$|localhost$|$)/.test(address)
    if (await resolvesToThisMachine(isRelative ? (bastion?.host ?? 'localhost') : address)) return true
  }
  return false
}
