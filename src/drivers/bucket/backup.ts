/**
 * Backs up a bucket into the repository as two streams: the data of all objects, and their index. A delta backup copies
 * the data and the index line of an unchanged object from its chain, without downloading the object.
 */
import { json } from 'node:stream/consumers'
import { GetBucketOwnershipControlsCommand } from '@aws-sdk/client-s3'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { hasErrorCode } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/points/omissions.ts'
import type { Artifact, Omission } from '../../core/records/schemas.ts'
import { mapOrdered } from '../../util/concurrency/parallel.ts'
import type { ChunkWriter } from '../../repository/delta/chunk-writer.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { filterItems } from '../../driver-kit/sorted-index.ts'
import { type BucketClient, withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { listObjects, warnAboutUnlistedObjects } from './listing.ts'
import {
  addToTotals,
  compareKeys,
  createTotals,
  formatIndexLine,
  getIdentity,
  type IndexTotals,
  type ListedObject,
} from './object-index.ts'
import { bufferBody, getObjectTags, hashChunks, MAX_BUFFERED_BYTES, openObject } from './read-object.ts'
import { recordingSelection, selectionSettings } from './selection.ts'

type BucketBackupJob = BackupJob<BucketSourceConfig>
type Streams = Record<'data' | 'index', ChunkWriter>

/**
 * The state of a backup. It is saved as a checkpoint between batches of objects, so that a retry can continue after
 * `lastKey`.
 */
interface BackupState {
  /** The base and the settings that an attempt must share with the checkpoint. */
  scope: string
  time: string
  lastKey?: string
  totals: IndexTotals
  downloadedBytes: number
  /** Number of objects that were overwritten after they were listed and before they were read. */
  changedCount: number
  vanished?: Omission
  batches: number
  artifacts: Artifact[]
  /** The chunk index of each batch, if the backup has one. */
  chunkIndexes: Artifact[]
}

/** A batch has at least this fraction of the data before it, so that a large bucket needs few checkpoints. */
const MIN_BATCH_FRACTION = 1 / 16

export function backUpToRepository(job: BucketBackupJob): Promise<BackupOutput> {
  const { config } = job
  const segmentBytes = parseSizeBytes(config.segmentSize)
  return withBucket(job, { config }, async (bucket) => {
    const state = await loadState(job)
    const omissions = createOmissions()
    omissions.add(VANISHED, state.vanished?.names ?? [], state.vanished?.count)
    await recordAclOmission(bucket, omissions)
    const isSelected = recordingSelection(job, omissions)
    const { lastKey } = state
    const remaining = filterItems(
      listObjects(bucket),
      ({ key }) => isSelected(key) && (!lastKey || compareKeys(key, lastKey) > 0),
    )
    let streams = openBatch(job, state, segmentBytes)
    let batchStart = state.downloadedBytes
    const isStored = (listed: ListedObject) =>
      streams.data.has(getIdentity(listed)) && streams.index.has(getIdentity(listed))
    const limits = {
      concurrency: config.concurrency,
      weight: (listed: ListedObject) => (isStored(listed) ? 0 : listed.size),
      maxWeight: config.concurrency * MAX_BUFFERED_BYTES,
    }
    try {
      for await (const { listed, object } of mapOrdered(remaining, limits, (next) =>
        prefetch(bucket, next, isStored(next)),
      )) {
        job.signal.throwIfAborted()
        if (!object) {
          omissions.add(VANISHED, [listed.key])
          continue
        }
        const downloadBytes = object.body ? object.info.size : 0
        const batchBytes = state.downloadedBytes - batchStart
        if (batchBytes > 0 && batchBytes + downloadBytes > Math.max(segmentBytes, MIN_BATCH_FRACTION * batchStart)) {
          state.vanished = omissions.list().find(({ cause }) => cause === 'vanished')
          await saveCheckpoint(job, state, await endBatch(state, streams))
          streams = openBatch(job, state, segmentBytes)
          batchStart = state.downloadedBytes
        }
        await writeObject(streams, object)
        addToTotals(state.totals, object.info)
        state.downloadedBytes += downloadBytes
        state.lastKey = listed.key
        if (object.info.etag !== listed.etag) state.changedCount += 1
        job.onProgress({ phase: 'objects', parts: state.totals.count, bytes: state.totals.bytes })
      }
      await endBatch(state, streams)
    } catch (error) {
      await Promise.all([streams.data.abort(error), streams.index.abort(error)])
      throw error
    }
    const warnings = warnAboutUnlistedObjects(bucket)
    if (state.changedCount > 0)
      warnings.push({
        id: 'source-changed',
        message: `${state.changedCount} objects changed during the backup: the newer version of each was stored`,
      })
    return { ...describeBackup(config, state, omissions), artifacts: state.artifacts, warnings }
  })
}

/** An object to back up. It has no `body` if the chain has its data and its index line. */
interface FetchedObject {
  info: ListedObject & { tags: Record<string, string> }
  body?: AsyncIterable<Buffer>
}

/**
 * Starts the requests that are needed to back up one object. `object` is undefined if it was deleted after the bucket
 * was listed.
 */
async function prefetch(
  bucket: BucketClient,
  listed: ListedObject,
  isStored: boolean,
): Promise<{ listed: ListedObject; object?: FetchedObject }> {
  const tags = isStored && (bucket.config.tags ? await getObjectTags(bucket, listed.key) : {})
  if (tags) return { listed, object: { info: { ...listed, tags } } }
  const object = await openObject(bucket, listed.key)
  if (!object) return { listed }
  // Later backups compare with the listing, which may have the milliseconds that the Last-Modified header lacks.
  if (object.info.modified.slice(0, 19) === listed.modified.slice(0, 19)) object.info.modified = listed.modified
  if (object.info.size <= MAX_BUFFERED_BYTES) object.body = await bufferBody(object.body)
  return { listed, object }
}

async function writeObject({ data, index }: Streams, { info: { tags, ...info }, body }: FetchedObject): Promise<void> {
  const identity = getIdentity(info)
  const writeLine = (lineIdentity: string, line: string) => {
    index.append(Buffer.from(line))
    index.endItem(lineIdentity)
  }
  // Tags have their own line, because they change without a new modification time.
  if (Object.keys(tags).length > 0) {
    const line = formatIndexLine({ tags })
    if (index.has(identity + line)) index.reuse(identity + line)
    else writeLine(identity + line, line)
  }
  if (body) {
    const hasher = new Blake3Hasher()
    for await (const chunk of hashChunks(body, hasher)) {
      // A small object is one chunk, which needs only one entry in the chunk index.
      if (info.size > MAX_BUFFERED_BYTES) data.write(chunk)
      else data.append(chunk)
      await data.drain()
    }
    data.endItem(identity)
    writeLine(identity, formatIndexLine({ ...info, blake3: hasher.digest('hex') }))
  } else {
    data.reuse(identity)
    index.reuse(identity)
  }
  await Promise.all([data.drain(), index.drain()])
}

const formatBatch = ({ batches }: BackupState): string => String(batches).padStart(6, '0')

function openBatch({ sink }: BucketBackupJob, state: BackupState, segmentBytes: number): Streams {
  state.batches += 1
  // The size estimate covers only the first keys, and chunks that are too small would fill the chunk index.
  const minChunkBytes = 256 * 1024
  return {
    data: sink.openChunked({
      part: `objects/${formatBatch(state)}`,
      role: 'objects',
      required: true,
      segmentBytes,
      minChunkBytes,
    }),
    index: sink.openChunked({ part: `index/${formatBatch(state)}`, role: 'index', required: true }),
  }
}

async function endBatch(state: BackupState, { data, index }: Streams): Promise<Artifact[]> {
  const artifacts = (await Promise.all([data.end(), index.end()])).flat()
  state.artifacts.push(...artifacts)
  return artifacts
}

async function saveCheckpoint(
  { request, sink }: BucketBackupJob,
  state: BackupState,
  batch: Artifact[],
): Promise<void> {
  if (!request.saveCheckpoint) return
  const part = `checkpoint/${formatBatch(state)}`
  const chunkIndex = await sink.storeChunkIndex(batch, `${part}-chunk-index`)
  if (chunkIndex) state.chunkIndexes.push(chunkIndex)
  request.saveCheckpoint(
    await sink.storeBytes({ part, role: 'checkpoint', required: false, bytes: Buffer.from(JSON.stringify(state)) }),
  )
}

/**
 * Returns the state at the checkpoint of an earlier attempt, or the initial state if that checkpoint is unreadable or
 * has another scope.
 */
async function loadState({ config, request: { previousCheckpoint }, sink }: BucketBackupJob): Promise<BackupState> {
  const scope = JSON.stringify([sink.baseKey, config.endpoint, config.bucket, config.tags, selectionSettings(config)])
  try {
    const saved =
      previousCheckpoint &&
      ((await json(await previousCheckpoint.source.read(previousCheckpoint.checkpoint))) as BackupState)
    if (saved?.scope === scope) {
      for (const chunkIndex of saved.chunkIndexes) await sink.resumeChunkIndex(chunkIndex)
      return saved
    }
  } catch (error) {
    if (!hasErrorCode(error, 'KEY_MISSING', 'KEY_WRONG', 'NOT_FOUND', 'INTEGRITY')) throw error
  }
  const time = new Date().toISOString()
  return {
    scope,
    time,
    totals: createTotals(),
    downloadedBytes: 0,
    changedCount: 0,
    batches: 0,
    artifacts: [],
    chunkIndexes: [],
  }
}

/** The name under which a manifest lists the omitted ACLs. */
export const OBJECT_GRANTS = 'object-grants'

/**
 * Records that the backup lacks the ACLs of objects, unless the bucket is known to have ACLs disabled. Finding the
 * objects that have grants would need another request for each object.
 */
export async function recordAclOmission({ name, send }: BucketClient, omissions: OmissionCollector): Promise<void> {
  const command = new GetBucketOwnershipControlsCommand({ Bucket: name })
  const response = await send('read the object ownership of', name, command).catch(() => undefined)
  if (response?.OwnershipControls?.Rules?.[0]?.ObjectOwnership === 'BucketOwnerEnforced') return
  const next = 'If objects have grants such as public-read, set them again after a restore, or use a bucket policy'
  omissions.add(
    { id: OBJECT_GRANTS, cause: 'unsupported', reason: 'the bucket may use ACLs, which are not backed up', next },
    ['grants of objects'],
  )
}

/** Returns the fields of a backup's result that do not depend on where the objects are stored. */
export function describeBackup(
  config: BucketSourceConfig,
  { time, totals }: Pick<BackupState, 'time' | 'totals'>,
  omissions: OmissionCollector,
) {
  return {
    consistency: { time, selection: selectionSettings(config) },
    inventory: { objects: totals },
    counts: { objects: totals.count },
    sizeBytes: totals.bytes,
    fileCount: totals.count,
    omissions: omissions.list(),
  }
}
