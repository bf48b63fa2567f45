/** Removal of the snapshots that a capture made, by what is written of it: also of a try that was killed, and of no others. */
import { setTimeout as pause } from 'node:timers/promises'
import { HoldfastError } from '../../core/errors.ts'
import { parsePointId } from '../../core/ids.ts'
import type { DriverContext } from '../driver.ts'
import { deleteSnapshot, listSnapshots } from './collections.ts'
import { notesCollectionName, listIdsWithNotes, readNotes, removeNotes, type SnapshotNote } from './note.ts'
import type { QdrantServer } from './server.ts'
import { type QdrantNodes, type QdrantContext, withNodes } from './work.ts'

/**
 * Deletes the snapshots listed in a backup's notes, even if the attempt that requested them was killed.
 * @throws PROCESS_TIMEOUT if the server may still be creating a snapshot.
 */
export async function removeSnapshots(work: QdrantContext, context: DriverContext, id: string): Promise<void> {
  await withNodes(work, context.signal, async (nodes) => {
    const pending = await removeNotedSnapshots(nodes, notesCollectionName(work.source, id))
    if (pending.length === 0) return
    throw new HoldfastError(
      'PROCESS_TIMEOUT',
      `the server may still be making a snapshot of ${pending.join(', ')} for an attempt that was killed`,
      {
        object: notesCollectionName(work.source, id),
        next: 'nothing: the next backup removes the snapshot',
      },
    )
  })
}

/** Age after which a backup's notes count as abandoned. */
const ABANDONED_AFTER_MS = 12 * 3600 * 1000

/** Cleans up after older backups whose own cleanup failed. Returns the problems that need an operator. */
export async function removeAbandonedSnapshots({ source }: QdrantContext, nodes: QdrantNodes): Promise<string[]> {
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
export async function removeNotedSnapshots(nodes: QdrantNodes, notes: string): Promise<string[]> {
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
  new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot remove a snapshot of ${collection}: it is on ${node}, which is no longer a node of the source`,
    {
      object: notes,
      next: `delete it there by hand, then delete the collection ${notes}`,
    },
  )

const ambiguousSnapshotsError = (names: readonly string[]) =>
  new HoldfastError('SOURCE_UNFIT', `Cannot tell which of these snapshots a killed backup left behind: ${names.join(', ')}`, {
    object: names[0],
    next: 'delete those that nobody needs: DELETE /collections/<collection>/snapshots/<name>',
  })
