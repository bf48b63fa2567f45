/**
 * Creates and deletes the snapshots that a backup takes on the Qdrant servers. Each snapshot request is recorded before
 * it is sent, so that a cleanup can find the snapshot even if the worker crashes.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { parsePointId } from '../../core/points/ids.ts'
import { excludedBy, VANISHED } from '../../core/points/omissions.ts'
import type { BackupRequest, SnapshotHandle } from '../../driver-kit/job.ts'
import {
  type CollectionNote,
  createNotes,
  listIdsWithNotes,
  type NoteWriter,
  notesCollectionName,
  readNotes,
  type SnapshotNote,
} from './backup-notes.ts'
import { getHttpStatus, openNodes, type QdrantJob, type QdrantNodes, type QdrantServer } from './client.ts'
import {
  createSnapshot,
  deleteCollection,
  deleteSnapshot,
  hasCollection,
  isTemporaryName,
  listSnapshotFiles,
  listSnapshots,
  listSourceCollections,
  type SnapshotOwner,
} from './collections.ts'
import { hasWrites, readWriteCounters, type WriteCounters, watchBusyCollection, watchCounts } from './detect-writes.ts'
import type { RecordedCollection } from './manifest.ts'
import { openReader } from './read-points.ts'
import { digestPoints, toPointDigest } from './sample-points.ts'
import { getCluster, getShardLayout, listInactiveReplicas, mapNodesByPeer, readCollectionSettings } from './shards.ts'

/**
 * Creates the snapshots of each selected collection. Stores the list of snapshots in a temporary Qdrant collection, for
 * the upload activity to read. The result's `notes` field is the name of that temporary collection.
 */
export async function createSnapshots(job: QdrantJob, { id, attempt }: BackupRequest): Promise<SnapshotHandle> {
  const nodes = await openNodes(job)
  const notes = notesCollectionName(job.source, id)
  const problems = await removeAbandonedSnapshots(job, nodes)
  // Remove the leftovers of an earlier attempt. A snapshot that is still pending keeps its note, so `removeSnapshots`
  // finds it later.
  await removeNotedSnapshots(nodes, notes)
  const { all, selected, selectedAliases } = await listSourceCollections(job.config, nodes[0])
  const writeNote = await createNotes(nodes[0], notes, attempt)
  await writeNote({ kind: 'aliases', aliases: selectedAliases })
  const excluded = all.filter((name) => !selected.includes(name) && !isTemporaryName(name))
  if (excluded.length > 0) await writeNote({ kind: 'omission', reason: excludedBy('collections'), names: excluded })
  for (const message of problems) await writeNote({ kind: 'warning', warning: { id: 'leftover', message } })
  const run: SnapshotRun = { ...job, nodes, writeNote, counters: await readWriteCounters(nodes) }
  for (const collection of selected) {
    const note = await snapshotCollection(run, collection).catch(async (error: unknown) => {
      if (getHttpStatus(error) !== 404 || !(await hasCollection(nodes[0], notes))) throw error
      // If the collection still exists, a shard key was deleted while it was read. The next attempt starts from the new
      // layout.
      if (await hasCollection(nodes[0], collection))
        throw errors.sourceUnreachable(messageOf(error), { object: collection, cause: error })
    })
    await writeNote(note ?? { kind: 'omission', reason: VANISHED, names: [collection] })
  }
  return { notes, attempt, collections: selected.length }
}

interface SnapshotRun extends QdrantJob {
  nodes: QdrantNodes
  writeNote: NoteWriter
  /** The latest reading. One reading covers all collections, so it also serves as the start of the next collection. */
  counters: WriteCounters
}

