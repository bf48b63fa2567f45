/** Creates and removes the server-side snapshots of a backup, recording each request in the backup notes first. */
import { setTimeout as pause } from 'node:timers/promises'
import { errors, HoldfastError } from '../../core/errors.ts'
import { parsePointId } from '../../core/ids.ts'
import { excludedBy, VANISHED } from '../../core/omissions.ts'
import type { BackupRequest, SnapshotHandle } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  collectionInfo,
  collectionNames,
  deleteSnapshot,
  exactCount,
  getShardInfo,
  ignoreNotFound,
  INTERNAL_PREFIX,
  listSnapshots,
  listUserAliases,
  selectCollections,
  type SnapshotDescription,
} from './collections.ts'
import {
  type CollectionNote,
  listIdsWithNotes,
  notesCollectionName,
  openNotes,
  readNotes,
  removeNotes,
  type SnapshotNote,
  writeNote,
} from './backup-notes.ts'
import { canonicalJson, digestCollection, digestJson, takeSample } from './points.ts'
import { isStatus, type QdrantContext, type QdrantNodes, type QdrantServer, withNodes } from './client.ts'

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
    throw errors.cancelled(`the snapshot of ${collection_name} was cancelled before it began`, {
      object: collection_name,
      details: { sent: false },
    })
  return node.ask(`a snapshot of ${collection_name}`, (api, init) => api.createSnapshot({ collection_name, wait: true }, init), {
    timeout: 'snapshot',
  })
}

/**
 * Deletes the snapshots listed in a backup's notes, even if the attempt that requested them was killed.
 * @throws PROCESS_TIMEOUT if the server may still be creating a snapshot.
 */
export async function removeSnapshots(work: QdrantContext, context: DriverContext, id: string): Promise<void> {
  await withNodes(work, context.signal, async (nodes) => {
    const pending = await removeNotedSnapshots(nodes, notesCollectionName(work.source, id))
    if (pending.length === 0) return
    throw errors.processTimeout(`the server may still be making a snapshot of ${pending.join(', ')} for an attempt that was killed`, {
      object: notesCollectionName(work.source, id),
      next: 'nothing: the next backup removes the snapshot',
    })
  })
}

/** Age after which a backup's notes count as abandoned. */
const ABANDONED_AFTER_MS = 12 * 3600 * 1000

/** Cleans up after older backups whose own cleanup failed. Returns the problems that need an operator. */
async function removeAbandonedSnapshots({ source }: QdrantContext, nodes: QdrantNodes): Promise<string[]> {
  const ids = (await listIdsWithNotes(nodes[0], source)).filter(
    (id) => Date.now() - (parsePointId(id)?.at.getTime() ?? 0) > ABANDONED_AFTER_MS,
  )
  const problems: string[] = []
  for (const id of ids)
    await removeNotedSnapshots(nodes, notesCollectionName(source, id)).catch((error: unknown) => {
      if (!(error instanceof HoldfastError) || error.retryable) throw error
      problems.push(`${error.message}; ${error.next}`)
    })
  return problems
}

/**
 * Deletes the noted snapshots. Returns the collections whose snapshot may still be in progress; the notes are then kept.
 * @throws SOURCE_UNFIT if it is unclear which snapshots belong to the backup, or if a node is no longer configured.
 */
async function removeNotedSnapshots(nodes: QdrantNodes, notes: string): Promise<string[]> {
  const [first] = nodes
  const snapshots = ((await readNotes(first, notes)) ?? []).filter((note) => note.kind === 'snapshot')
  const doubtful: string[] = []
  const pending: string[] = []
  for (const { node: url, collection } of uniqueByNodeAndCollection(snapshots)) {
    const node = nodes.find((one) => one.url === url)
    if (!node) throw unknownNodeError(url, collection, notes)
    const nodeNotes = snapshots.filter((note) => note.node === url && note.collection === collection)
    for (const { made, seen } of nodeNotes) if (made && !seen.includes(made.name)) await deleteSnapshot(node, collection, made.name)
    const unanswered = nodeNotes.filter(({ made, refused }) => !made && !refused)
    if (unanswered.length === 0) continue
    const appeared = await waitForUnrecordedSnapshots(node, collection, nodeNotes, unanswered)
    if (appeared.length > unanswered.length) doubtful.push(...appeared.map((name) => `${collection}/${name} on ${url}`))
    else for (const name of appeared) await deleteSnapshot(node, collection, name)
    if (appeared.length < unanswered.length && unanswered.some(({ sentAt }) => age(sentAt) < first.timeouts.snapshot))
      pending.push(collection)
  }
  if (pending.length === 0) await removeNotes(first, notes)
  if (doubtful.length > 0) throw ambiguousSnapshotsError(doubtful)
  return pending
}

const uniqueByNodeAndCollection = (snapshots: readonly SnapshotNote[]): SnapshotNote[] => [
  ...new Map(snapshots.map((note) => [`${note.node} ${note.collection}`, note])).values(),
]

const age = (time: string): number => Date.now() - Date.parse(time)

/** How long after an unanswered request to wait for its snapshot to appear. */
const SNAPSHOT_APPEAR_MS = 20_000

/** Returns the unrecorded snapshots created since the first unanswered request. They belong to killed attempts or to other users. */
async function waitForUnrecordedSnapshots(
  node: QdrantServer,
  collection: string,
  nodeNotes: readonly SnapshotNote[],
  unanswered: readonly SnapshotNote[],
): Promise<string[]> {
  const [earliest] = [...unanswered].sort((a, b) => (a.sentAt < b.sentAt ? -1 : 1))
  const before = new Set(earliest?.seen)
  const ours = new Set(nodeNotes.flatMap(({ made }) => made?.name ?? []))
  const deadline = Math.max(...unanswered.map(({ sentAt }) => Date.parse(sentAt))) + SNAPSHOT_APPEAR_MS
  for (;;) {
    const names = (await listSnapshots(node, collection)).map(({ name }) => name).filter((name) => !before.has(name) && !ours.has(name))
    if (names.length >= unanswered.length || Date.now() > deadline) return names
    await pause(500, undefined, node.signal ? { signal: node.signal } : {})
  }
}

const unknownNodeError = (node: string, collection: string, notes: string) =>
  errors.sourceUnfit(`Cannot remove a snapshot of ${collection}: it is on ${node}, which is no longer a node of the source`, {
    object: notes,
    next: `delete it there by hand, then delete the collection ${notes}`,
  })

const ambiguousSnapshotsError = (names: readonly string[]) =>
  errors.sourceUnfit(`Cannot tell which of these snapshots a killed backup left behind: ${names.join(', ')}`, {
    object: names[0],
    next: 'delete those that nobody needs: DELETE /collections/<collection>/snapshots/<name>',
  })
