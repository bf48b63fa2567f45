/** Restores collections under temporary names on the scratch server or the source, and removes them again. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { formatBytes, parseSizeBytes } from '../../core/format.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import type { RestoreOutput, ScratchJob } from '../../driver-kit/job.ts'
import { equalCheck, formatFailedCheck } from '../../driver-kit/checks.ts'
import {
  getHttpStatus,
  openNodes,
  openServer,
  type QdrantEndpoint,
  type QdrantJob,
  type QdrantNodes,
} from './client.ts'
import { type CollectionCopy, planCopy } from './collection-copy.ts'
import {
  deleteSnapshot,
  getServerVersion,
  INTERNAL_PREFIX,
  MAX_NAME_BYTES,
  removeTemporaryCollection,
  shortenName,
} from './collections.ts'
import { compareCollection, isDataError } from './compare-collection.ts'
import type { QdrantSourceConfig } from './config.ts'
import { describeExportGaps } from './export-gaps.ts'
import {
  findCollectionSnapshot,
  getRunTag,
  isExportRestore,
  type LoadHooks,
  loadFromExport,
  loadFromSnapshots,
  type QdrantRestoreJob,
  readRecordedCollection,
  readStoredSample,
  uploadFileName,
} from './load-collection.ts'
import { findArtifacts, requireArtifact, selectCollectionsToRestore } from './manifest.ts'
import { canonicalJson } from './sample-points.ts'
import { formatShardKey } from './shards.ts'
import { requireSameOrNewerVersion } from './version-compatibility.ts'

/** The state of a scratch restore, in a file on the worker. */
interface ScratchRecord {
  url: string
  isExport: boolean
  /** Maps each collection name in the recovery point to the temporary name under which the collection is restored. */
  collections: Record<string, string>
  /** All temporary collections. Each is recorded before it is created, so that cleanup can find it. */
  created: { name: string; hasUpload: boolean }[]
  /** Error messages by collection, for snapshots that the server rejected as damaged. */
  damaged: Record<string, string>
  /** The results of loading the exports. */
  exportChecks: VerificationCheck[]
}

export const openScratchRecord = (dir: string) => openJournal<ScratchRecord>(join(dir, 'qdrant.json'))

/** Returns the path at which a restore keeps a part of the recovery point for the verification. */
export const storedPartPath = (dir: string, collection: string, role: 'config' | 'sample'): string =>
  join(dir, `${role}-${encodeURIComponent(collection)}.json`)

/** Returns the server for scratch restores: `scratch.url` if configured, and otherwise the source's first node. */
function getScratchEndpoint({ scratch, nodes, url = '', apiKey }: QdrantSourceConfig): QdrantEndpoint {
  return scratch.url === undefined ? { url: nodes?.[0] ?? url, apiKey } : { url: scratch.url, apiKey: scratch.apiKey }
}

/**
 * Creates a client for the Qdrant server on which an earlier test restore created its collections. The URL comes from
 * that restore's record, because the configuration may have changed since. The API key comes from the current
 * configuration.
 */
export const openRecordedServer = (job: QdrantJob, { url }: ScratchRecord) =>
  openServer(job, { ...getScratchEndpoint(job.config), url })

export async function restore(job: QdrantRestoreJob): Promise<RestoreOutput> {
  const { config, manifest, dir } = job
  const collections = selectCollectionsToRestore(manifest, job.options)
  const { url, apiKey } = getScratchEndpoint(config)
  const record: ScratchRecord = {
    url,
    isExport: isExportRestore(job),
    collections: {},
    created: [],
    damaged: {},
    exportChecks: [],
  }
  const nodes: QdrantNodes =
    config.scratch.url === undefined ? await openNodes(job) : [await openRecordedServer(job, record)]
  if (record.isExport) for (const collection of collections) requireArtifact(manifest, collection, 'export')
  else requireSameOrNewerVersion(manifest, await getServerVersion(nodes[0]), nodes[0].url, collections)
  requireWithinLiveLimit(job, collections)
  await openScratchRecord(dir).write(record)
  const prefix = `${INTERNAL_PREFIX}scratch_${getRunTag(job)}_`
  const triesExport = !record.isExport && !job.promote && job.depth !== 'restore'
  const { notes = [], warnings } = describeExportGaps(job)
  for (const collection of collections) {
    const recorded = await readRecordedCollection(job, collection)
    await writeFile(storedPartPath(dir, collection, 'config'), canonicalJson(recorded), { mode: 0o600 })
    await writeFile(storedPartPath(dir, collection, 'sample'), await readStoredSample(job, collection), { mode: 0o600 })
    if (triesExport && findArtifacts(manifest, collection, 'export').length > 0) {
      const trial = await planCopy(
        nodes,
        collection,
        toScratchName(`${INTERNAL_PREFIX}scratch_${getRunTag(job)}-export_${collection}`),
        recorded,
      )
      record.exportChecks.push(await tryExport(job, record, { ...trial, isTrial: true }))
    }
    const copy = await planCopy(nodes, collection, toScratchName(`${prefix}${collection}`), recorded)
    record.collections[collection] = copy.name
    await loadCollection(job, record, copy)
    if (copy.isSplit) notes.push(describeSplit(copy))
  }
  await saveRecord(job, record)
  const keyHeader = apiKey === undefined ? '' : '-H "api-key: $QDRANT_API_KEY" '
  const connect = `curl ${keyHeader}${quoteShellArg(`${url}/collections/${encodeURIComponent(record.collections[collections[0] ?? ''] ?? prefix)}`)}`
  const target = { kind: 'scratch', dir, connection: url, database: prefix, connect, hasExternalData: true } as const
  return { target, bytes: manifest.sizeBytes, notes: notes.length > 0 ? notes : undefined, warnings }
}