/** Inspects a collection, takes its snapshots, and determines whether the inspection describes them. */
async function snapshotCollection(run: SnapshotRun, collection: string): Promise<CollectionNote> {
  const [server] = run.nodes
  const { digestUpTo, sample: sampleSize } = run.config.compare
  run.onProgress({ phase: `inspect ${collection}` })
  const { config, payload_schema } = await readCollectionSettings(run.nodes, collection)
  const settings = { config, payload_schema, shards: (await getShardLayout(server, collection)).shards }
  const reader = await openReader(server, collection)
  const count = await reader.count()
  const onPoints = (points: number) => run.onProgress({ phase: `read ${points} of ${count} points of ${collection}` })
  const content =
    count <= digestUpTo ? await digestPoints(reader.scroll(run.config.export.batchSize, onPoints)) : undefined
  const sample = (await reader.sample(sampleSize)).map(toPointDigest)
  const estimates = await watchCounts(server, collection, () => takeSnapshots(run, collection, settings))

  const before = run.counters
  run.counters = await readWriteCounters(run.nodes)
  const isWritten = hasWrites(collection, before, run.counters)
  const countAfter = reader.isCountCheap || isWritten === undefined ? await reader.count() : count
  const note = { kind: 'collection', collection, settings } as const
  if (!isWritten && countAfter === count) return { ...note, isBusy: isWritten, from: count, to: count, content, sample }
  const watched = await watchBusyCollection(server, collection, reader, sample)
  const counts = [count, countAfter, ...estimates, ...watched.counts]
  return { ...note, isBusy: true, from: Math.min(...counts), to: Math.max(...counts), sample: watched.sample }
}

/**
 * Takes one snapshot of the collection on a standalone server, and otherwise one snapshot of each shard from an active
 * replica. A node's snapshot of a collection would restore only to the same shard placement, and without its shard
 * keys.
 */
async function takeSnapshots(
  run: SnapshotRun,
  collection: string,
  { config, shards }: RecordedCollection,
): Promise<void> {
  const peers = [...(await mapNodesByPeer(run.nodes, collection))]
  const isSharded = config.params.sharding_method === 'custom' || (await getCluster(run.nodes[0])) !== undefined
  for (const shard of isSharded ? shards : [undefined]) {
    const holder = peers.find(([peer]) => !shard || shard.replicas[peer] === 'Active')
    if (!holder) {
      const states =
        listInactiveReplicas(collection, shard ? [shard] : []).join('; ') || 'its node is not listed in nodes'
      throw errors.sourceUnreachable(`Cannot back up shard ${shard?.id} of ${collection}: ${states}`, {
        object: collection,
      })
    }
    run.onProgress({ phase: `snapshot of ${collection}` })
    await snapshotOnNode(holder[1], holder[0], { collection, shard: shard?.id }, run.writeNote)
  }
}

async function snapshotOnNode(
  node: QdrantServer,
  peer: string,
  owner: SnapshotOwner,
  writeNote: NoteWriter,
): Promise<void> {
  const seen = await listSnapshots(node, owner)
  const note: SnapshotNote = {
    kind: 'snapshot',
    ...owner,
    node: node.url,
    peer,
    sentAt: new Date().toISOString(),
    seen,
  }
  const key = await writeNote(note)
  // The request is not sent after a cancellation.
  const isSent = !node.signal.aborted
  const created = await createSnapshot(node, owner).catch(async (error: unknown) => {
    const status = getHttpStatus(error)
    // After other errors, such as a proxy timeout, the snapshot may exist.
    if (!isSent || (status !== undefined && status <= 500 && status !== 408))
      await writeNote({ ...note, refused: true }, key)
    throw error
  })
  await writeNote({ ...note, created }, key).catch(async (error: unknown) => {
    // The run was abandoned and its notes are deleted, so no later cleanup would find this snapshot.
    if (getHttpStatus(error) === 404) await deleteSnapshot(node, owner, created.name)
    throw error
  })
}

/**
 * Deletes the snapshots that the backup `id` created on the Qdrant nodes, even if the attempt that requested them was
 * killed.
 * @throws PROCESS_TIMEOUT if the server may still be creating a snapshot.
 */
export async function removeSnapshots(job: QdrantJob, id: string): Promise<void> {
  const notes = notesCollectionName(job.source, id)
  const pending = await removeNotedSnapshots(await openNodes(job), notes)
  if (pending.length === 0) return
  throw errors.processTimeout(
    `the server may still be creating a snapshot of ${pending.join(', ')} for an attempt that was killed`,
    {
      object: notes,
      next: 'no action is needed: the next backup removes the snapshot',
    },
  )
}

const ageMs = (time: string | Date | undefined): number => Date.now() - new Date(time ?? 0).getTime()

/**
 * Age after which a backup counts as abandoned. The next backup then deletes its temporary data from the Qdrant server.
 */
