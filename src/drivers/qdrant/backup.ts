/** Backs up Qdrant: stores the snapshots in the repository, exports the points and builds the inventory for verification. */
import { Readable } from 'node:stream'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/omissions.ts'
import { errors, messageOf } from '../../core/errors.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  canonicalJson,
  type CollectionContent,
  createContentDigest,
  digestCollection,
  filterUnchangedPoints,
  scrollPoints,
} from './points.ts'
import { findCollection } from './collections.ts'
import { isStatus, type QdrantContext, type QdrantNodes, type QdrantServer, withNodes } from './client.ts'
import {
  ALIASES,
  aliasFacts,
  buildCollectionFacts,
  collectionInventoryKey,
  exportInventoryKey,
  partName,
  type SnapshotFacts,
} from './manifest.ts'
import { type AliasesNote, type CollectionNote, readNotes, type SnapshotNote } from './backup-notes.ts'
import { downloadSnapshot } from './snapshot-transfer.ts'

interface BackupState {
  work: QdrantContext
  context: DriverContext
  nodes: QdrantNodes
  sink: ArtifactSink
  warnings: string[]
  omissions: OmissionCollector
}

interface BackupPart {
  artifacts: Artifact[]
  inventory: Inventory
}

export async function backupCollections(
  work: QdrantContext,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  return withNodes(work, context.signal, async (nodes) => {
    const { collections, snapshots, aliases, warnings, omissions } = await readAttemptNotes(nodes[0], request)
    const capturing: BackupState = { work, context, nodes, sink, warnings, omissions }
    const taken: BackupPart[] = [await storeAliases(capturing, aliases)]
    for (const note of collections) {
      const own = snapshots.filter(({ collection }) => collection === note.collection)
      taken.push((await backupCollection(capturing, note, own)) ?? { artifacts: [], inventory: {} })
    }
    const artifacts = taken.flatMap((one) => one.artifacts)
    const inventory: Inventory = Object.assign({}, ...taken.map((one) => one.inventory))
    const times = snapshots.map(({ sentAt }) => sentAt).sort()
    return {
      artifacts,
      inventory,
      consistency: {
        time: times[0] ?? new Date().toISOString(),
        // Collections are snapshotted one after another. This is the time of the last snapshot request.
        ...(times.length > 0 && { until: times.at(-1) }),
        nodes: [...new Map(snapshots.map(({ node, peer }) => [peer, node]))].map(([peer, node]) => ({ node, peer })),
      },
      counts: { points: sumFacts(inventory, collectionInventoryKey(''), 'points', 'points from') },
      sizeBytes: artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0),
      fileCount: artifacts.length,
      warnings,
      omissions: omissions.list(),
    }
  })
}

async function readAttemptNotes(server: QdrantServer, { id, snapshot }: BackupRequest) {
  const { notes, attempt } = snapshot ?? {}
  const written = typeof notes === 'string' ? await readNotes(server, notes) : undefined
  if (!written)
    throw errors.notFound(`Cannot upload ${id}: its snapshots are no longer on ${server.url}`, {
      object: id,
      next: 'start the backup again',
    })
  const own = written.filter((note) => note.attempt === attempt)
  const omissions = createOmissions()
  for (const note of own) if (note.kind === 'omission') omissions.add(note.reason, note.names)
  const byName = (a: { collection: string }, b: { collection: string }) => (a.collection < b.collection ? -1 : 1)
  return {
    collections: own.filter((note): note is typeof note & CollectionNote => note.kind === 'collection').sort(byName),
    snapshots: own.filter((note): note is typeof note & SnapshotNote => note.kind === 'snapshot' && note.made !== undefined),
    warnings: own.flatMap((note) => (note.kind === 'warning' ? [note.text] : [])),
    omissions,
    aliases: own.find((note): note is typeof note & AliasesNote => note.kind === 'aliases')?.aliases ?? [],
  }
}

async function storeAliases({ sink }: BackupState, aliases: AliasesNote['aliases']): Promise<BackupPart> {
  const artifact = await sink.storeBytes({ part: ALIASES, role: ALIASES, required: true, bytes: Buffer.from(canonicalJson(aliases)) })
  return { artifacts: [artifact], inventory: { aliases: aliasFacts(aliases) } }
}

