/** Driver for Raft clusters with an admin API, with hot and cold backups, point-in-time recovery and restore from a single node. */
import type { Manifest } from '../../core/records.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import type { BackupDueResult, SnapshotRetentionRequest } from '../capabilities.ts'
import type { DriverContext } from '../../core/progress.ts'
import { uploadBackup } from './backup.ts'
import { type RaftContext, waitForLeader } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { createInPlaceRestore } from './in-place.ts'
import { expireSnapshots, planWalPruning } from './prune.ts'
import { getInventoryValue } from './artifacts.ts'
import { resumeOwnPause } from './pause-writes.ts'
import { preflight } from './preflight.ts'
import { destroyScratch, restore } from './restore.ts'
import { createStagedSnapshot, removeStagedSnapshot } from './snapshot.ts'
import { verify } from './verify.ts'
import { requireCurrentArchive, selectBaseBackup, openArchive, computeRecoveryWindows } from './wal.ts'

/** Creates the driver for one Raft cluster source. It contacts the nodes only when an operation runs. */
export async function createDriver(
  config: RaftClusterConfig,
  { source, archive }: Pick<DriverDependencies, 'source' | 'archive'>,
): Promise<SourceDriver> {
  const cluster: RaftContext = { config, source, ...(archive && { archive }) }
  return {
    kind: 'raft-cluster',
    capabilities: { pointInTime: true, incremental: false, hostBound: true, parts: false, restoreOptions: ['to'] },
    preflight: (context) => preflight(cluster, context),
    snapshot: (context, request) => createStagedSnapshot(cluster, context, request),
    async removeSnapshot(context, id) {
      await resumeOwnPause(cluster, context, id)
      await removeStagedSnapshot(cluster, id, context.signal)
    },
    async mark({ signal }) {
      const { node, metrics } = await waitForLeader(config, signal)
      return { leader: node.name, index: String(metrics.appliedIndex), entries: String(metrics.totalEntries) }
    },
    backup: (context, request, sink) => uploadBackup(cluster, context, request, sink),
    restore(context, manifest, artifacts, { dir, to, choice }) {
      const until = to ?? (choice?.to === undefined ? undefined : { time: choice.to })
      return restore(cluster, context, manifest, artifacts, { dir, ...(until && { to: until }) })
    },
    verify: (context, manifest, target, options) => verify(cluster, context, manifest, target, options),
    inPlace: createInPlaceRestore(cluster),
    async plan(to, manifests) {
      const base = await selectBaseBackup(cluster, to, manifests)
      return { label: base.id, timeline: 1, pointId: base.id }
    },
    ...(config.wal && { window: async () => computeRecoveryWindows(await openArchive(cluster, requireCurrentArchive(config))) }),
    planLog: (keeping) => planWalPruning(config, keeping),
    due: (context, newest) => checkBackupDue(config, context, newest),
    ...(config.keepSnapshots !== undefined && {
      expireSnapshots: (context: DriverContext, keeping: SnapshotRetentionRequest) => expireSnapshots(cluster, context, keeping),
    }),
    destroy: ({ dir }) => destroyScratch(dir),
  }
}

/** Reports whether at least `every.entries` entries were written since the newest recovery point. */
async function checkBackupDue(
  config: RaftClusterConfig,
  { signal }: DriverContext,
  newest: Manifest | undefined,
): Promise<BackupDueResult> {
  const every = config.every?.entries
  if (every === undefined) return { due: false, detail: 'the source has no every.entries' }
  if (!newest) return { due: true, detail: 'there is no recovery point yet' }
  const { metrics } = await waitForLeader(config, signal)
  const before = Number(getInventoryValue(newest, 'snapshot', 'entries at most') ?? 0)
  const newEntries = metrics.totalEntries - before
  const detail = `${newEntries} entries since ${newest.id}, of ${every}`
  // A lower count means that the cluster was restored, so no recovery point covers its new history.
  return { due: newEntries >= every || newEntries < 0, detail }
}
