/**
 * Creates and deletes the snapshots that a backup takes on the Qdrant servers. Each snapshot request is recorded before it is sent, so that
 * a cleanup can find the snapshot even if the worker crashes.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, HoldfastError } from '../../core/errors.ts'
import { parsePointId } from '../../core/ids.ts'
import { excludedBy, VANISHED } from '../../core/omissions.ts'
import type { BackupRequest, SnapshotHandle } from '../job.ts'
import {
  type CollectionNote,
  createNotes,
  listIdsWithNotes,
  type NoteWriter,
  notesCollectionName,
  readNotes,
  type SnapshotNote,
} from './backup-notes.ts'
import { getHttpStatus, ignoreNotFound, openNodes, type QdrantJob, type QdrantNodes, type QdrantServer } from './client.ts'
import {
  countPoints,
  deleteCollection,
  deleteSnapshot,
  getCollectionInfo,
  getShardInfo,
  INTERNAL_PREFIX,
  listSnapshots,
  listSourceCollections,
  SLOW,
} from './collections.ts'
import { digestCollection, digestJson, takeSample } from './sample-points.ts'

/**
 * Creates a snapshot of each selected collection on each Qdrant node. Stores the list of snapshots in a temporary Qdrant collection, for
 * the upload activity to read. The result's `notes` field is the name of that temporary collection.
 */
export async function createSnapshots(job: QdrantJob, { id, attempt }: BackupRequest): Promise<SnapshotHandle> {
  const nodes = await openNodes(job)
  const notes = notesCollectionName(job.source, id)
  const problems = await removeAbandonedSnapshots(job, nodes)
  // Remove the leftovers of an earlier attempt. A snapshot that is still pending keeps its note, so `removeSnapshots` finds it later.
  await removeNotedSnapshots(nodes, notes)
  const { all, selected, selectedAliases } = await listSourceCollections(job.config, nodes[0])
  const writeNote = await createNotes(nodes[0], notes, attempt)
  await writeNote({ kind: 'aliases', aliases: selectedAliases })
  const excluded = all.filter((name) => !selected.includes(name) && !name.startsWith(INTERNAL_PREFIX))
  if (excluded.length > 0) await writeNote({ kind: 'omission', reason: excludedBy('collections'), names: excluded })
  for (const text of problems) await writeNote({ kind: 'warning', text })
  for (const collection of selected) {
    const note = await snapshotCollection(job, nodes, collection, writeNote)
    await writeNote(note ?? { kind: 'omission', reason: VANISHED, names: [collection] })
  }
  return { notes, attempt, collections: selected.length }
}

/** Inspects a collection and snapshots it on every node. Returns undefined if the collection was deleted meanwhile. */
async function snapshotCollection(job: QdrantJob, nodes: QdrantNodes, collection: string, writeNote: NoteWriter) {
  job.onProgress({ phase: `inspect ${collection}` })
  const before = await ignoreNotFound(inspectCollection(job, nodes[0], collection))
  if (!before) return undefined
  for (const node of nodes) {
    job.onProgress({ phase: `snapshot of ${collection}` })
    if (!(await snapshotOnNode(node, collection, writeNote))) return undefined
  }
  const to = await ignoreNotFound(countPoints(nodes[0], collection))
  return to === undefined ? undefined : { ...before, to }
}

async function inspectCollection(job: QdrantJob, server: QdrantServer, collection: string): Promise<Omit<CollectionNote, 'to'>> {
  const { digestUpTo, sample: sampleSize } = job.config.compare
  const { config, payload_schema } = await getCollectionInfo(server, collection)
  const from = await countPoints(server, collection)
  const onPoints = (points: number) => job.onProgress({ phase: `read ${points} of ${from} points of ${collection}` })
  const scan = { collection, batchSize: job.config.export.batchSize, onPoints }
  const content = from <= digestUpTo ? await digestCollection(server, scan) : undefined
  const sample = (await takeSample(server, collection, sampleSize)).map((point) => ({ id: point.id, digest: digestJson(point) }))
  return { kind: 'collection', collection, settings: { config, payload_schema }, from, sample, content }
}

/** Creates the snapshot on one node. Returns false if the collection was deleted. */
async function snapshotOnNode(node: QdrantServer, collection: string, writeNote: NoteWriter): Promise<boolean> {
  const shardInfo = await ignoreNotFound(getShardInfo(node, collection))
  if (!shardInfo) return false
  const { peer, shards } = shardInfo
  const seen = await listSnapshots(node, collection)
  const note: SnapshotNote = { kind: 'snapshot', collection, node: node.url, peer, shards, sentAt: new Date().toISOString(), seen }
  const key = await writeNote(note)
  // The request is not sent after a cancellation.
  const isSent = !node.signal.aborted
  const request = node.request(`a snapshot of ${collection}`, 'createSnapshot', { collection_name: collection, wait: true }, SLOW)
  const created = await request.catch(async (error: unknown) => {
    const status = getHttpStatus(error)
    // After other errors, such as a proxy timeout, the snapshot may exist.
    if (!isSent || (status !== undefined && status <= 500 && status !== 408)) await writeNote({ ...note, refused: true }, key)
    if (status === 404) return undefined
    throw error
  })
  if (!created) return false
  await writeNote({ ...note, created }, key).catch(async (error: unknown) => {
    // The run was abandoned and its notes are deleted, so no later cleanup would find this snapshot.
    if (getHttpStatus(error) === 404) await deleteSnapshot(node, collection, created.name)
    throw error
  })
  return true
}