const toScratchName = (name: string): string => shortenName(name, MAX_NAME_BYTES.temporary)

function describeSplit({ collection, groups }: CollectionCopy): string {
  const names = groups.slice(0, 20).map((group) => `${formatShardKey(group.key)} is ${group.collection}`)
  return `a standalone server has no shard keys, so each of the ${groups.length} keys of ${collection} is a collection: ${names.join(', ')}`
}

/** A stale attempt must not recreate a collection that a later attempt has removed. */
async function requireCurrentAttempt({ dir }: QdrantRestoreJob): Promise<void> {
  if (!(await openScratchRecord(dir).read()))
    throw errors.cancelled(`the restore into ${dir} was cancelled`, { object: dir })
}

async function saveRecord(job: QdrantRestoreJob, record: ScratchRecord): Promise<void> {
  await requireCurrentAttempt(job)
  await openScratchRecord(job.dir).write(record)
}

/** Records the collections of a copy for cleanup, and returns the hooks for loading it. */
async function registerCopy(
  job: QdrantRestoreJob,
  record: ScratchRecord,
  copy: CollectionCopy,
  hasUpload: boolean,
): Promise<LoadHooks> {
  job.onProgress({ phase: `restore ${copy.collection}` })
  record.created.push(...copy.names.map((name) => ({ name, hasUpload })))
  await saveRecord(job, record)
  return { requireCurrent: () => requireCurrentAttempt(job) }
}

async function loadCollection(job: QdrantRestoreJob, record: ScratchRecord, copy: CollectionCopy): Promise<void> {
  const hasUpload = !record.isExport && findCollectionSnapshot(job, copy.collection) !== undefined
  const hooks = await registerCopy(job, record, copy, hasUpload)
  if (record.isExport) return void record.exportChecks.push(await loadFromExport(job, copy, hooks))
  try {
    await loadFromSnapshots(job, copy, hooks)
    if (hasUpload) await deleteSnapshot(copy.nodes[0], { collection: copy.name }, uploadFileName(job))
  } catch (error) {
    // A verification reports damage that the server detects. Integrity errors from the repository are thrown.
    if (job.promote || !hasErrorCode(error, 'INTEGRITY') || getHttpStatus(error) === undefined) throw error
    record.damaged[copy.collection] = error.message
  }
}

/**
 * Loads and compares the export of a collection. The copy is deleted at once, so that the server never holds a
 * collection twice.
 */
async function tryExport(
  job: QdrantRestoreJob,
  record: ScratchRecord,
  copy: CollectionCopy,
): Promise<VerificationCheck> {
  const hooks = await registerCopy(job, record, copy, false)
  const loadAndCompare = async () => {
    const loaded = await loadFromExport(job, copy, hooks)
    // The load has compared every point, so the digests are not needed.
    const checks = [
      loaded,
      ...(await compareCollection({ ...job, depth: 'restore' }, copy, { isExport: true, sample: '' })),
    ]
    return checks.flatMap((check) => (check.ok ? [] : formatFailedCheck(check))).join('; ')
  }
  const problems = await loadAndCompare().catch((error: unknown) => {
    if (!isDataError(error)) throw error
    return messageOf(error)
  })
  for (const name of copy.names) await removeTemporaryCollection(copy.nodes[0], name)
  return {
    ...equalCheck('export', `export of ${copy.collection}`, 'restored and equal', problems || 'restored and equal'),
    object: copy.collection,
  }
}

/**
 * Limits the data that a restore to a new instance adds to the live server, because Qdrant does not report its free
 * disk space or memory.
 *
 * @throws SOURCE_UNFIT if `scratch.url` is not set and the data exceeds `scratch.liveLimit`.
 */
function requireWithinLiveLimit(job: QdrantRestoreJob, collections: readonly string[]): void {
  const { url, liveLimit } = job.config.scratch
  const artifacts = collections.flatMap((name) =>
    findArtifacts(job.manifest, name, isExportRestore(job) ? 'export' : 'snapshot'),
  )
  const bytes = artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0)
  if (url !== undefined || bytes <= parseSizeBytes(liveLimit)) return
  throw errors.sourceUnfit(
    `Cannot restore a copy of ${formatBytes(bytes)} to the live server: scratch.liveLimit is ${liveLimit}`,
    {
      object: 'scratch.url',
      next: 'set scratch.url of the source to another Qdrant server, or raise scratch.liveLimit if the live server has room',
    },
  )
}

/**
 * Deletes the temporary Qdrant collections that a test restore created. Their names are read from a file in `job.dir`.
 * Throws if the server is unreachable; the directory must then be kept for a later cleanup.
 */
export async function cleanup(job: ScratchJob<QdrantSourceConfig>): Promise<void> {
  const record = await openScratchRecord(job.dir).read()
  if (!record) return
  const server = await openRecordedServer(job, record)
  for (const { name, hasUpload } of record.created) await removeTemporaryCollection(server, name, hasUpload)
}
