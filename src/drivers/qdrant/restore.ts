/** Restores collections under temporary names on the scratch server or the source, and removes them again. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { blake3 } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { createMarkedDir, removeMarkedDir } from '../kit/scratch-dir.ts'
import type { DriverRestoreOptions, RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { collectionNames, deleteCollection, deleteSnapshot, getServerVersion, INTERNAL_PREFIX, listSnapshots } from './collections.ts'
import {
  type CollectionLoadContext,
  loadFromExport,
  loadFromSnapshots,
  readStoredSample,
  requireSameOrNewerVersion,
} from './load-collection.ts'
import { findArtifacts, selectCollectionsToRestore } from './manifest.ts'
import { canonicalJson } from './points.ts'
import { getScratchEndpoint, type QdrantContext, type QdrantEndpoint, type QdrantServer, withServer } from './client.ts'

export interface QdrantRestoreOptions {
  dir: string
  /** True if the instance is restored for use. A damaged snapshot then fails the restore instead of being recorded for verification. */
  promote?: boolean
  choice?: DriverRestoreOptions
}

export const sampleFilePath = (dir: string, collection: string): string => join(dir, `sample-${encodeURIComponent(collection)}.ndjson`)

export async function restoreScratch(
  work: QdrantContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, promote = false, choice = {} }: QdrantRestoreOptions,
): Promise<RestoreOutput> {
  if (choice.into !== undefined)
    throw errors.inputInvalid('--into needs --in-place: it names a new collection on the live server', {
      object: 'into',
      next: 'add --in-place, or leave --into out',
    })
  const wanted = selectCollectionsToRestore(manifest, choice)
  await destroyScratch(work, dir)
  await createMarkedDir(dir)
  const place = getScratchEndpoint(work)
  const scratch: QdrantScratchRecord = {
    url: place.url,
    tag: createTag(manifest.id, dir),
    from: choice.mode === 'upsert' ? 'export' : 'snapshots',
    collections: {},
    damaged: {},
  }
  try {
    await withServer(work, place, context.signal, async (server) => {
      if (scratch.from === 'snapshots') requireSameOrNewerVersion(manifest, await getServerVersion(server), server.url)
      requireStandaloneScratch(work, manifest, wanted, scratch)
      for (const collection of wanted) await restoreCollection(server, { context, manifest, source }, { collection, dir, scratch, promote })
    })
  } catch (error) {
    // If the server is unreachable, the directory is kept and still lists the collections to remove.
    await destroyScratch(work, dir).catch(() => {})
    throw orCancelled(error, context.signal, `the restore into ${place.url}`, dir)
  }
  const database = scratchName(scratch.tag, '')
  return {
    target: { kind: 'scratch', dir, connection: place.url, database, connect: buildCurlCommand(place, `${database}${wanted[0] ?? ''}`) },
    bytes: manifest.sizeBytes,
  }
}

function buildCurlCommand({ url, apiKey }: QdrantEndpoint, collection: string): string {
  const key = apiKey === undefined ? '' : '-H "api-key: $QDRANT_API_KEY" '
  return `curl ${key}${quoteShellArg(`${url}/collections/${encodeURIComponent(collection)}`)}`
}

interface RestoreCollectionOptions {
  collection: string
  dir: string
  scratch: QdrantScratchRecord
  promote: boolean
}

async function restoreCollection(
  server: QdrantServer,
  filling: CollectionLoadContext,
  { collection, dir, scratch, promote }: RestoreCollectionOptions,
): Promise<void> {
  const name = scratchName(scratch.tag, collection)
  scratch.collections[collection] = name
  await writeScratch(dir, scratch)
  const sample = await readStoredSample(filling, collection)
  await writeFile(sampleFilePath(dir, collection), sample.map((point) => `${canonicalJson(point)}\n`).join(''), { mode: 0o600 })
  filling.context.onProgress({ phase: `restore ${collection}` })
  const fill =
    scratch.from === 'export'
      ? loadFromExport(filling, collection, server, { name })
      : loadFromSnapshots(filling, collection, {
          name,
          file: uploadName(scratch.tag),
          serverOf: () => server,
          async last() {
            // A stale attempt must not recreate a collection that a later attempt has removed.
            if (await readScratch(dir)) return
            throw errors.cancelled(`the restore into ${dir} was cancelled`, { object: dir })
          },
        })
  await fill.catch(async (error: unknown) => {
    // Verification reports damage that the server detects. Integrity errors from the repository are thrown.
    if (promote || !(error instanceof HoldfastError) || error.code !== 'INTEGRITY' || error.details['status'] === undefined) throw error
    scratch.damaged[collection] = error.message
    await writeScratch(dir, scratch)
  })
}

/**
 * Requires `scratch.url` for cluster snapshots. A standalone server merges the shards of all nodes, but a cluster node keeps only the
 * shards assigned to it.
 */
function requireStandaloneScratch(
  { config }: QdrantContext,
  manifest: Manifest,
  wanted: readonly string[],
  { from }: QdrantScratchRecord,
): void {
  const several = (config.nodes?.length ?? 1) > 1 || wanted.some((collection) => findArtifacts(manifest, collection, 'snapshot').length > 1)
  if (!several || from === 'export' || config.scratch.url !== undefined) return
  throw errors.sourceUnfit('Cannot restore snapshots of a cluster to a new instance', {
    object: 'scratch.url',
    next: 'set scratch.url of the source to a Qdrant server without a cluster, or restore the export: --mode upsert',
  })
}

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
const scratchName = (tag: string, collection: string): string => `${SCRATCH_PREFIX}${tag}_${collection}`
export const uploadName = (tag: string): string => `holdfast-${tag}.snapshot`

const scratchRecordPath = (dir: string): string => join(dir, 'qdrant.json')

async function writeScratch(dir: string, scratch: QdrantScratchRecord): Promise<void> {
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
