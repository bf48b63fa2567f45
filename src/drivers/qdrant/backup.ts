/**
 * Backs up Qdrant: stores the snapshots in the repository, exports the points and builds the inventory for
 * verification.
 */
import { Readable } from 'node:stream'
import { errors, messageOf } from '../../core/errors.ts'
import { createOmissions, type OmissionCollector, type OmissionReason, VANISHED } from '../../core/points/omissions.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import type { Warning } from '../../core/warnings.ts'
import { sumFacts } from '../../driver-kit/manifest.ts'
import { type CollectionNote, readNotes, type SnapshotNote } from './backup-notes.ts'
import { getHttpStatus, openNodes, type QdrantNodes } from './client.ts'
import { getCollectionInfo, hasCollection } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { waitForQueuedUpdates } from './detect-writes.ts'
import { ALIASES, collectionInventoryKey, exportInventoryKey, partName } from './manifest.ts'
import { openReader, type PointReader } from './read-points.ts'
import {
  type CollectionContent,
  canonicalJson,
  createContentDigest,
  digestJson,
  digestPoints,
  filterUnchangedPoints,
  toJsonLine,
  toUpsertPoint,
} from './sample-points.ts'
import { getDenseVectors } from './settings.ts'
import { formatShardKey, getShardLayout, groupShards } from './shards.ts'
import { downloadSnapshot } from './snapshot-transfer.ts'

/** A backup job with its nodes, and the results that it has collected so far. */
interface Upload extends BackupJob<QdrantSourceConfig> {
  nodes: QdrantNodes
  artifacts: Artifact[]
  inventory: Inventory
  warnings: Warning[]
  omissions: OmissionCollector
}

export async function backup(job: BackupJob<QdrantSourceConfig>): Promise<BackupOutput> {
  const nodes = await openNodes(job)
  const { id, snapshot: handle = {} } = job.request
  const allNotes = typeof handle['notes'] === 'string' ? await readNotes(nodes[0], handle['notes']) : undefined
  if (!allNotes)
    throw errors.notFound(`Cannot upload ${id}: its snapshots are no longer on ${nodes[0].url}`, {
      object: id,
      next: 'start the backup again',
    })
  const notes = allNotes.filter(({ attempt }) => attempt === handle['attempt'])
  const omissions = createOmissions()
  for (const note of notes) if (note.kind === 'omission') omissions.add(note.reason, note.names)
  const warnings = notes.filter((note) => note.kind === 'warning').map(({ warning }) => warning)
  const snapshots = notes.filter((note) => note.kind === 'snapshot').filter(({ created }) => created)
  // The notes arrive in the order of their random IDs.
  snapshots.sort((a, b) => (a.shard ?? 0) - (b.shard ?? 0))
  const collections = notes
    .filter((note) => note.kind === 'collection')
    .sort((a, b) => (a.collection < b.collection ? -1 : 1))

  const aliases = notes.find((note) => note.kind === 'aliases')?.aliases ?? []
  const artifacts = [
    await job.sink.storeBytes({
      part: ALIASES,
      role: ALIASES,
      required: true,
      bytes: Buffer.from(canonicalJson(aliases)),
    }),
  ]
  const inventory: Inventory = { aliases: { count: aliases.length, digest: digestJson(aliases) } }
  const upload: Upload = { ...job, nodes, artifacts, inventory, warnings, omissions }
  for (const note of collections) {
    const ownSnapshots = snapshots.filter(({ collection }) => collection === note.collection)
    await storeCollection(upload, note, ownSnapshots).catch(async (error: unknown) => {
      if (getHttpStatus(error) !== 404) throw error
      // If the collection still exists, a shard key may have been deleted. The next attempt leaves that key out.
      const hasKeys = note.settings.config.params.sharding_method === 'custom'
      if (await hasCollection(nodes[0], note.collection))
        throw hasKeys ? errors.sourceUnreachable(messageOf(error), { object: note.collection, cause: error }) : error
      omissions.add(VANISHED, [note.collection])
    })
  }
  const times = snapshots.map(({ sentAt }) => sentAt).sort()
  return {
    artifacts,
    inventory,
    consistency: {
      time: times[0] ?? new Date().toISOString(),
      // Collections are snapshotted one after another. This is the time of the last snapshot request.
      ...(times.length > 0 && { until: times.at(-1) }),
      nodes: [...new Map(snapshots.map(({ node, peer }) => [peer, { node, peer }])).values()],
    },
    counts: { points: sumFacts(inventory, collectionInventoryKey(''), 'points', 'points from') },
    sizeBytes: artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0),
    fileCount: artifacts.length,
    warnings,
    omissions: omissions.list(),
  }
}

