/** Driver for Raft clusters with an admin API, with hot and cold backups, point-in-time recovery and restore from a single node. */
import type { DriverContext, DriverDependencies, SnapshotRetentionRequest, SourceDriver } from '../driver.ts'
import { uploadBackup } from './capture.ts'
import { waitForLeader } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { checkBackupDue } from './due.ts'
import { createInPlaceRestore } from './live.ts'
import type { RaftContext } from './node.ts'
import { planWalPruning } from './old-log.ts'
import { expireSnapshots } from './old-snapshots.ts'
import { resumeOwnPause } from './pause.ts'
import { preflight } from './preflight.ts'
import { destroyScratch, restore } from './restore.ts'
import { createStagedSnapshot, removeStagedSnapshot } from './stage.ts'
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
    capabilities: { pointInTime: true, incremental: false, hostBound: true, parts: false, choices: ['to'] },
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
    capture: (context, request, sink) => uploadBackup(cluster, context, request, sink),
    restore(context, manifest, artifacts, { dir, to, choice }) {
      const until = to ?? (choice?.to === undefined ? undefined : { time: choice.to })
      return restore(cluster, context, manifest, artifacts, { dir, ...(until && { to: until }) })
    },
    verify: (context, manifest, target, options) => verify(cluster, context, manifest, target, options),
    live: createInPlaceRestore(cluster),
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
