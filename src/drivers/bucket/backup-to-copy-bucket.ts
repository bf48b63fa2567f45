/**
 * Backs up a bucket into a second, versioned bucket (the `copyTo` setting). Changed objects are copied, deleted objects
 * get delete markers, and the index records a version for every key.
 */
import { Readable } from 'node:stream'
import { isDeepStrictEqual } from 'node:util'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/points/omissions.ts'
import { mapOrdered } from '../../util/concurrency/parallel.ts'
import type { BackupJob, BackupRequest } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import type { Warning } from '../../core/warnings.ts'
import { filterItems, type JoinedRow } from '../../driver-kit/sorted-index.ts'
import { describeBackup, recordAclOmission } from './backup.ts'
import {
  type BucketClient,
  type BucketLocation,
  getS3ErrorName,
  ignoreMissingObject,
  isSameStore,
  withBucket,
} from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { describeCopyBucket } from './copy-bucket.ts'
import { type ListedVersion, listObjects, listVersions, warnAboutUnlistedObjects } from './listing.ts'
import {
  addToTotals,
  type BucketObjectInfo,
  createTotals,
  formatIndexLine,
  getIdentity,
  joinByKey,
  type ListedObject,
  parseIndex,
  type VersionedEntry,
} from './object-index.ts'
import { getObjectTags, hashChunks, headObject, openObject } from './read-object.ts'
import { createKeyFilter, recordingSelection } from './selection.ts'
import {
  canCopyServerSide,
  copyObject,
  deleteObject,
  findWrittenVersion,
  putObject,
  type WrittenObject,
} from './write-object.ts'

/**
 * The state of one object key in the source bucket (`listed`), in the base recovery point (`base`) and in the `copyTo`
 * bucket (`copy`).
 */
type KeyState = { listed: ListedObject; base: VersionedEntry; copy: ListedVersion }

interface BucketSync {
  from: BucketClient
  to: BucketClient
  omissions: OmissionCollector
  copiedBytes: number
  /** Number of objects in the `copyTo` bucket that do not come from this source. */
  foreignObjects: number
}

/** Backs up the objects into `copyBucket`, and only the index into the repository. */
export const backUpToCopyBucket = (
  job: BackupJob<BucketSourceConfig>,
  copyBucket: BucketLocation,
): Promise<BackupOutput> =>
  withBucket(job, job, (from) =>
    withBucket(job, copyBucket, (to) =>
      syncBuckets(job, { from, to, omissions: createOmissions(), copiedBytes: 0, foreignObjects: 0 }),
    ),
  )

async function syncBuckets(job: BackupJob<BucketSourceConfig>, sync: BucketSync): Promise<BackupOutput> {
  const { config } = job
  const { from, to, omissions } = sync
  const time = new Date().toISOString()
  const warnings: Warning[] = []
  const base = await openBaseIndex(job.request, warnings)
  await recordAclOmission(from, omissions)
  const selectAndRecord = recordingSelection(job, omissions)
  const isSelected = createKeyFilter(job)
  const copy = filterItems(listVersions(to), ({ isLatest, isDeleted }) => isLatest && !isDeleted)
  const rows = filterItems(joinByKey<KeyState>({ listed: listObjects(from), base, copy }), ({ key, listed }) =>
    listed ? selectAndRecord(key) : isSelected(key),
  )
  const partBytes = parseSizeBytes(config.partSize)
  const weight = ({ listed }: JoinedRow<KeyState>) => Math.min(listed?.size ?? 0, partBytes)
  const entries = mapOrdered(rows, { concurrency: config.concurrency, weight, maxWeight: 4 * partBytes }, (row) =>
    syncObject(sync, row),
  )
  const totals = createTotals()
  async function* indexLines() {
    for await (const entry of entries) {
      job.signal.throwIfAborted()
      if (!entry) continue
      addToTotals(totals, entry)
      yield Buffer.from(formatIndexLine(entry))
      job.onProgress({ phase: 'objects', parts: totals.count, bytes: totals.bytes })
    }
  }
  const stream = Readable.from(indexLines(), { objectMode: false })
  const index = await job.sink
    .storeStream({ part: 'index', role: 'index', required: true, stream })
    .finally(() => entries.return(undefined))

  warnings.push(...warnAboutUnlistedObjects(from))
  if (sync.foreignObjects > 0)
    warnings.push({
      id: 'leftover',
      message: `${to.title} has ${sync.foreignObjects} objects that do not come from this source: they were left unchanged`,
    })
  const output = describeBackup(config, { time, totals }, omissions)
  const inventory = { ...output.inventory, copies: describeCopyBucket(to) }
  return { ...output, artifacts: [index], inventory, storedBytes: index.storedBytes + sync.copiedBytes, warnings }
}

