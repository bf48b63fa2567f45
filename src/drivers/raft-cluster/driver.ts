/** Driver for Raft clusters with an admin API, with hot and cold backups, point-in-time recovery and restore from a single node. */
import type { Manifest } from '../../core/records.ts'
import type { BackupDueResult } from '../capabilities.ts'
import type { Driver } from '../driver.ts'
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
  preflight,
  backup,
  restore,
  verify,
  inPlace,
  restoreOptions: ['to'],
  startsServers: true,
  programs: () => [
    { program: 'tar', purpose: 'unpacks snapshots' },
    { program: 'sha256sum', purpose: 'compares snapshots' },
    { program: 'setsid', purpose: 'starts nodes that a worker may leave running' },
  ],
  async mark(job) {
    const { node, metrics } = await waitForLeader(job)
    return { leader: node.name, index: String(metrics.appliedIndex), entries: String(metrics.totalEntries) }
  },
  snapshots: { create: createStagedSnapshot, remove: removeStagedSnapshot, isDue, prune: keepSnapshots ? pruneSnapshots : undefined },
  pointInTime: { plan: selectBaseBackup, window: wal && listRecoveryWindows, planWalPruning },
})

/** Reports whether at least `every.entries` entries were written since the newest recovery point. */
async function isDue(job: RaftJob, newest: Manifest | undefined): Promise<BackupDueResult> {
  const every = job.config.every?.entries
  if (every === undefined) return { due: false, detail: 'the source has no every.entries' }
  if (!newest) return { due: true, detail: 'there is no recovery point yet' }
  const { metrics } = await waitForLeader(job)
  const newEntries = metrics.totalEntries - Number(getInventoryValue(newest, 'snapshot', 'entries at most') ?? 0)
  // A lower count means that the cluster was restored, so no recovery point covers its new history.
  return { due: newEntries >= every || newEntries < 0, detail: `${newEntries} entries since ${newest.id}, of ${every}` }
}