/**
 * Deletes the snapshots that the backup `id` created on the Qdrant nodes, even if the attempt that requested them was killed.
 * @throws PROCESS_TIMEOUT if the server may still be creating a snapshot.
 */
export async function removeSnapshots(job: QdrantJob, id: string): Promise<void> {
  const notes = notesCollectionName(job.source, id)
  const pending = await removeNotedSnapshots(await openNodes(job), notes)
  if (pending.length === 0) return
  throw errors.processTimeout(`the server may still be creating a snapshot of ${pending.join(', ')} for an attempt that was killed`, {
    object: notes,
    next: 'no action is needed: the next backup removes the snapshot',
  })
}

const ageMs = (time: string | Date | undefined): number => Date.now() - new Date(time ?? 0).getTime()

/** Age after which a backup counts as abandoned. The next backup then deletes its temporary data from the Qdrant server. */
const ABANDONED_AFTER_MS = 12 * 3600 * 1000

/**
 * Deletes the snapshots that older backups left on the server because their own cleanup failed. Returns messages for the snapshots that an
 * operator must delete.
 */
async function removeAbandonedSnapshots({ source }: QdrantJob, nodes: QdrantNodes): Promise<string[]> {
  const problems: string[] = []
  for (const id of await listIdsWithNotes(nodes[0], source)) {
    if (ageMs(parsePointId(id)?.at) <= ABANDONED_AFTER_MS) continue
    await removeNotedSnapshots(nodes, notesCollectionName(source, id)).catch((error: unknown) => {
      if (!(error instanceof HoldfastError) || error.retryable) throw error
      problems.push(`${error.message}; ${error.next}`)
    })
  }
  return problems
}

/**
 * Deletes the Qdrant snapshots that a backup created.
 *
 * @param notes - The name of the temporary collection that lists the backup's snapshots. The list is deleted too, once no snapshot is in
 *   progress.
 * @returns The names of the source collections whose snapshots may still be in progress.
 * @throws SOURCE_UNFIT if it is unclear which snapshots belong to the backup, or if a node is no longer configured.
 */
async function removeNotedSnapshots(nodes: QdrantNodes, notes: string): Promise<string[]> {
  const snapshots = ((await readNotes(nodes[0], notes)) ?? []).filter((note) => note.kind === 'snapshot')
  const ambiguous: string[] = []
  const pending: string[] = []
  for (const group of Map.groupBy(snapshots, ({ node, collection }) => `${node} ${collection}`).values()) {
    const { node: url, collection } = group[0] as SnapshotNote
    const node = nodes.find((candidate) => candidate.url === url)
    if (!node)
      throw errors.sourceUnfit(`Cannot remove a snapshot of ${collection}: it is on ${url}, which is no longer a node of the source`, {
        object: notes,
        next: `delete the snapshot on that node manually, then delete the collection ${notes}`,
      })
    for (const { created, seen } of group) if (created && !seen.includes(created.name)) await deleteSnapshot(node, collection, created.name)
    const unanswered = group.filter(({ created, refused }) => !created && !refused).sort((a, b) => (a.sentAt < b.sentAt ? -1 : 1))
    if (unanswered.length === 0) continue
    const known = [...(unanswered[0]?.seen ?? []), ...group.flatMap(({ created }) => created?.name ?? [])]
    const appeared = await waitForUnrecordedSnapshots(node, collection, known, unanswered)
    if (appeared.length > unanswered.length) ambiguous.push(...appeared.map((name) => `${collection}/${name} on ${url}`))
    else for (const name of appeared) await deleteSnapshot(node, collection, name)
    if (appeared.length < unanswered.length && ageMs(unanswered.at(-1)?.sentAt) < node.timeouts.snapshot) pending.push(collection)
  }
  if (pending.length === 0) await deleteCollection(nodes[0], notes)
  if (ambiguous.length === 0) return pending
  throw errors.sourceUnfit(`Cannot determine which of these snapshots a killed backup left behind: ${ambiguous.join(', ')}`, {
    object: ambiguous[0],
    next: 'delete the snapshots that are not needed: DELETE /collections/<collection>/snapshots/<name>',
  })
}

/** How long to wait for a snapshot to appear on the server if its request got no response, counted from the time of the request. */
const SNAPSHOT_APPEAR_MS = 20_000

/**
 * Waits for the snapshots of creation requests that got no response, because the server may still complete those requests.
 *
 * @param known - The snapshot names to ignore.
 * @param unanswered - The requests without a response, oldest first.
 * @returns The names of the collection's other snapshots. Some may have been created by other clients.
 */
async function waitForUnrecordedSnapshots(node: QdrantServer, collection: string, known: string[], unanswered: SnapshotNote[]) {
  for (;;) {
    const names = (await listSnapshots(node, collection)).filter((name) => !known.includes(name))
    if (names.length >= unanswered.length || ageMs(unanswered.at(-1)?.sentAt) > SNAPSHOT_APPEAR_MS) return names
    await delay(500, undefined, { signal: node.signal })
  }
}