/**
 * Uploads the snapshots, settings, sample and export of one collection. The collection is added to the backup's results
 * only after all uploads succeed, because it may be deleted meanwhile.
 */
async function storeCollection(upload: Upload, note: CollectionNote, snapshots: SnapshotNote[]): Promise<void> {
  const { collection, content: before } = note
  const artifacts: Artifact[] = []
  // The snapshots of a deleted shard key cannot be downloaded, and keys created after the snapshots are not part of the
  // recovery point.
  const keys = new Set((await getShardLayout(upload.nodes[0], collection)).shards.map(({ key }) => formatShardKey(key)))
  const shards = note.settings.shards.filter(({ key }) => keys.has(formatShardKey(key)))
  const vanished = groupShards(note.settings.shards.filter((shard) => !shards.includes(shard)))
  for (const snapshot of snapshots)
    if (snapshot.shard === undefined || shards.some(({ id }) => id === snapshot.shard))
      artifacts.push(await storeSnapshot(upload, snapshot))
  const partitions = groupShards(shards).map(({ key }) => ({ collection, key }))
  const reader = await openReader(upload.nodes[0], collection, partitions)
  const { content: after, exported } = await scanPoints(upload, note, reader)
  // Keep only the sample points that are the same before and after the snapshot.
  const sample = filterUnchangedPoints(await reader.get(note.sample), note.sample)
  const store = (role: 'config' | 'sample', text: string) =>
    upload.sink.storeBytes({ part: partName(collection, role), role, required: true, bytes: Buffer.from(text) })
  artifacts.push(await store('config', canonicalJson({ ...note.settings, shards })))
  if (sample.length > 0) artifacts.push(await store('sample', sample.map(toJsonLine).join('')))

  // Without write counters, the scans before and after the snapshot must agree.
  const hasChanged =
    note.isBusy ?? (sample.length < note.sample.length || (before && canonicalJson(before) !== canonicalJson(after)))
  const isBusy = hasChanged || vanished.length > 0
  const range = { 'points from': vanished.length > 0 ? 0 : note.from, 'points to': note.to }
  if (isBusy || !before) {
    const message = describeLimitedVerification(upload.config, collection, isBusy, exported !== undefined)
    upload.warnings.push({ id: isBusy ? 'source-changed' : 'not-checked', message })
  }
  upload.inventory[collectionInventoryKey(collection)] = {
    ...(isBusy ? range : (before ?? { points: note.from })),
    sampled: sample.length,
  }
  upload.omissions.add(
    VANISHED,
    vanished.map(({ key }) => `the shard key ${formatShardKey(key)} of ${collection}`),
  )
  upload.artifacts.push(...artifacts, ...(exported ? [exported] : []))
  if (exported) upload.inventory[exportInventoryKey(collection)] = { ...after }
}

function describeLimitedVerification(
  { compare }: QdrantSourceConfig,
  collection: string,
  isBusy: boolean,
  hasExport: boolean,
): string {
  const ofExport = hasExport ? '. Its export is compared completely' : ''
  return isBusy
    ? `${collection} changed during the backup, so a verification compares its snapshot only roughly${ofExport}`
    : `${collection} has more than ${compare.digestUpTo} points, so a verification compares only their number and a sample. To compare all points, raise compare.digestUpTo`
}

