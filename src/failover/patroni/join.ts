/** Returns the other nodes of a fenced Patroni cluster to service, once one node streams from the primary site. */
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { callPatroni, readClusterConfig, readMember } from '../../postgres/patroni/api.ts'
import { awaitReplica } from '../../postgres/patroni/replicas.ts'
import { hasCanary, writeCanary } from '../checks/canary.ts'
import { raiseEpoch } from '../epoch.ts'
import { runSupervisorCommand, unblockStart } from '../fence/fence-site.ts'
import { createDataDirectory, hasCluster } from '../rebuild/standby.ts'
import { removePromotionIntents } from '../promotion-records.ts'
import { findLeader, type Site } from '../site.ts'
import type { PatroniSite } from './cluster.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import { isStartBlocked, readSiteControlData } from '../control-data.ts'
import { tryFindDivergence } from '../rebuild/divergence.ts'

/** Longer than Patroni's default `ttl`, for which the leader key of a fenced node remains. */
const ELECTION_TIMEOUT_MS = 45_000

/**
 * Starts a node as a replica of its standby cluster, and waits until a row from the primary site arrives there.
 * Idempotent.
 *
 * @returns True if Patroni had to copy the node again.
 * @throws STANDBY_UNHEALTHY if the cluster is not a standby cluster with a leader, or the row does not arrive.
 */
export async function joinCluster(
  node: PatroniSite,
  primary: Site,
  epoch: number,
  onProgress: (phase: string) => void,
): Promise<boolean> {
  if (!(await hasCluster(node))) await createDataDirectory(node)
  await raiseEpoch(node, epoch)
  await awaitStandbyLeader(await findLeader(node))
  await removePromotionIntents(node, epoch)
  const hasDiverged = await isAheadOfFork(node, primary)
  await unblockStart(node, epoch)
  for (const verb of ['unmask', 'start'] as const) await runSupervisorCommand(node, epoch, verb)
  const marker = await writeCanary(primary, { epoch, note: `node ${node.host} streams` })
  return awaitReplica(node, { isFollowing: () => hasCanary(node, marker), hasDiverged, onProgress })
}

/** Returns true if a fenced node has replayed or written WAL that the primary lacks. */
async function isAheadOfFork(node: Site, primary: Site): Promise<boolean> {
  const fork =
    (await isStartBlocked(node)) && (await tryFindDivergence(node, primary).catch(ignoreErrorCodes('NOT_READY')))
  if (!fork) return false
  const { checkpointLsn, raw } = await readSiteControlData(node)
  return [checkpointLsn, raw['Minimum recovery ending location'] ?? '0/0'].some(
    (lsn) => parseLsn(lsn) > parseLsn(fork.lsn),
  )
}

/**
 * Waits until the node that streams from the primary site holds the leader key, so that a diverged node cannot take it.
 */
async function awaitStandbyLeader(leader: PatroniSite): Promise<void> {
  const refuse = (reason: string) =>
    errors.standbyUnhealthy(`Cannot start the other nodes of ${leader.name}: ${reason}`, {
      object: leader.name,
      next: `read the log of Patroni on ${leader.host}, then run: holdfast standby rebuild <group>`,
    })
  if (!(await readClusterConfig(leader)).standby_cluster) throw refuse('it is not a standby cluster')
  const isLeader = async () => (await callPatroni(leader, 'GET', '/standby-leader')).ok
  const wait = () =>
    becomesTrue(isLeader, { timeoutMs: ELECTION_TIMEOUT_MS, everyMs: 250, label: 'a leader', signal: leader.signal })
  if (await wait()) return

  // Patroni compares a rewound node with the position of the former leader, and may find it too far behind.
  const json = { candidate: (await readMember(leader)).patroni?.name }
  await callPatroni(leader, 'POST', '/failover', { json, timeoutMs: ELECTION_TIMEOUT_MS })
  if (!(await wait())) throw refuse(`Patroni does not make ${leader.host} its standby leader`)
}
