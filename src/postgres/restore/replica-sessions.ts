/**
 * Ends the sessions that are still in a replaced database on the server's replicas. A replica replays the rename
 * without ending them, so they would continue to read the old data.
 */
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { messageOf } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type Client, queryRow, queryRows, queryValue, withClient } from '../connection/client.ts'
import type { ServerAddress } from '../connection/connection-parameters.ts'
import { listConfiguredServers, parseConnection } from '../connection/conninfo.ts'
import { listAddresses, pinServer } from '../connection/select-server.ts'
import { CAN_END_SESSION_SQL, findDatabaseOid } from './restore-target.ts'

/** The time limit for each step on a replica: the login, the replay of the rename, and the exit of the sessions. */
const STEP_TIMEOUT_MS = 10_000

const START_TIME_SQL = 'extract(epoch from pg_postmaster_start_time())::text'

/** The condition under which a row of `pg_stat_replication r`, joined with `pg_stat_activity a`, is a standby. */
export const IS_REPLICA_SQL = `a.datid is null and r.state is distinct from 'backup' and r.application_name !~ '^(pg_basebackup$|pg_receivewal$|holdfast )'`

/** A physical replication client. Its address is null if the login lacks `pg_read_all_stats`. */
interface ReplicationClient {
  name: string
  address: string | null
}

/**
 * Lists the standbys that stream from a server. Logical replication clients have a database, and are left out. Needs no
 * privileges.
 */
const listReplicationClients = (on: Client | string): Promise<ReplicationClient[]> =>
  queryRows(
    on,
    `select r.application_name as name, host(r.client_addr) as address from pg_stat_replication r join pg_stat_activity a using (pid)
     where ${IS_REPLICA_SQL}
     order by 1, 2`,
  )

/** Describes the effect of a replacement on the server's replicas, for the confirmation. Empty if none is connected. */
export async function describeReplicaSessions(server: string): Promise<string[]> {
  if ((await listReplicationClients(server)).length === 0) return []
  return [
    "its sessions on replicas keep the old data until they end: Holdfast ends them on the connection's hosts, and names other replicas",
  ]
}

/**
 * Ends the sessions of the renamed database `oldName` on each replica that `server` lists. Idempotent. Never throws,
 * because the restore is already committed. The password is sent only to those hosts, never to an address that a server
 * has reported.
 *
 * @param server - A connection string to another database of the primary.
 * @returns A note for each replica that is done, and a warning with the SQL to run for each other one.
 */
export async function endReplicaSessions(
  server: string,
  oldName: string,
): Promise<{ notes: string[]; warnings: Warning[] }> {
  const hosts = listConfiguredServers(server)
  const notes: string[] = []
  const problems: string[] = []
  let sessions = "datname ~ '_pre_restore_'"
  try {
    const oid = Number(await findDatabaseOid(server, oldName))
    sessions = `datid = ${oid}`
    const params = parseConnection(server)
    const clients = await listReplicationClients(server)
    const seen = new Set([await queryValue(server, `select ${START_TIME_SQL}`)])
    const streamingNames: (string | null)[] = []

    const visit = async (client: Client, address: string) => {
      const { startedAt, isStandby, isStreaming, name } = await queryRow<ReplicaState>(client, REPLICA_SQL)
      // Several addresses may lead to one server.
      if (seen.has(startedAt)) return
      seen.add(startedAt)
      if (!isStandby) throw new Error('it is not a standby')
      await terminateOldSessions(client, oid, oldName)
      clients.push(...(await listReplicationClients(client)))
      if (isStreaming) streamingNames.push(name)
      notes.push(`the replica ${address} has no sessions in the old database any more`)
    }
    const isOther = ({ host, hostaddr, port }: ServerAddress) =>
      host !== params['host'] || hostaddr !== params['hostaddr'] || port !== params['port']
    const visits = (await listAddresses(params, hosts.filter(isOther))).filter(isOther).map(async (host) => {
      const address = `${host.hostaddr ?? host.host}:${host.port ?? 5432}`
      const options = { timeoutMs: STEP_TIMEOUT_MS, signal: AbortSignal.timeout(3 * STEP_TIMEOUT_MS) }
      await withClient(pinServer(params, host), options, (client) => visit(client, address)).catch((error: unknown) =>
        problems.push(`${address} (${messageOf(error)})`),
      )
    })
    await Promise.all(visits)
    problems.push(...nameOtherReplicas(clients, streamingNames))
  } catch (error) {
    problems.push(`the replicas, which could not be listed (${messageOf(error)})`)
  }
  const sql = `select pg_terminate_backend(pid) from pg_stat_activity where ${sessions}`
  const describe = (replica: string) =>
    `sessions may still read the old database on ${replica}. Once it has replayed the restore, run there: ${sql}`
  return { notes: notes.sort(), warnings: toWarnings('dependents', ...problems.map(describe)) }
}

interface ReplicaState {
  startedAt: string
  isStandby: boolean
  isStreaming: boolean
  /** The `application_name` that the replica streams with. Null if the login may not read it. */
  name: string | null
}

const REPLICA_SQL = `select ${START_TIME_SQL} as "startedAt", pg_is_in_recovery() as "isStandby", r.pid is not null as "isStreaming",
    coalesce(substring(r.conninfo from ' application_name=(\\S+)'), substring(r.conninfo from 'fallback_application_name=(\\S+)')) as name
  from (select) one left join pg_stat_wal_receiver r on true`

async function terminateOldSessions(replica: Client, oid: number, oldName: string): Promise<void> {
  const waitFor = (sql: string, ...values: unknown[]) =>
    becomesTrue(() => queryValue<boolean>(replica, sql, ...values), {
      timeoutMs: STEP_TIMEOUT_MS,
      label: 'the replica',
    })
  // Until the rename is replayed, clients would reconnect to the old database. The new name also confirms that this is
  // a replica of the server.
  if (!(await waitFor('select exists (select from pg_database where oid = $1 and datname = $2)', oid, oldName)))
    throw new Error('it has not replayed the restore')
  await queryRows(
    replica,
    `select pg_terminate_backend(pid) from pg_stat_activity a where datid = $1 and ${CAN_END_SESSION_SQL}`,
    oid,
  )
  if (
    !(await waitFor(
      `select not exists (select from pg_stat_activity a where datid = $1 and ${CAN_END_SESSION_SQL})`,
      oid,
    ))
  )
    throw new Error('its sessions did not end')
  if (
    await queryValue<boolean>(
      replica,
      `select exists (select from pg_stat_activity a where datid = $1 and not ${CAN_END_SESSION_SQL})`,
      oid,
    )
  )
    throw new Error('the login may not end the sessions of other roles')
}

/**
 * Describes the replication clients that are not among the finished replicas. Finished replicas without a name can only
 * be counted.
 */
function nameOtherReplicas(clients: ReplicationClient[], finished: (string | null)[]): string[] {
  const others = [...clients]
  let unmatched = 0
  for (const name of finished) {
    const matches = others.filter((client) => client.name === name)
    // Replicas often share the default name, which then does not tell which of them is finished.
    if (matches.length === 1) others.splice(others.indexOf(matches[0] as ReplicationClient), 1)
    else if (name === null || matches.length > 1) unmatched += 1
  }
  if (others.length <= unmatched) return []
  const names = others.map(({ name, address }) => (address ? `${name} at ${address}` : name)).join(', ')
  return [
    unmatched > 0
      ? `${others.length - unmatched} of the replicas ${names}`
      : `the replica${others.length > 1 ? 's' : ''} ${names}`,
  ]
}
