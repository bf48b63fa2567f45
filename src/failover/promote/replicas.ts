/**
 * Checks that the replicas of a promoted standby follow it onto its new timeline. Uses only `pg_stat_replication` of
 * the promoted server, because Holdfast has no login on those replicas.
 *
 * @see https://www.postgresql.org/docs/current/warm-standby.html#CASCADING-REPLICATION
 */
import { join } from 'node:path'
import {
  type CascadingReplica,
  describeReplicas,
  type ReadinessCheck,
  type ReplicaStatus,
} from '../../contract/failover.ts'
import { messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import { IS_REPLICA_SQL } from '../../postgres/restore/replica-sessions.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { ensureEpochFolder, epochFolder } from '../epoch.ts'
import { querySite, type Site } from '../site.ts'

/** The replicas that a site had before its promotion to `timeline`, which begins at `forkLsn`. */
export interface PromotedReplicas {
  timeline: number
  forkLsn: string
  replicas: CascadingReplica[]
}

/** `haveFollowed` is set once all replicas were seen on the new timeline. They may be retired from then on. */
type ReplicaRecord = PromotedReplicas & { haveFollowed?: boolean }

const recordPath = (site: Site) => join(epochFolder(site), 'replicas.json')
const openRecord = (site: Site) => openJournal<ReplicaRecord>(recordPath(site))

/** `isHidden` is true if the login lacks `pg_read_all_stats`. */
type WalSender = CascadingReplica & { replayedLsn: string | null; isHidden: boolean }

/** A client that reports no replay position only stores WAL. The group's slot belongs to the other site. */
const SENDERS_SQL = `select r.application_name as name, host(r.client_addr) as address, s.slot_name as slot,
    r.replay_lsn::text as "replayedLsn", r.state is null as "isHidden"
  from pg_stat_replication r join pg_stat_activity a using (pid) left join pg_replication_slots s on s.active_pid = r.pid
  where ${IS_REPLICA_SQL} and (r.state is null or r.replay_lsn is not null) and s.slot_name is distinct from $1
  order by 1, 2, r.replay_lsn desc`

const listSenders = (site: Site) => querySite<WalSender>(site, SENDERS_SQL, site.database.slot)

/**
 * Lists the replicas that stream from a site, except the group's other site.
 *
 * @throws SOURCE_UNREACHABLE if the site does not answer.
 */
export const listReplicas = async (site: Site): Promise<CascadingReplica[]> =>
  (await listSenders(site)).map(({ name, address, slot }) => ({ name, address, slot }))

/** A slot identifies a replica even if its address changes. */
const isSameReplica = (replica: CascadingReplica, sender: WalSender) =>
  replica.slot === null
    ? replica.name === sender.name && (replica.address ?? sender.address) === sender.address
    : replica.slot === sender.slot

async function readStatuses(site: Site, { replicas, forkLsn }: PromotedReplicas): Promise<ReplicaStatus[]> {
  const senders = await listSenders(site)
  return replicas.map((replica) => {
    // Replicas can share their name and address, so each sender counts once.
    const index = senders.findIndex((sender) => isSameReplica(replica, sender))
    const [sender] = index < 0 ? [] : senders.splice(index, 1)
    if (!sender) return { ...replica, state: 'disconnected' }
    if (sender.replayedLsn === null)
      return { ...replica, state: 'unknown', reason: `the role ${site.database.user} lacks pg_read_all_stats` }

    // A connection is no evidence: a replica with damaged WAL can stay connected, and never replay it.
    return { ...replica, state: parseLsn(sender.replayedLsn) > parseLsn(forkLsn) ? 'following' : 'behind' }
  })
}

const isFollowing = ({ state }: ReplicaStatus) => state === 'following'

/**
 * Waits until each replica has replayed WAL of the new timeline, and records them for `checkPromotedReplicas`. Must run
 * on the host of the promoted site. Idempotent.
 *
 * @returns The last state of each replica, at the latest after `timeoutMs`.
 */
export async function awaitReplicas(
  site: Site,
  promoted: PromotedReplicas,
  timeoutMs: number,
): Promise<ReplicaStatus[]> {
  await ensureEpochFolder(site)
  await openRecord(site).write(promoted)

  const toUnknown = (reason: string) =>
    promoted.replicas.map((replica): ReplicaStatus => ({ ...replica, state: 'unknown', reason }))
  let statuses = toUnknown(`${site.name} did not answer`)
  const isSettled = async () => {
    const found = await readStatuses(site, promoted).catch((error: unknown) => messageOf(error))
    statuses = typeof found === 'string' ? toUnknown(found) : found
    return typeof found !== 'string' && found.every(({ state }) => state === 'following' || state === 'unknown')
  }
  await becomesTrue(isSettled, { timeoutMs, everyMs: 500, label: 'the replicas', signal: site.signal })

  if (statuses.every(isFollowing)) await openRecord(site).write({ ...promoted, haveFollowed: true })
  return statuses
}

/**
 * Checks the replicas that a primary had before its promotion to `timeline`. The check fails until all of them have
 * followed it. Must run on the site's host. Never throws.
 *
 * @returns Undefined if no replicas are recorded for that promotion.
 */
export async function checkPromotedReplicas(site: Site, timeline?: number): Promise<ReadinessCheck | undefined> {
  const check = { id: 'promoted-replicas', name: `replicas of ${site.name}`, blocking: false }
  try {
    const record = await openRecord(site).read()
    if (!record || record.timeline !== timeline) return undefined
    const statuses = await readStatuses(site, record)
    const detail = describeReplicas(site.name, statuses)
    if (statuses.every(isFollowing)) {
      if (!record.haveFollowed) await openRecord(site).write({ ...record, haveFollowed: true })
      return { ...check, ok: true, detail }
    }

    const isBroken =
      !record.haveFollowed && statuses.some(({ state }) => state === 'behind' || state === 'disconnected')
    const forget = `To end this check, run on ${site.host}: rm ${quoteShellArg(recordPath(site))}`
    return { ...check, ok: !isBroken, isAdvice: !isBroken, detail: `${detail}. ${forget}` }
  } catch (error) {
    return { ...check, ok: false, detail: `cannot check them: ${messageOf(error)}` }
  }
}
