/** Prunes old snapshots on the nodes and selects obsolete WAL segments. */
import type { SnapshotExpiry } from '../../contract/results.ts'
import { parseDurationSeconds } from '../../core/duration.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverContext, SnapshotRetentionRequest } from '../driver.ts'
import { digestFiles, listingScript, parseListing } from './listing.ts'
import { runLongOnNode, runOnNode, shellLine, type RaftNode, listNodes, type RaftContext, getShellError } from './node.ts'
import { getInventoryValue } from './parts.ts'

/** Deletes snapshots that are older than `keep` and contained in a verified recovery point. Always keeps each node's newest snapshot. */
export async function expireSnapshots(
  { config }: RaftContext,
  { signal, onProgress }: DriverContext,
  { keep, good, dryRun }: SnapshotRetentionRequest,
): Promise<SnapshotExpiry> {
  const verifiedDigests = new Set(good.map((manifest) => getSnapshotDigest(manifest)))
  const found: SnapshotExpiry = { removed: 0, unproved: 0 }
  for (const node of listNodes(config)) {
    onProgress({ phase: `snapshots on ${node.name}` })
    // Skip unreachable nodes until the next run. The cluster may be running without them.
    if ((await getShellError(node, signal)) !== undefined) continue
    const folder = `${node.dataDir}/${config.folders.snapshots}`
    for (const name of await listOldSnapshots(node, folder, parseDurationSeconds(keep), signal)) {
      const files = parseListing(await runLongOnNode(node, listingScript(folder, name), { signal }))
      const isVerified = verifiedDigests.has(digestFiles(files))
      if (!isVerified) found.unproved += 1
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
