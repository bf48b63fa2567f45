/**
 * Finds and disconnects the replication clients of a primary other than the group's standby: change data capture,
 * pg_receivewal, further standbys and base backups. A clean shutdown waits until each of them has confirmed the last
 * WAL, which would prolong a planned switch.
 *
 * @see https://www.postgresql.org/docs/current/warm-standby.html#STREAMING-REPLICATION
 */
import type { ReadinessCheck } from '../../contract/failover.ts'
import { WAL_RECEIVER_NAME } from '../../contract/wal-stream.ts'
import { type Client, queryRows } from '../../postgres/connection/client.ts'
import { processExists, sendSignal } from '../../util/process/procfs.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { isPatroni } from '../patroni/cluster.ts'
import { listMemberSlots } from '../../postgres/patroni/api.ts'
import { listNodes, listSitePids, querySite, type Site, withSite } from '../site.ts'
import { requestShutdown } from './stop-server.ts'

/** A client of the replication protocol. `pid` identifies its WAL sender on the primary. */
interface ReplicationClient {
  pid: number
  name: string
  address: string
  kind: 'logical' | 'physical' | 'base backup'
  slot: string | null
}

const CLIENTS_SQL = `select r.pid, coalesce(nullif(r.application_name, ''), r.usename) as name, s.slot_name as slot,
    coalesce(host(r.client_addr), 'a local socket') as address,
    case when r.state = 'backup' then 'base backup' when a.datid is null then 'physical' else 'logical' end as kind
  from pg_stat_replication r join pg_stat_activity a using (pid) left join pg_replication_slots s on s.active_pid = r.pid
  order by name, r.pid`

const DISCONNECT_TIMEOUT_MS = 2_000

/**
 * Returns a note that names the primary's other replication clients and says what a switch does to them. Empty if there
 * are none.
 */
export async function checkReplicationClients(primary: Site, standby: Site): Promise<ReadinessCheck[]> {
  const ofMembers = isPatroni(primary) ? await listMemberSlots(listNodes(primary)) : []
  const all = await withSite(primary, (session) => listOtherClients(session, standby))
  // Holdfast's own receivers follow the primary by themselves.
  const receivers = (primary.streamSlots ?? []).map((slot) => `${WAL_RECEIVER_NAME} ${slot}`)
  const clients = all.filter(({ name, slot }) => !ofMembers.includes(slot ?? '') && !receivers.includes(name))
  if (clients.length === 0) return []
  const detail =
    `the switch disconnects ${clients.map(describeClient).join(', ')} from ${primary.name}. ` +
    `Clients must reconnect to ${standby.name}, and a base backup must be started again`
  return [{ id: 'replication-clients', name: 'replication clients', ok: true, blocking: false, isAdvice: true, detail }]
}

/**
 * Disconnects the other replication clients of a primary that is about to be stopped. If there are any, the server
 * first stops accepting connections, so that they cannot reconnect. That cannot be undone: the caller must stop the
 * server next.
 *
 * @returns A description of each client that was disconnected.
 * @throws SOURCE_UNREACHABLE if the primary does not accept a connection.
 */
export function disconnectReplicationClients(primary: Site, standby: Site, epoch: number): Promise<string[]> {
  return withSite(primary, async (session) => {
    if ((await listOtherClients(session, standby)).length === 0) return []
    if (!(await requestShutdown(primary, epoch, 'smart'))) return []
    // Lists the clients again, because only now can none connect or reconnect.
    const [clients, serverPids] = await Promise.all([listOtherClients(session, standby), listSitePids(primary)])
    let remaining = clients.map(({ pid }) => pid).filter((pid) => serverPids.includes(pid))
    // A signal needs no database privilege, unlike pg_terminate_backend. It is repeated, because after the first one a
    // WAL sender can block while it sends its error message to a client that does not read.
    const haveExited = async () => {
      remaining = remaining.filter(processExists)
      for (const pid of remaining) sendSignal(pid, 'SIGTERM')
      return remaining.length === 0
    }
    await becomesTrue(haveExited, {
      timeoutMs: DISCONNECT_TIMEOUT_MS,
      everyMs: 10,
      label: 'the WAL senders',
      signal: primary.signal,
    })
    return clients.filter(({ pid }) => !remaining.includes(pid)).map(describeClient)
  })
}

/**
 * Lists the primary's replication clients, except any that may be the standby. Names and addresses are not unique, so
 * the standby is recognized by the slot that it reports. If it reports nothing, every physical client may be the
 * standby.
 */
async function listOtherClients(primary: Client, standby: Site): Promise<ReplicationClient[]> {
  const clients = await queryRows<ReplicationClient>(primary, CLIENTS_SQL)
  const physical = clients.filter(({ kind }) => kind === 'physical')
  const sql = "select slot_name as slot from pg_stat_wal_receiver where status = 'streaming'"
  const [receiver] = physical.length > 1 ? await querySite<{ slot: string | null }>(standby, sql).catch(() => []) : []
  return clients.filter(({ kind, slot }) => kind !== 'physical' || (receiver !== undefined && slot !== receiver.slot))
}

const describeClient = ({ name, kind, address, slot }: ReplicationClient): string =>
  `${name} (${kind}, from ${address}${slot === null ? '' : `, slot ${slot}`})`
