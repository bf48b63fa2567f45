/**
 * Driver for Raft clusters that have an admin API. Supports hot backups (a snapshot), cold backups (a snapshot and the
 * store, with writes paused) and point-in-time recovery. A restore writes to one node, and the other nodes replicate
 * from it.
 */
import type { Manifest } from '../../core/records/schemas.ts'
import type { BackupDueResult } from '../../driver-kit/capabilities.ts'
import type { Driver } from '../../driver-kit/driver.ts'
import { getInventoryValue } from './artifacts.ts'
import { backup } from './backup.ts'
import { type RaftJob, waitForLeader } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { planWalPruning, pruneSnapshots } from './prune.ts'
import { restore } from './restore.ts'
import { createStagedSnapshot, removeStagedSnapshot } from './snapshot.ts'
import { verify } from './verify.ts'
import { listRecoveryWindows, selectBaseBackup } from './wal.ts'

export const driver = ({ wal, keepSnapshots }: RaftClusterConfig): Driver<RaftClusterConfig> => ({
  increments: 'deltas',
  preflight,
  backup,
  restore,
  verify,
  inPlace,
  restoreOptions: ['time', 'endOfLog'],
  startsServers: true,
  programs: () => [
    { program: 'tar', purpose: 'unpacks snapshots' },
    { program: 'sha256sum', purpose: 'computes snapshot checksums' },
    { program: 'setsid', purpose: 'starts nodes that outlive the worker' },
  ],
  async mark(job) {
    const { node, metrics } = await waitForLeader(job)
    return { leader: node.name, index: String(metrics.appliedIndex), entries: String(metrics.totalEntries) }
  },
  snapshots: {
    create: createStagedSnapshot,
    remove: removeStagedSnapshot,
    isDue,
    prune: keepSnapshots ? pruneSnapshots : undefined,
  },
  pointInTime: { plan: selectBaseBackup, window: wal && listRecoveryWindows, planWalPruning },
})

/**
 * Reports whether a backup is due: true if the Raft log has grown by the configured `every.entries` since the newest
 * recovery point.
 */
async function isDue(job: RaftJob, newest: Manifest | undefined): Promise<BackupDueResult> {
  const every = job.config.every?.entries
  if (every === undefined) return { due: false, detail: 'every.entries is not set' }
  if (!newest) return { due: true, detail: 'there is no recovery point yet' }
  const { metrics } = await waitForLeader(job)
  const newEntries = metrics.totalEntries - Number(getInventoryValue(newest, 'snapshot', 'entries at most') ?? 0)
  // A lower count means that the cluster was restored, so no recovery point covers its new history.
  return {
    due: newEntries >= every || newEntries < 0,
    detail: `${newEntries} entries since ${newest.id} (threshold: ${every})`,
  }
}