/**
 * Returns the index of the previous backup if that backup also used `copyTo`, and if this worker can decrypt the index.
 */
async function openBaseIndex({ base, baseSource }: BackupRequest, warnings: Warning[]) {
  const index = base?.inventory?.['copies'] && base.artifacts.find(({ role }) => role === 'index')
  try {
    return index && baseSource ? parseIndex<VersionedEntry>(await baseSource.read(index)) : undefined
  } catch (error) {
    if (!hasErrorCode(error, 'KEY_MISSING')) throw error
    warnings.push({
      id: 'base-unusable',
      message:
        'all objects were compared with their copies, because the worker has no age identity to read the previous backup',
    })
    return undefined
  }
}

async function syncObject(
  sync: BucketSync,
  { key, listed, base, copy }: JoinedRow<KeyState>,
): Promise<VersionedEntry | undefined> {
  const { from, to } = sync
  if (!listed) {
    if (copy && base) await deleteObject(to, key)
    else if (copy) sync.foreignObjects += 1
    return undefined
  }
  if (base && copy && getIdentity(base) === getIdentity(listed) && copy.version === base.at.version) {
    if (!from.config.tags || isDeepStrictEqual(await getObjectTags(from, key, base.version), base.tags)) return base
  }
  const info = await headObject(from, key)
  if (info && copy && (await isAlreadyCopied(to, info, copy)))
    return { ...info, at: { version: copy.version, etag: copy.etag } }
  const entry =
    info &&
    (isSameStore(from, to) && canCopyServerSide(to, info)
      ? await copyServerSide(sync, info)
      : await copyThroughWorker(sync, key))
  if (entry) sync.copiedBytes += entry.size
  else sync.omissions.add(VANISHED, [key])
  return entry
}

/**
 * Returns true if the `copyTo` bucket already has an identical copy of the source object. Such a copy may come from an
 * interrupted attempt, or from an earlier backup whose index is unreadable.
 */
async function isAlreadyCopied(to: BucketClient, info: BucketObjectInfo, copy: ListedVersion): Promise<boolean> {
  if (copy.size !== info.size || copy.etag !== info.etag) return false
  const found = await headObject(to, info.key, copy.version)
  return isDeepStrictEqual([found?.headers, found?.metadata, found?.tags], [info.headers, info.metadata, info.tags])
}

/** Copies an object to the `copyTo` bucket on the server side. Returns undefined if the object was deleted. */
async function copyServerSide(
  sync: BucketSync,
  info: BucketObjectInfo,
  attemptsLeft = 3,
): Promise<VersionedEntry | undefined> {
  const { from, to } = sync
  try {
    const written = await ignoreMissingObject(copyObject(from, to, info, { version: info.version, etag: info.etag }))
    return written && (await toVersionedEntry(to, info, written))
  } catch (error) {
    // The object was overwritten in the meantime, and the source bucket has no versioning.
    if (attemptsLeft <= 1 || getS3ErrorName(error) !== 'PreconditionFailed') throw error
    const current = await headObject(from, info.key)
    return current && copyServerSide(sync, current, attemptsLeft - 1)
  }
}

/** Copies the current version of an object through this worker. Returns undefined if the object was deleted. */
async function copyThroughWorker({ from, to }: BucketSync, key: string): Promise<VersionedEntry | undefined> {
  const object = await openObject(from, key)
  if (!object) return undefined
  const hasher = new Blake3Hasher()
  const written = await putObject(to, object.info, hashChunks(object.body, hasher))
  return { ...(await toVersionedEntry(to, object.info, written)), blake3: hasher.digest('hex') }
}

async function toVersionedEntry(
  to: BucketClient,
  info: BucketObjectInfo,
  written: WrittenObject,
): Promise<VersionedEntry> {
  const { version, etag } = await findWrittenVersion(to, info.key, written)
  if (version !== undefined) return { ...info, at: { version, etag } }
  throw errors.sourceUnfit(`${to.title} returned no version ID for ${JSON.stringify(info.key)}`, {
    object: info.key,
    next: 'enable versioning for this bucket',
  })
}