async function storeSnapshot({ nodes, sink, onProgress }: Upload, note: SnapshotNote): Promise<Artifact> {
  const { collection, created, peer, shard } = note
  const node = nodes.find(({ url }) => url === note.node)
  if (!node || !created)
    throw errors.sourceUnfit(`${note.node} is no longer a node of the source`, { object: note.node })
  onProgress({ phase: `snapshot of ${collection}`, totalBytes: created.size })
  const part = partName(collection, 'snapshot', shard)
  const artifact = await downloadSnapshot(node, note, created, (stream) =>
    sink.storeChunked({ part, role: 'snapshot', required: true, stream }),
  )
  return {
    ...artifact,
    snapshot: created.name,
    ...(created.checksum && { sha256: created.checksum }),
    peer,
    ...(shard !== undefined && { shard }),
  }
}

const STILL_QUEUED: OmissionReason = {
  id: 'queued-updates',
  cause: 'unavailable',
  reason: 'Qdrant acknowledged them but did not apply them in time, so only the snapshots have them',
  next: 'Back up again when the update queue is shorter, or raise timeouts.request',
}

/**
 * Stores the export, if it is enabled. Returns the digests of the points, if the export or the detection of changes
 * needs a scan.
 */
async function scanPoints(
  upload: Upload,
  note: CollectionNote,
  reader: PointReader,
): Promise<{ content?: CollectionContent; exported?: Artifact }> {
  const { collection } = note
  const { enabled, optional, batchSize } = upload.config.export
  const onPoints = (points: number) =>
    upload.onProgress({ phase: `read ${points} of ${note.to} points of ${collection}` })
  const digest = createContentDigest()
  async function* exportLines() {
    for await (const point of reader.scroll(batchSize, onPoints)) {
      digest.add(point)
      yield toJsonLine(toUpsertPoint(point))
    }
  }
  if (enabled) {
    try {
      const isCurrent = await waitForQueuedUpdates(upload.nodes, collection)
      const deferred = await countDeferredPoints(upload, note)
      const stream = Readable.from(exportLines(), { objectMode: false })
      const exported = await upload.sink.storeChunked({
        part: partName(collection, 'export'),
        role: 'export',
        required: !optional,
        stream,
      })
      addExportOmissions(upload.omissions, note, Math.max(deferred, await countDeferredPoints(upload, note)))
      if (!isCurrent) upload.omissions.add(STILL_QUEUED, [`queued updates in the export of ${collection}`])
      return { content: digest.content(), exported }
    } catch (error) {
      if (!optional || upload.signal.aborted || getHttpStatus(error) === 404) throw error
      upload.omissions.add({ id: 'export-failed', cause: 'unavailable', reason: messageOf(error) }, [
        `the export of ${collection}`,
      ])
    }
  }
  return {
    content:
      note.isBusy === undefined && note.content ? await digestPoints(reader.scroll(batchSize, onPoints)) : undefined,
  }
}

/** Returns the number of points that Qdrant has stored, but hides from reads until they are indexed. */
async function countDeferredPoints({ nodes }: Upload, { collection, settings }: CollectionNote): Promise<number> {
  if (!settings.config.optimizer_config.prevent_unoptimized) return 0
  return Number((await getCollectionInfo(nodes[0], collection)).update_queue?.deferred_points ?? 0)
}

/** Records the data that only the snapshots contain. */
function addExportOmissions(
  omissions: OmissionCollector,
  { collection, settings }: CollectionNote,
  deferred: number,
): void {
  const reason = 'deferred by prevent_unoptimized, so only the snapshots have them'
  const next = 'Back up again after Qdrant has indexed them'
  if (deferred > 0)
    omissions.add({ id: 'deferred-points', cause: 'unavailable', reason, next }, [
      `${deferred} points in the export of ${collection}`,
    ])
  const quantized = Object.entries(getDenseVectors(settings.config.params)).filter(
    ([, { datatype }]) => datatype === 'turbo4',
  )
  omissions.add(
    {
      id: 'quantized-vectors',
      cause: 'unsupported',
      reason: 'Qdrant quantizes turbo4 vectors again when an export is loaded, so only the snapshots are exact',
    },
    quantized.map(([name]) => `exact values of ${name || 'the vector'} in the export of ${collection}`),
  )
}
