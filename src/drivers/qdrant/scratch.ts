/**
 * Where a restore that is only looked at was made: collections of other names on a server, written down in a folder of the
 * worker before each is begun, so that whoever removes the folder removes them.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { blake3 } from '@napi-rs/blake-hash'
import { removeMarkedDir } from '../common/own-folder.ts'
import { collectionNames, deleteCollection, deleteSnapshot, listSnapshots, INTERNAL_PREFIX } from './collections.ts'
import type { QdrantEndpoint, QdrantServer } from './server.ts'
import { withServer } from './server.ts'
import { getScratchEndpoint, type QdrantContext } from './work.ts'

/** Record of a scratch restore in the worker's directory. Each collection is added before it is created, so that cleanup finds it. */
export interface QdrantScratchRecord {
  url: string
  /** Part of the names of the collections and the uploaded snapshot file. */
  tag: string
  from: 'snapshots' | 'export'
  /** Maps names in the recovery point to temporary names. */
  collections: Record<string, string>
  /** Error messages by collection, for snapshots that the server rejected as damaged. */
  damaged: Record<string, string>
}

const SCRATCH_PREFIX = `${INTERNAL_PREFIX}scratch_`

/** Derives a stable, unique tag from the recovery point ID and the directory. */
export const createTag = (id: string, dir: string): string => `${id}_${blake3(dir).toString('hex').slice(0, 12)}`
export const scratchName = (tag: string, collection: string): string => `${SCRATCH_PREFIX}${tag}_${collection}`
export const uploadName = (tag: string): string => `holdfast-${tag}.snapshot`

const scratchRecordPath = (dir: string): string => join(dir, 'qdrant.json')

export async function writeScratch(dir: string, scratch: QdrantScratchRecord): Promise<void> {
  await writeFile(scratchRecordPath(dir), JSON.stringify(scratch), { mode: 0o600 })
}

/** Reads the scratch record. Returns undefined if the directory has none. */
export async function readScratch(dir: string): Promise<QdrantScratchRecord | undefined> {
  const text = await readFile(scratchRecordPath(dir), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
  return text === undefined ? undefined : (JSON.parse(text) as QdrantScratchRecord)
}

/** Returns the recorded server URL, which may no longer be configured, with the current API key. */
export const getRecordedEndpoint = (work: QdrantContext, { url }: QdrantScratchRecord): QdrantEndpoint => ({
  ...getScratchEndpoint(work),
  url,
})

export async function destroyScratch(work: QdrantContext, dir: string): Promise<void> {
  const scratch = await readScratch(dir)
  if (scratch)
    await withServer(work, getRecordedEndpoint(work, scratch), undefined, async (server) => {
      for (const name of Object.values(scratch.collections)) await removeTemporaryCollection(server, name, scratch.from === 'snapshots')
    })
  await removeMarkedDir(dir)
}

/** Deletes a collection and its snapshots. If `uploaded` is true, deletes the snapshots even if the collection was never created. */
export async function removeTemporaryCollection(server: QdrantServer, collection_name: string, uploaded: boolean): Promise<void> {
  const exists = (await collectionNames(server)).includes(collection_name)
  if (!exists && !uploaded) return
  // The API lists snapshots only for an existing collection.
  if (!exists)
    await server.ask(`the collection ${collection_name}`, (api, init) => api.createCollection({ collection_name, vectors: {} }, init))
  for (const { name } of await listSnapshots(server, collection_name)) await deleteSnapshot(server, collection_name, name)
  await deleteCollection(server, collection_name)
}