const ABANDONED_AFTER_MS = 12 * 3600 * 1000

/**
 * Deletes the snapshots that older backups left on the server because their own cleanup failed. Returns messages for
 * the snapshots that an operator must delete.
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
 * @param notes - The name of the temporary collection that lists the backup's snapshots. The list is deleted too, once
 *   no snapshot is in progress.
 * @returns The names of the source collections whose snapshots may still be in progress.
 * @throws SOURCE_UNFIT if it is unclear which snapshots belong to the backup, or if a node is no longer configured.
 */
async function removeNotedSnapshots(nodes: QdrantNodes, notes: string): Promise<string[]> {
  const snapshots = ((await readNotes(nodes[0], notes)) ?? []).filter((note) => note.kind === 'snapshot')
  const ambiguous: string[] = []
  const pending: string[] = []
  for (const group of Map.groupBy(
    snapshots,
    ({ node, collection, shard }) => `${node} ${shard} ${collection}`,
  ).values()) {
    const owner = group[0] as SnapshotNote
    const { node: url, collection, shard } = owner
    const node = nodes.find((candidate) => candidate.url === url)
    if (!node)
      throw errors.sourceUnfit(
        `Cannot remove a snapshot of ${collection}: it is on ${url}, which is no longer a node of the source`,
        {
          object: notes,
          next: `delete the snapshot on that node manually, then delete the collection ${notes}`,
        },
      )
    // Names have a resolution of one second, so another client's snapshot can have the same name, and can have replaced
    // the file.
    const checksums = new Map((await listSnapshotFiles(node, owner)).map(({ name, checksum }) => [name, checksum]))
    const own = group.flatMap(({ created, seen }) => (created && !seen.includes(created.name) ? created : []))
    for (const { name } of own) {
      const checksum = checksums.get(name)
      const isOwn =
        !checksum ||
        group.some(({ created, refused }) => (created ? (created.checksum ?? checksum) === checksum : !refused))
      if (isOwn) await deleteSnapshot(node, owner, name)
    }
    const unanswered = group
      .filter(({ created, refused }) => !created && !refused)
      .sort((a, b) => (a.sentAt < b.sentAt ? -1 : 1))
    if (unanswered.length === 0) continue
    const known = [...(unanswered[0]?.seen ?? []), ...group.flatMap(({ created }) => created?.name ?? [])]
    const appeared = await waitForUnrecordedSnapshots(node, owner, known, unanswered)
    if (appeared.length > unanswered.length)
      ambiguous.push(
        ...appeared.map((name) => `${collection}/${shard === undefined ? '' : `shards/${shard}/`}${name} on ${url}`),
      )
    else for (const name of appeared) await deleteSnapshot(node, owner, name)
    if (appeared.length < unanswered.length && ageMs(unanswered.at(-1)?.sentAt) < node.timeouts.snapshot)
      pending.push(collection)
  }
  if (pending.length === 0) await deleteCollection(nodes[0], notes)
  if (ambiguous.length === 0) return pending
  throw errors.sourceUnfit(
    `Cannot determine which of these snapshots a killed backup left behind: ${ambiguous.join(', ')}`,
    {
      object: ambiguous[0],
      next: 'delete the snapshots that are not needed: DELETE /collections/<collection>[/shards/<shard>]/snapshots/<name>',
    },
  )
}

/**
 * How long to wait for a snapshot to appear on the server if its request got no response, counted from the time of the
 * request.
 */
const SNAPSHOT_APPEAR_MS = 20_000

/**
 * Waits for the snapshots of creation requests that got no response, because the server may still complete those
 * requests.
 *
 * @param known - The snapshot names to ignore.
 * @param unanswered - The requests without a response, oldest first.
 * @returns The names of the collection's other snapshots. Some may have been created by other clients.
 */
async function waitForUnrecordedSnapshots(
  node: QdrantServer,
  owner: SnapshotOwner,
  known: string[],
  unanswered: SnapshotNote[],
) {
  for (;;) {
    const names = (await listSnapshots(node, owner)).filter((name) => !known.includes(name))
    if (names.length >= unanswered.length || ageMs(unanswered.at(-1)?.sentAt) > SNAPSHOT_APPEAR_MS) return names
    await delay(500, undefined, { signal: node.signal })
  }
}
