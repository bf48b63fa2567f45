/** Backs up Qdrant: stores the snapshots in the repository, exports the points and builds the inventory for verification. */
import { Readable } from 'node:stream'
import { errors, messageOf } from '../../core/errors.ts'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/omissions.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import type { BackupJob, BackupOutput } from '../job.ts'
import { sumFacts } from '../kit/manifest.ts'
import { type CollectionNote, readNotes, type SnapshotNote } from './backup-notes.ts'
import { getHttpStatus, openNodes, type QdrantNodes } from './client.ts'
import { hasCollection } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { ALIASES, collectionInventoryKey, digestSettings, exportInventoryKey, partName } from './manifest.ts'
import {
  type CollectionContent,
  canonicalJson,
  createContentDigest,
  digestCollection,
  digestJson,
  filterUnchangedPoints,
  scrollPoints,
  toJsonLine,
} from './sample-points.ts'
import { downloadSnapshot } from './snapshot-transfer.ts'

/** A backup job with its nodes, and the results that it has collected so far. */
interface Upload extends BackupJob<QdrantSourceConfig> {
  nodes: QdrantNodes
  artifacts: Artifact[]
  inventory: Inventory
  warnings: string[]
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
  const warnings = notes.filter((note) => note.kind === 'warning').map(({ text }) => text)
  const snapshots = notes.filter((note) => note.kind === 'snapshot').filter(({ created }) => created)
  const collections = notes.filter((note) => note.kind === 'collection').sort((a, b) => (a.collection < b.collection ? -1 : 1))

  const aliases = notes.find((note) => note.kind === 'aliases')?.aliases ?? []
  const artifacts = [
    await job.sink.storeBytes({ part: ALIASES, role: ALIASES, required: true, bytes: Buffer.from(canonicalJson(aliases)) }),
  ]
  const inventory: Inventory = { aliases: { count: aliases.length, digest: digestJson(aliases) } }
  const upload: Upload = { ...job, nodes, artifacts, inventory, warnings, omissions }
  for (const note of collections) {
    const ownSnapshots = snapshots.filter(({ collection }) => collection === note.collection)
    await storeCollection(upload, note, ownSnapshots).catch(async (error: unknown) => {
      if (getHttpStatus(error) !== 404 || (await hasCollection(nodes[0], note.collection))) throw error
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
 * Uploads the snapshots, settings, sample and export of one collection. The collection is added to the backup's results only after all
 * uploads succeed, because it may be deleted meanwhile.
 */
async function storeCollection(upload: Upload, note: CollectionNote, snapshots: SnapshotNote[]): Promise<void> {
  const { collection, settings, content: before } = note
  const artifacts: Artifact[] = []
  for (const snapshot of snapshots) artifacts.push(await storeSnapshot(upload, snapshot, snapshots.length > 1))
  const { content: after, exported } = await scanPoints(upload, note)
  // Keep only the sample points that are the same before and after the snapshot.
  const sample = await filterUnchangedPoints(upload.nodes[0], collection, note.sample)
  const store = (role: 'config' | 'sample', text: string) =>
    upload.sink.storeBytes({ part: partName(collection, role), role, required: true, bytes: Buffer.from(text) })
  artifacts.push(await store('config', canonicalJson(settings)))
  if (sample.length > 0) artifacts.push(await store('sample', sample.map(toJsonLine).join('')))

  // The digests describe the snapshot only if the scans before and after it agree.
  const content = canonicalJson(before) === canonicalJson(after) ? before : undefined
  if (!content) upload.warnings.push(describeLimitedVerification(upload.config, note))
  upload.inventory[collectionInventoryKey(collection)] = {
    ...(content ?? describeCounts(note)),
    ...digestSettings(settings),
    sampled: sample.length,
  }
  upload.artifacts.push(...artifacts)
  if (!exported) return
  upload.artifacts.push(exported)
  upload.inventory[exportInventoryKey(collection)] = { ...after }
}

const describeCounts = ({ from, to }: CollectionNote): Inventory[string] =>
  from === to ? { points: from } : { 'points from': Math.min(from, to), 'points to': Math.max(from, to) }

function describeLimitedVerification({ compare }: QdrantSourceConfig, { collection, content }: CollectionNote): string {
  return content
    ? `${collection} changed during the backup, so a verification compares only the number of points and a sample`
    : `${collection} has more than ${compare.digestUpTo} points, so a verification compares only their number and a sample. To compare all points, raise compare.digestUpTo`
}

async function storeSnapshot({ nodes, sink, onProgress }: Upload, note: SnapshotNote, isCluster: boolean): Promise<Artifact> {
  const { collection, created, peer, shards } = note
  const node = nodes.find(({ url }) => url === note.node)
  if (!node || !created) throw errors.sourceUnfit(`${note.node} is no longer a node of the source`, { object: note.node })
  onProgress({ phase: `snapshot of ${collection}`, totalBytes: created.size })
  const part = partName(collection, 'snapshot', isCluster ? peer : undefined)
  const artifact = await downloadSnapshot(node, collection, created, (stream) =>
    sink.storeStream({ part, role: 'snapshot', required: true, stream }),
  )
  return { ...artifact, snapshot: created.name, ...(created.checksum && { sha256: created.checksum }), peer, shards }
}

/** Reads all points again after the snapshot, to detect changes. If the export is enabled, also stores the points as JSON lines. */
async function scanPoints(upload: Upload, note: CollectionNote): Promise<{ content?: CollectionContent; exported?: Artifact }> {
  const { collection } = note
  const [server] = upload.nodes
  const { enabled, optional, batchSize } = upload.config.export
  const onPoints = (points: number) => upload.onProgress({ phase: `read ${points} of ${note.to} points of ${collection}` })
  const digest = createContentDigest()
  async function* exportLines() {
    for await (const point of scrollPoints(server, { collection, batchSize, onPoints })) {
      digest.add(point)
      yield toJsonLine(point)
    }
  }
  if (enabled) {
    try {
      const stream = Readable.from(exportLines(), { objectMode: false })
      const exported = await upload.sink.storeStream({ part: partName(collection, 'export'), role: 'export', required: !optional, stream })
      return { content: digest.content(), exported }
    } catch (error) {
      if (!optional || upload.signal.aborted || getHttpStatus(error) === 404) throw error
      upload.omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the export of ${collection}`])
    }
  }
  return { content: note.content && (await digestCollection(server, { collection, batchSize, onPoints })) }
}
