/**
 * Records the progress of a backup as notes (JSON records) in a temporary collection on the Qdrant server.
 *
 * Qdrant chooses the names of snapshots. Cleanup therefore needs the notes to distinguish the snapshots of a killed
 * backup attempt from snapshots that other users created.
 */
import type { OmissionReason } from '../../core/points/omissions.ts'
import { parsePointId } from '../../core/points/ids.ts'
import type { Warning } from '../../core/warnings.ts'
import { getHttpStatus, ignoreNotFound, type QdrantServer } from './client.ts'
import {
  type CollectionAlias,
  createEmptyCollection,
  INTERNAL_PREFIX,
  listCollections,
  type SnapshotFile,
  type SnapshotOwner,
} from './collections.ts'
import type { RecordedCollection } from './manifest.ts'
import { openReader } from './read-points.ts'
import type { CollectionContent, PointDigest } from './sample-points.ts'

/**
 * The record of one snapshot request to a Qdrant node. It is stored before the request is sent, so that cleanup can
 * find the snapshot even if the attempt is killed.
 */
export interface SnapshotNote extends SnapshotOwner {
  kind: 'snapshot'
  /** URL of the node that holds the snapshot. */
  node: string
  peer: string
  sentAt: string
  /** Names of the snapshots that existed before the request. */
  seen: string[]
  created?: SnapshotFile
  /** True if the snapshot request was never sent, or Qdrant rejected it. Cleanup then has no snapshot to delete. */
  refused?: true
}

/**
 * The state of a Qdrant collection at backup time, against which a restore is verified: its settings, content digests
 * and a sample of its points. `from` and `to` are the lowest and highest numbers of points that were observed around
 * the snapshots.
 */
export interface CollectionNote {
  kind: 'collection'
  collection: string
  settings: RecordedCollection
  /**
   * True if clients wrote to the collection during the snapshots. Undefined if no write was observed, but one cannot be
   * ruled out.
   */
  isBusy?: boolean
  from: number
  to: number
  content?: CollectionContent
  sample: PointDigest[]
}

type BackupNote =
  | SnapshotNote
  | CollectionNote
  | { kind: 'aliases'; aliases: CollectionAlias[] }
  | { kind: 'warning'; warning: Warning }
  | { kind: 'omission'; reason: OmissionReason; names: string[] }
type StoredNote = BackupNote & { attempt: number }

/**
 * A function that stores a note about the running backup on the Qdrant server, even if the backup is cancelled. It
 * waits for the write and returns the note's key. Passing that key again replaces the note.
 * @throws NOT_FOUND if the notes collection has been deleted.
 */
export type NoteWriter = (note: BackupNote, key?: string) => Promise<string>

export const notesCollectionName = (source: string, id: string): string => `${INTERNAL_PREFIX}backup_${source}_${id}`

/**
 * Returns the recovery point IDs of this source's backups whose temporary notes collection still exists on the server.
 */
export async function listIdsWithNotes(server: QdrantServer, source: string): Promise<string[]> {
  const prefix = notesCollectionName(source, '')
  const names = (await listCollections(server)).filter((name) => name.startsWith(prefix))
  return names.map((name) => name.slice(prefix.length)).filter((id) => parsePointId(id))
}

/**
 * Creates the temporary collection for a backup's progress records (notes), unless it exists. Returns a function that
 * writes notes for the given attempt.
 */
export async function createNotes(server: QdrantServer, collection_name: string, attempt: number): Promise<NoteWriter> {
  await createEmptyCollection(server, collection_name).catch((error: unknown) => {
    if (getHttpStatus(error) !== 409) throw error
  })
  return async (note, key = crypto.randomUUID()) => {
    const points = [{ id: key, vector: {}, payload: { ...note, attempt } }]
    const body = { collection_name, wait: true, points }
    await server.request(`the notes ${collection_name}`, 'upsertPoints', body, { ignoresCancellation: true })
    return key
  }
}

/**
 * Reads the progress records (notes) that all attempts of a backup have stored in a temporary collection. Returns
 * undefined if that collection does not exist.
 */
export async function readNotes(server: QdrantServer, collection: string): Promise<StoredNote[] | undefined> {
  const points = await ignoreNotFound(
    openReader(server, collection).then((reader) => Array.fromAsync(reader.scroll(50))),
  )
  return points?.map(({ payload }) => payload as unknown as StoredNote)
}
