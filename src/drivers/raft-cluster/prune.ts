/** Prunes old snapshots on the nodes and selects obsolete WAL segments. */
import type { SnapshotExpiry } from '../../contract/results.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { findEntryGaps, planLogExpiry } from '../../core/log-segments.ts'
import type { Manifest } from '../../core/records.ts'
import type { LogRetentionPlan, LogRetentionRequest, SnapshotRetentionRequest } from '../capabilities.ts'
import type { DriverContext } from '../../core/progress.ts'
import { runLongOnNode, runOnNode, shellLine, type RaftNode, listNodes, type RaftContext, getShellError } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { digestFiles, getInventoryValue, listingScript, parseListing } from './artifacts.ts'
import { getArchiveName, getSegmentPattern, parseSegments } from './wal.ts'

/** Deletes snapshots that are older than `keep` and contained in a verified recovery point. Always keeps each node's newest snapshot. */
export async function expireSnapshots(
  { config }: RaftContext,
  { signal, onProgress }: DriverContext,
  { keep, verified, dryRun }: SnapshotRetentionRequest,
): Promise<SnapshotExpiry> {
  const verifiedDigests = new Set(verified.map((manifest) => getSnapshotDigest(manifest)))
  const found: SnapshotExpiry = { removed: 0, unverified: 0 }
  for (const node of listNodes(config)) {
    onProgress({ phase: `snapshots on ${node.name}` })
    // Skip unreachable nodes until the next run. The cluster may be running without them.
    if ((await getShellError(node, signal)) !== undefined) continue
    const folder = `${node.dataDir}/${config.folders.snapshots}`
    for (const name of await listOldSnapshots(node, folder, parseDurationSeconds(keep), signal)) {
      const files = parseListing(await runLongOnNode(node, listingScript(folder, name), { signal }))
      const isVerified = verifiedDigests.has(digestFiles(files))
      if (!isVerified) found.unverified += 1
      else if (!dryRun) await runOnNode(node, shellLine('rm', '-rf', '--', `${folder}/${name}`), { signal })
      if (isVerified) found.removed += 1
    }
  }
  return found
}

/** Returns the digest of a recovery point's snapshot files, as `digestFiles` computes it. */
const getSnapshotDigest = (manifest: Manifest) => getInventoryValue(manifest, 'snapshot', 'sha256')

async function listOldSnapshots(node: RaftNode, folder: string, keepSeconds: number, signal: AbortSignal): Promise<string[]> {
  const output = await runOnNode(
    node,
    `if [ -d ${shellLine(folder)} ]; then date +%s; ${shellLine('find', folder, '-mindepth', '1', '-maxdepth', '1', '-printf', '%T@ %f\\n')}; fi`,
    { signal },
  )
  const [now = '0', ...lines] = output.split('\n').filter((text) => text !== '')
  const all = lines.map((text) => ({ at: Number(text.slice(0, text.indexOf(' '))), name: text.slice(text.indexOf(' ') + 1) }))
  // Keep the newest snapshot by name and the newest by time, because the node cannot start without its latest snapshot.
  const newest = [
    all
      .map(({ name }) => name)
      .sort()
      .at(-1),
    [...all].sort((a, b) => a.at - b.at).at(-1)?.name,
  ]
  return all.filter(({ at, name }) => Number(now) - at > keepSeconds && !newest.includes(name)).map(({ name }) => name)
}

/** Selects the WAL segments to prune: the segments that precede the oldest recovery point that uses the archive. */
export function planWalPruning(
  { wal }: Pick<RaftClusterConfig, 'wal'>,
  { archive, held, points, before }: LogRetentionRequest,
): LogRetentionPlan {
  const [oldest] = points
    .filter((manifest) => getInventoryValue(manifest, 'wal', 'archive') === archive)
    .sort((a, b) => getLastEntry(a) - getLastEntry(b) || (a.id < b.id ? -1 : 1))
  // Keep the current archive even if no recovery point uses it yet. An unused archive from before a restore can be pruned entirely.
  if (!oldest && wal && getArchiveName(wal) === archive) return { go: [], left: 'no recovery point uses it yet' }
  const segments = parseSegments(getSegmentPattern(wal), held)
  const { go, needed } = planLogExpiry(segments, oldest ? getLastEntry(oldest) : Number.POSITIVE_INFINITY, before)
  const gaps = oldest ? findEntryGaps(segments, getLastEntry(oldest)) : []
  return {
    go,
    ...(oldest && needed > 0 && { needed: { segments: needed, by: oldest.id } }),
    ...(oldest && gaps.length > 0 && { missing: { gaps, after: oldest.id } }),
  }
}

/** Returns the last entry in a recovery point. Defaults to 0, so that all segments are kept. */
const getLastEntry = (manifest: Manifest): number => Number(getInventoryValue(manifest, 'snapshot', 'index') ?? 0)
