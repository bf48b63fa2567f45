/**
 * Stores notes about a backup in progress in a temporary collection on the server.
 *
 * Qdrant chooses snapshot names. Only the notes distinguish a killed attempt's snapshots from other users' snapshots.
 */
import type { OmissionReason } from '../../core/omissions.ts'
import { parsePointId } from '../../core/ids.ts'
import type { CollectionContent, QdrantPointId } from './points.ts'
import {
  ignoreNotFound,
  type CollectionAlias,
  type CollectionInfo,
  collectionNames,
  deleteCollection,
  INTERNAL_PREFIX,
  type SnapshotDescription,
} from './collections.ts'
import { isStatus, type QdrantServer } from './client.ts'

/** A snapshot request. The note is written before the request is sent, so that it survives a killed attempt. */
export interface SnapshotNote {
  kind: 'snapshot'
  collection: string
  /** URL of the node that holds the snapshot. */
  node: string
  peer: string
  shards: string
  sentAt: string
  /** Names of the snapshots that existed before the request. */
  seen: string[]
  made?: Pick<SnapshotDescription, 'name' | 'size' | 'checksum'>
  /** True if the snapshot is known not to have been created. */
  refused?: true
}

/** A collection's state immediately before its snapshots. `from` and `to` are the point counts before and after them. */
export interface CollectionNote {
  kind: 'collection'
  collection: string
  info: Pick<CollectionInfo, 'config' | 'payload_schema'>
  from: number
  to: number
  content?: CollectionContent
  /** IDs and digests of the sample points. */
  sample: [QdrantPointId, string][]
}

export interface AliasesNote {
  kind: 'aliases'
  aliases: CollectionAlias[]
}

/** A warning to include in the recovery point. */
export interface WarningNote {
  kind: 'warning'
  text: string
}

/** Collections that the backup does not contain. */
export interface OmissionNote {
  kind: 'omission'
  reason: OmissionReason
  names: string[]
}

export type BackupNote = { attempt: number } & (SnapshotNote | CollectionNote | AliasesNote | WarningNote | OmissionNote)
/** A note with its point ID, which is needed to update it. */
export type StoredNote<T = BackupNote> = T & { key: string }

const PREFIX = `${INTERNAL_PREFIX}capture_`

export const notesCollectionName = (source: string, id: string): string => `${PREFIX}${source}_${id}`

/** Returns the IDs of this source's recovery points that still have notes on the server. */
export async function listIdsWithNotes(server: QdrantServer, source: string): Promise<string[]> {
  const prefix = notesCollectionName(source, '')
  const names = await collectionNames(server)
  return names.filter((name) => name.startsWith(prefix) && parsePointId(name.slice(prefix.length))).map((name) => name.slice(prefix.length))
}

export async function openNotes(server: QdrantServer, collection_name: string): Promise<void> {
  await server
    .ask(`the notes ${collection_name}`, (api, init) => api.createCollection({ collection_name, vectors: {} }, init))
    .catch((error: unknown) => {
      if (!isStatus(error, 409)) throw error
    })
}

/**
 * Writes a note and waits until it is applied, even if the backup is cancelled.
 * @throws NOT_FOUND if the notes collection has been deleted.
 */
export async function writeNote(
  server: QdrantServer,
  collection_name: string,
  note: BackupNote,
  key: string = crypto.randomUUID(),
): Promise<StoredNote> {
  const point = { id: key, vector: {}, payload: { ...note } }
  await server.ask(
    `the notes ${collection_name}`,
    (api, init) => api.upsertPoints({ collection_name, wait: true, points: [point] }, init),
    {
      always: true,
    },
  )
  return { ...note, key }
}

/** Reads all notes. Returns undefined if the notes collection does not exist. */
export async function readNotes(server: QdrantServer, collection_name: string): Promise<StoredNote[] | undefined> {
  const notes: StoredNote[] = []
  let offset: string | undefined
  do {
    const found = await ignoreNotFound(
      server.ask(`the notes ${collection_name}`, (api, init) =>
        api.scrollPoints({ collection_name, limit: 50, with_payload: true, ...(offset !== undefined && { offset }) }, init),
      ),
    )
    if (!found) return undefined
    notes.push(...found.points.map(({ id, payload }) => ({ ...(payload as unknown as BackupNote), key: String(id) })))
    offset = (found.next_page_offset ?? undefined) as string | undefined
  } while (offset !== undefined)
  return notes
}

export const removeNotes = (server: QdrantServer, collection_name: string): Promise<void> => deleteCollection(server, collection_name)
