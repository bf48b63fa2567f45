/** Creates and removes the server-side snapshots of a backup, recording each request in the backup notes first. */
import { excludedBy, VANISHED } from '../../core/omissions.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { BackupRequest, DriverContext, SnapshotHandle } from '../driver.ts'
import { canonicalJson, digestJson } from './canonical.ts'
import {
  ignoreNotFound,
  listUserAliases,
  collectionInfo,
  collectionNames,
  deleteSnapshot,
  exactCount,
  listSnapshots,
  selectCollections,
  getShardInfo,
  INTERNAL_PREFIX,
  type SnapshotDescription,
} from './collections.ts'
import { isStatus } from './errors.ts'
import { type CollectionNote, notesCollectionName, openNotes, type SnapshotNote, writeNote } from './note.ts'
import { removeAbandonedSnapshots, removeNotedSnapshots } from './removal.ts'
import { takeSample } from './sample.ts'
import { digestCollection } from './scroll.ts'
import type { QdrantServer } from './server.ts'
import { type QdrantNodes, type QdrantContext, withNodes } from './work.ts'

/** Snapshots each selected collection on each node. The result names the notes collection, which the upload step reads. */
export async function makeSnapshots(work: QdrantContext, context: DriverContext, { id, attempt }: BackupRequest): Promise<SnapshotHandle> {
  return withNodes(work, context.signal, async (nodes) => {
    const [first] = nodes
    const problems = await removeAbandonedSnapshots(work, nodes)
    // Remove the leftovers of an earlier attempt for the same recovery point.
    await removeNotedSnapshots(nodes, notesCollectionName(work.source, id))
    const notes = notesCollectionName(work.source, id)
    const all = await listUserAliases(first)
    const existing = await collectionNames(first)
    const names = selectCollections(work.config, existing, all)
    await openNotes(first, notes)
    const aliases = all.filter(({ collection_name }) => names.includes(collection_name))
    await writeNote(first, notes, { attempt, kind: 'aliases', aliases })
    const excluded = existing.filter((name) => !names.includes(name) && !name.startsWith(INTERNAL_PREFIX))
    if (excluded.length > 0)
      await writeNote(first, notes, { attempt, kind: 'omission', reason: excludedBy('collections'), names: excluded })
    for (const text of problems) await writeNote(first, notes, { attempt, kind: 'warning', text })
    for (const collection of names) await snapshotCollection({ work, context, nodes, notes, attempt }, collection)
    return { notes, attempt, collections: names.length }
  })
}

interface SnapshotState {
  work: QdrantContext
  context: DriverContext
  nodes: QdrantNodes
  notes: string
  attempt: number
}

async function snapshotCollection(making: SnapshotState, collection: string): Promise<void> {
  const { nodes, notes, attempt } = making
  const note = await inspectAndSnapshot(making, collection)
  // Record an omission if the collection was deleted meanwhile.
  await writeNote(nodes[0], notes, { attempt, ...(note ?? { kind: 'omission', reason: VANISHED, names: [collection] }) })
}

/** Inspects a collection and snapshots it on every node. Returns undefined if the collection was deleted. */
async function inspectAndSnapshot(making: SnapshotState, collection: string): Promise<CollectionNote | undefined> {
  const { nodes, context } = making
  context.onProgress({ phase: `look at ${collection}` })
  const before = await ignoreNotFound(inspectCollection(making, collection))
  if (!before) return undefined
  for (const node of nodes) {
    context.onProgress({ phase: `snapshot of ${collection}` })
    if (!(await snapshotOnNode(making, node, collection))) return undefined
  }
  const to = await ignoreNotFound(exactCount(nodes[0], collection))
  return to === undefined ? undefined : { ...before, to }
}

async function inspectCollection(
  { work: { config }, context, nodes: [first] }: SnapshotState,
  collection: string,
): Promise<Omit<CollectionNote, 'to'>> {
  const { config: settings, payload_schema } = await collectionInfo(first, collection)
  const from = await exactCount(first, collection)
  const onPoints = (points: number) => context.onProgress({ phase: `read ${points} of ${from} points of ${collection}` })
  const content =
    from <= config.compare.digestUpTo
      ? await digestCollection(first, { collection, batchSize: config.export.batchSize, onPoints })
      : undefined
  const sample = (await takeSample(first, collection, config.compare.sample)).map(
    (point) => [point.id, digestJson(point)] as [typeof point.id, string],
  )
  return { kind: 'collection', collection, info: { config: settings, payload_schema }, from, sample, ...(content && { content }) }
}

/** Creates the snapshot on one node. Returns false if the collection was deleted. */
async function snapshotOnNode(
  { nodes: [first], notes, attempt }: SnapshotState,
  node: QdrantServer,
  collection_name: string,
): Promise<boolean> {
  const shardInfo = await ignoreNotFound(getShardInfo(node, collection_name))
  if (!shardInfo) return false
  const seen = (await listSnapshots(node, collection_name)).map(({ name }) => name)
  const note: SnapshotNote = {
    kind: 'snapshot',
    collection: collection_name,
    node: node.url,
    peer: String(shardInfo.peer_id),
    shards: canonicalJson(shardInfo.local_shards.map(({ shard_id }) => shard_id).sort((a, b) => a - b)),
    sentAt: new Date().toISOString(),
    seen,
  }
  const { key } = await writeNote(first, notes, { attempt, ...note })
  const made = await requestSnapshot(node, collection_name).catch(async (error: unknown) => {
    const refused = isRefusal(error)
    if (refused) await writeNote(first, notes, { attempt, ...note, refused }, key)
    if (isStatus(error, 404)) return undefined
    throw error
  })
  if (!made) return false
  const { name, size, checksum } = made
  await writeNote(first, notes, { attempt, ...note, made: { name, size, checksum: checksum ?? null } }, key).catch(
    async (error: unknown) => {
      // The run was abandoned and its notes are deleted, so no later cleanup would find this snapshot.
      if (isStatus(error, 404)) await deleteSnapshot(node, collection_name, name)
      throw error
    },
  )
  return true
}

/** Returns true if the request was not sent or Qdrant rejected it. After other errors, such as a proxy timeout, the snapshot may exist. */
function isRefusal(error: unknown): boolean {
  const { status, sent } = error instanceof HoldfastError ? error.details : {}
  return sent === false || (typeof status === 'number' && status <= 500 && status !== 408)
}

async function requestSnapshot(node: QdrantServer, collection_name: string): Promise<SnapshotDescription> {
  if (node.signal?.aborted)
    throw new HoldfastError('CANCELLED', `the snapshot of ${collection_name} was cancelled before it began`, {
      object: collection_name,
      details: { sent: false },
    })
  return node.ask(`a snapshot of ${collection_name}`, (api, init) => api.createSnapshot({ collection_name, wait: true }, init), {
    timeout: 'snapshot',
  })
}
