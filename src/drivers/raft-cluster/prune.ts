/** Prunes old snapshots on the nodes and selects obsolete WAL segments. */
import type { SnapshotExpiry } from '../../contract/results.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { findEntryGaps } from '../../core/wal/entry-ranges.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { WalPruneRequest, SnapshotRetentionRequest } from '../../driver-kit/capabilities.ts'
import { digestFiles, getInventoryValue, listNodeFiles, SNAPSHOTS_DIR } from './artifacts.ts'
import { type Cluster, listReachableNodes, type RaftJob, type RaftNode, runOnNode, sh } from './client.ts'
import { getArchiveName, parseSegments } from './wal.ts'
import { planArchivePruning, type WalPrunePlan } from '../../core/wal/wal-retention.ts'

/**
 * Deletes snapshots that are older than `keep` and contained in a verified recovery point. Always keeps each node's
 * newest snapshot. Unreachable nodes are skipped until the next run.
 */
export async function pruneSnapshots(
  job: RaftJob,
  { keep, verified, dryRun }: SnapshotRetentionRequest,
): Promise<SnapshotExpiry> {
  const verifiedDigests = new Set(verified.map((manifest) => getInventoryValue(manifest, 'snapshot', 'sha256')))
  const result: SnapshotExpiry = { removed: 0, unverified: 0 }
  for (const node of await listReachableNodes(job)) {
    job.onProgress({ phase: `snapshots on ${node.name}` })
    const folder = `${node.dataDir}/${SNAPSHOTS_DIR}`
    for (const name of await listOldSnapshots(node, folder, parseDurationSeconds(keep))) {
      const isVerified = verifiedDigests.has(digestFiles(await listNodeFiles(node, folder, name)))
      if (isVerified && !dryRun) await runOnNode(node, sh`rm -rf -- ${folder}/${name}`)
      result[isVerified ? 'removed' : 'unverified'] += 1
    }
  }
  return result
}

async function listOldSnapshots(node: RaftNode, folder: string, keepSeconds: number): Promise<string[]> {
  const output = await runOnNode(
    node,
    sh`if [ -d ${folder} ]; then date +%s; find ${folder} -mindepth 1 -maxdepth 1 -printf '%T@ %f\\n'; fi`,
  )
  const [now = '0', ...lines] = output.split('\n').filter(Boolean)
  const snapshots = lines.map((line) => ({ at: Number.parseFloat(line), name: line.slice(line.indexOf(' ') + 1) }))
  // Keep the newest snapshot by name and the newest by time, because the node cannot start without its latest snapshot.
  const newest = [
    snapshots.toSorted((a, b) => (a.name < b.name ? -1 : 1)).at(-1),
    snapshots.toSorted((a, b) => a.at - b.at).at(-1),
  ]
  return snapshots
    .filter((snapshot) => Number(now) - snapshot.at > keepSeconds && !newest.includes(snapshot))
    .map(({ name }) => name)
}

/**
 * Selects the archived Raft log (WAL) segments to delete. A restore replays only the log written after a backup, so
 * segments older than the oldest backup are not needed. Also reports gaps in the log that is still needed.
 */
export function planWalPruning(
  { config: { wal } }: Cluster,
  { archive, files, points, before }: WalPruneRequest,
): WalPrunePlan {
  const [oldest] = points
    .filter((manifest) => getInventoryValue(manifest, 'wal', 'archive') === archive)
    .sort((a, b) => getLastEntry(a) - getLastEntry(b) || (a.id < b.id ? -1 : 1))
  const segments = parseSegments(files)
  const plan = planArchivePruning(
    segments.map((segment) => ({ ...segment, position: segment.last })),
    {
      before,
      oldest: oldest && { id: oldest.id, position: getLastEntry(oldest) + 1 },
      isCurrent: wal !== undefined && getArchiveName(wal) === archive,
    },
  )
  const gaps = oldest ? findEntryGaps(segments, getLastEntry(oldest)) : []
  return oldest && gaps.length > 0 ? { ...plan, missing: { gaps, after: oldest.id } } : plan
}

/**
 * Returns the index of the last Raft log entry that a backup contains. Returns 0 if the index is unknown, which makes
 * pruning keep all log segments.
 */
const getLastEntry = (manifest: Manifest): number => Number(getInventoryValue(manifest, 'snapshot', 'index') ?? 0)
