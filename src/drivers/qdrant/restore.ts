/** Restores collections under temporary names on the scratch server or the source, and removes them again. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { RestoreOutput, ScratchJob } from '../job.ts'
import { openJournal } from '../../repository/stores/durable-files.ts'
import { getHttpStatus, openServer, type QdrantEndpoint, type QdrantJob, type QdrantServer } from './client.ts'
import { getServerVersion, INTERNAL_PREFIX, removeTemporaryCollection } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import {
  getRunTag,
  isExportRestore,
  loadFromExport,
  loadFromSnapshots,
  type QdrantRestoreJob,
  readStoredSample,
} from './load-collection.ts'
import { requireSameOrNewerVersion } from './version-compatibility.ts'
import { findArtifacts, selectCollectionsToRestore } from './manifest.ts'

/**
 * Lists the temporary collections of a scratch restore, in a file on the worker. Each collection is recorded before it is created, so that
 * cleanup can find it.
 */
export interface ScratchRecord {
  url: string
  isExport: boolean
  /** Maps each collection name in the recovery point to the temporary name under which the collection is restored. */
  collections: Record<string, string>
  /** Error messages by collection, for snapshots that the server rejected as damaged. */
  damaged: Record<string, string>
}

export const openScratchRecord = (dir: string) => openJournal<ScratchRecord>(join(dir, 'qdrant.json'))
export const sampleFilePath = (dir: string, collection: string): string => join(dir, `sample-${encodeURIComponent(collection)}.ndjson`)

/** Returns the server for scratch restores: `scratch.url` if configured, and otherwise the source's first node. */
function getScratchEndpoint({ scratch, nodes, url = '', apiKey }: QdrantSourceConfig): QdrantEndpoint {
  return scratch.url === undefined ? { url: nodes?.[0] ?? url, apiKey } : { url: scratch.url, apiKey: scratch.apiKey }
}

/**
 * Creates a client for the Qdrant server on which an earlier test restore created its collections. The URL comes from that restore's
 * record, because the configuration may have changed since. The API key comes from the current configuration.
 */
export const openRecordedServer = (job: QdrantJob, { url }: ScratchRecord) => openServer(job, { ...getScratchEndpoint(job.config), url })

export async function restore(job: QdrantRestoreJob): Promise<RestoreOutput> {
  const { config, manifest, dir } = job
  const collections = selectCollectionsToRestore(manifest, job.options)
  const { url, apiKey } = getScratchEndpoint(config)
  const record: ScratchRecord = { url, isExport: isExportRestore(job), collections: {}, damaged: {} }
  const server = await openRecordedServer(job, record)
  if (!record.isExport) {
    requireSameOrNewerVersion(manifest, await getServerVersion(server), server.url)
    requireStandaloneScratch(job, collections)
  }
  const prefix = `${INTERNAL_PREFIX}scratch_${getRunTag(job)}_`
  for (const collection of collections) {
    record.collections[collection] = `${prefix}${collection}`
    await openScratchRecord(dir).write(record)
    await writeFile(sampleFilePath(dir, collection), await readStoredSample(job, collection), { mode: 0o600 })
    await loadCollection(job, server, collection, `${prefix}${collection}`).catch(async (error: unknown) => {
      // A verification reports damage that the server detects. Integrity errors from the repository are thrown.
      if (job.promote || !hasErrorCode(error, 'INTEGRITY') || getHttpStatus(error) === undefined) throw error
      record.damaged[collection] = error.message
      await openScratchRecord(dir).write(record)
    })
  }
  const keyHeader = apiKey === undefined ? '' : '-H "api-key: $QDRANT_API_KEY" '
  const connect = `curl ${keyHeader}${quoteShellArg(`${url}/collections/${encodeURIComponent(`${prefix}${collections[0] ?? ''}`)}`)}`
  return { target: { kind: 'scratch', dir, connection: url, database: prefix, connect, hasExternalData: true }, bytes: manifest.sizeBytes }
}

async function loadCollection(job: QdrantRestoreJob, server: QdrantServer, collection: string, name: string): Promise<void> {
  job.onProgress({ phase: `restore ${collection}` })
  if (isExportRestore(job)) return loadFromExport(job, server, collection, name)
  return loadFromSnapshots(job, [server], collection, name, async () => {
    // A stale attempt must not recreate a collection that a later attempt has removed.
    if (!(await openScratchRecord(job.dir).read())) throw errors.cancelled(`the restore into ${job.dir} was cancelled`, { object: job.dir })
  })
}

/**
 * Checks that a test restore of a Qdrant cluster has a standalone server to restore to. A standalone server merges the shards from the
 * snapshots of all nodes, whereas a cluster node would keep only its own shards.
 *
 * @throws SOURCE_UNFIT if the snapshots come from a cluster and `scratch.url` is not set.
 */
function requireStandaloneScratch({ config, manifest }: QdrantRestoreJob, collections: readonly string[]): void {
  const isCluster = (config.nodes?.length ?? 1) > 1 || collections.some((name) => findArtifacts(manifest, name, 'snapshot').length > 1)
  if (!isCluster || config.scratch.url !== undefined) return
  throw errors.sourceUnfit('Cannot restore snapshots of a cluster to a new instance', {
    object: 'scratch.url',
    next: 'set scratch.url of the source to a standalone Qdrant server, or restore the export: --mode upsert',
  })
}

/**
 * Deletes the temporary Qdrant collections that a test restore created. Their names are read from a file in `job.dir`. Throws if the server
 * is unreachable; the directory must then be kept for a later cleanup.
 */
export async function cleanup(job: ScratchJob<QdrantSourceConfig>): Promise<void> {
  const record = await openScratchRecord(job.dir).read()
  if (!record) return
  const server = await openRecordedServer(job, record)
  for (const name of Object.values(record.collections)) await removeTemporaryCollection(server, name, !record.isExport)
}