/** Backs up one collection. Records an omission and returns undefined if the collection was deleted meanwhile. */
async function backupCollection(capturing: BackupState, note: CollectionNote, snapshots: SnapshotNote[]): Promise<BackupPart | undefined> {
  const { collection, info } = note
  const { nodes, sink, warnings } = capturing
  try {
    const files: Artifact[] = []
    for (const snapshot of snapshots) files.push(await storeSnapshot(capturing, snapshot, snapshots.length > 1))
    const scan = await scanPoints(capturing, note)
    // Keep only the sample points that are the same before and after the snapshot.
    const sample = await filterUnchangedPoints(nodes[0], collection, note.sample)
    const store = (role: 'config' | 'sample', text: string) =>
      sink.storeBytes({ part: partName(collection, role), role, required: true, bytes: Buffer.from(text) })
    const facts = buildCollectionFacts(note, scan.content, sample.length)
    if (facts['payloads'] === undefined) warnings.push(describeLimitedVerification(capturing.work, note))
    return {
      artifacts: [
        ...files,
        await store('config', canonicalJson(info)),
        ...(sample.length > 0 ? [await store('sample', sample.map((point) => `${canonicalJson(point)}\n`).join(''))] : []),
        ...scan.artifacts,
      ],
      inventory: { [collectionInventoryKey(collection)]: facts, ...scan.inventory },
    }
  } catch (error) {
    if (!isStatus(error, 404) || (await findCollection(nodes[0], collection))) throw error
    capturing.omissions.add(VANISHED, [collection])
    return undefined
  }
}

function describeLimitedVerification({ config }: QdrantContext, { collection, content }: CollectionNote): string {
  return content
    ? `${collection} changed during the backup, so a verification compares only the number of points and a sample`
    : `${collection} has more than ${config.compare.digestUpTo} points, so a verification compares only their number and a sample. To compare all, raise compare.digestUpTo`
}

async function storeSnapshot({ nodes, sink, context }: BackupState, note: SnapshotNote, several: boolean): Promise<Artifact> {
  const { collection, made, peer, shards } = note
  const node = nodes.find(({ url }) => url === note.node)
  if (!node || !made) throw errors.sourceUnfit(`${note.node} is no longer a node of the source`, { object: note.node })
  context.onProgress({ phase: `snapshot of ${collection}`, totalBytes: made.size })
  const stream = await downloadSnapshot(node, collection, made)
  const artifact = await sink.storeStream({
    part: partName(collection, 'snapshot', several ? peer : undefined),
    role: 'snapshot',
    required: true,
    stream,
  })
  const facts: SnapshotFacts = { snapshot: made.name, ...(made.checksum && { sha256: made.checksum }), peer, shards }
  return { ...artifact, ...facts }
}

interface PointScan {
  artifacts: Artifact[]
  inventory: Inventory
  content?: CollectionContent
}

/** Reads all points again after the snapshot, to detect changes. If the export is enabled, the same pass writes it. */
async function scanPoints(capturing: BackupState, note: CollectionNote): Promise<PointScan> {
  const { work, context, nodes, omissions } = capturing
  const { collection, content: before } = note
  const { enabled, optional, batchSize } = work.config.export
  const onPoints = (points: number) => context.onProgress({ phase: `read ${points} of ${note.to} points of ${collection}` })
  const options = { collection, batchSize, onPoints }
  if (enabled) {
    try {
      return await exportPoints(capturing, options, !optional)
    } catch (error) {
      if (!optional || context.signal.aborted || isStatus(error, 404)) throw error
      omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the export of ${collection}`])
    }
  }
  return { artifacts: [], inventory: {}, ...(before && { content: await digestCollection(nodes[0], options) }) }
}

async function exportPoints(
  { nodes, sink }: BackupState,
  options: Parameters<typeof scrollPoints>[1],
  required: boolean,
): Promise<PointScan> {
  const { collection } = options
  const digest = createContentDigest()
  async function* lines() {
    for await (const point of scrollPoints(nodes[0], options)) {
      digest.add(point)
      yield `${canonicalJson(point)}\n`
    }
  }
  const stream = Readable.from(lines(), { objectMode: false })
  const artifact = await sink.storeStream({ part: partName(collection, 'export'), role: 'export', required, stream })
  const content = digest.content()
  return { artifacts: [artifact], inventory: { [exportInventoryKey(collection)]: { ...content } }, content }
}
