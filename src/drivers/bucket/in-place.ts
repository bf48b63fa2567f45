/**
 * Restores a bucket in place, or previews the changes. The restore first checks the backed-up objects, then writes the
 * changed objects, and finally deletes keys that are not in the recovery point.
 */
import { createReadStream } from 'node:fs'
import { appendFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import { omissionLines } from '../../core/points/omissions.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import type { RestoreDiff } from '../../driver-kit/driver.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { type ApplyOnce, commitOnce } from '../../driver-kit/commit-once.ts'
import { recordChange } from '../../driver-kit/confirm-in-place.ts'
import { filterItems, parseLines } from '../../driver-kit/sorted-index.ts'
import { OBJECT_GRANTS } from './backup.ts'
import {
  type BucketClient,
  getS3ErrorName,
  getVersioningStatus,
  isRejection,
  isSameStore,
  withBucket,
} from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { getRecordedCopyBucket, readVersion, requireStoredVersions, requireVersionedEntries } from './copy-bucket.ts'
import {
  checkDestination,
  identifyDestination,
  notEmptyError,
  requireValidKeyLength,
  resolveDestination,
} from './restore-destination.ts'
import { listDestination } from './listing.ts'
import {
  type BucketRestoreJob,
  getIndexPath,
  joinByKey,
  type ListedObject,
  type ObjectIndexEntry,
  readIndexFile,
  streamIndex,
  type VersionedEntry,
  writeIndexFile,
} from './object-index.ts'
import { headObject } from './read-object.ts'
import { extractObjects, forEachObject } from './extract-objects.ts'
import { createAttributeReport, createReadBackFilter, isAlreadyRestored } from './restored-attributes.ts'
import { createKeyFilter, createRequestedKeys, createRestoreFilter, recordedSelection } from './selection.ts'
import { canCopyServerSide, copyObject, deleteObject, putObject, withStorageFallback } from './write-object.ts'

type InPlaceJob = RestoreJob<BucketSourceConfig>
type KeyState = { entry: ObjectIndexEntry; listed: ListedObject }

export const inPlace = commitOnce<BucketSourceConfig, undefined>({
  restoreOptions: ['parts', 'patterns', 'into', 'mode'],
  identify: identifyDestination,
  check: checkDestination,
  diff: (job) => withBucket(job, job, (bucket) => compareWithListing(job, bucket)),
  // A diff lists the whole bucket.
  isDiffExpensive: true,

  /**
   * Verifies the backed-up objects before the restore writes anything, to detect corruption early. No staging copy is
   * made, because S3 cannot rename a bucket to swap it in.
   */
  async stage(job) {
    const { config, manifest, options } = job
    const destination = resolveDestination(config, options)
    const requested = createRequestedKeys(options)
    async function* requestedEntries() {
      for await (const entry of streamIndex(job)) {
        if (!requested.matches(entry.key)) continue
        requireValidKeyLength(destination, entry.key)
        yield entry
      }
      requested.requireAll()
    }
    const copyBucket = getRecordedCopyBucket(job)
    if (copyBucket)
      await withBucket(job, copyBucket, (bucket) => requireStoredVersions(bucket, manifest, requestedEntries()))
    else
      await extractObjects(job, requestedEntries(), async (_, body) => {
        for await (const _chunk of body) job.signal.throwIfAborted()
      })
    return { database: options.into ?? config.bucket, bytes: manifest.sizeBytes, staged: undefined }
  },

  async commit(job, _staged, applyOnce) {
    await job.requireConfirmed()
    try {
      return await withBucket(job, resolveDestination(job.config, job.options), (bucket) =>
        applyRestore(job, bucket, applyOnce),
      )
    } catch (cause) {
      if (!job.signal.aborted) throw cause
      const next = 'start the restore again: it continues with the objects that still differ'
      throw errors.cancelled(`the restore into ${job.config.bucket} was cancelled`, {
        object: job.config.bucket,
        cause,
        next,
      })
    }
  },
})

/**
 * Previews a restore by comparing the recovery point's index with a listing of the live bucket. No object data is read.
 */
async function compareWithListing(job: BucketRestoreJob, bucket: BucketClient): Promise<RestoreDiff> {
  const { config, options } = job
  const { mode } = resolveDestination(config, options)
  const isSelected = createKeyFilter(job)
  const wasSelected = recordedSelection(job.manifest)
  // Matches are tracked separately, because a requested key must exist in the recovery point. A match in the live
  // bucket does not count.
  const inIndex = createRequestedKeys(options)
  const inBucket = createRequestedKeys(options)
  const target = `the live bucket ${config.bucket} (only keys, sizes and ETags were compared, not metadata and tags)`
  const diff: RestoreDiff = { target, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
  for await (const { key, entry, listed } of joinByKey<KeyState>({
    entry: streamIndex(job),
    listed: listLiveObjects(bucket),
  })) {
    if (!isSelected(key) || !wasSelected(key) || !(entry ? inIndex : inBucket).matches(key)) continue
    if (!entry && mode !== 'replace') continue
    // A terminal would interpret control characters.
    const name = /\p{Cc}/u.test(key) ? JSON.stringify(key) : key
    if (!entry) recordChange(diff, 'removed', name)
    else if (!listed) recordChange(diff, 'added', name)
    else if (entry.size !== listed.size)
      recordChange(diff, 'changed', name, `${listed.size} bytes instead of ${entry.size}`)
    else if (entry.etag !== listed.etag) recordChange(diff, 'changed', name, 'different ETag')
    else recordChange(diff, 'same', name)
  }
  inIndex.requireAll()
  return diff
}

/**
 * Lists the live bucket. A missing bucket is reported as SOURCE_UNFIT, because NOT_FOUND would suggest that the
 * recovery point is missing and cause a fallback to another repository.
 */
async function* listLiveObjects(bucket: BucketClient): AsyncGenerator<ListedObject> {
  try {
    yield* listDestination(bucket)
  } catch (error) {
    if (!(error instanceof HoldfastError) || getS3ErrorName(error) !== 'NoSuchBucket') throw error
    throw errors.sourceUnfit(error.message, { object: error.object, cause: error, next: error.next })
  }
}

/**
 * Writes the objects that differ from the recovery point. In mode `replace`, also deletes keys that the recovery point
 * lacks. Idempotent: a retry handles only the remaining differences.
 */
async function applyRestore(job: InPlaceJob, bucket: BucketClient, applyOnce: ApplyOnce) {
  const { mode } = resolveDestination(job.config, job.options)
  await writeIndexFile(getIndexPath(job.dir), streamIndex(job))
  const surplusFile = join(job.dir, 'surplus')
  await writeFile(surplusFile, '')
  const attributes = createAttributeReport(bucket)
  async function needsWrite(entry: ObjectIndexEntry, listed?: ListedObject): Promise<boolean> {
    const live = listed?.size === entry.size ? await headLiveObject(bucket, entry.key) : undefined
    if (!live || !(await isAlreadyRestored(job, bucket, entry, live))) return true
    attributes.compare(entry, live)
    return false
  }
  // A store may accept an attribute and then ignore or change it, so read it back.
  const needsReadBack = createReadBackFilter(bucket)
  async function checkWritten(entry: ObjectIndexEntry): Promise<void> {
    if (needsReadBack(entry)) attributes.compare(entry, await headLiveObject(bucket, entry.key))
  }
  async function* entriesToWrite() {
    for await (const { key, entry, listed } of joinIndexWithListing(job, bucket)) {
      if (mode === 'empty' && listed && listed.size !== entry?.size) throw notEmptyError(bucket, key)
      if (!entry) await appendFile(surplusFile, `${JSON.stringify(key)}\n`)
      else if (await needsWrite(entry, listed)) yield entry
    }
  }
  const apply = async () => {
    await writeObjects(job, bucket, entriesToWrite(), checkWritten)
    if (mode === 'replace') await deleteSurplus(bucket, surplusFile)
  }
  const differences = await applyOnce(apply, () => requireRestored(job, bucket, mode === 'replace'))
  const warnings = [...(differences ?? []), ...attributes.listWarnings()]

  // The safety backup has the source's own bucket, and so does not help if `into` names another one.
  const isVersioned = (await getVersioningStatus(bucket)) === 'Enabled'
  const isOwnBucket = job.options.into === undefined
  const outcome = isVersioned ? 'are kept in the bucket as older versions' : !isOwnBucket && 'are lost'
  const grants = omissionLines(job.manifest.omissions?.filter(({ id }) => id === OBJECT_GRANTS))
  return {
    database: bucket.name,
    overwritten: outcome ? undefined : 'the old content of replaced and deleted objects',
    notes: [
      ...(outcome ? [`objects that were replaced or deleted ${outcome}`] : []),
      ...grants,
      ...attributes.listNotes(),
    ],
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

/**
 * Returns undefined if the object is missing or unreadable, for example because it was overwritten with a customer key.
 * A write replaces it.
 */
const headLiveObject = (bucket: BucketClient, key: string) =>
  headObject(bucket, key).catch((error: unknown) => {
    if (isRejection(error)) return undefined
    throw error
  })

/**
 * Joins the backup's index with a listing of the live bucket, by object key. Each row has the backed-up object
 * (`entry`), the live object (`listed`), or both.
 *
 * Omits live objects that were excluded from the backup, so that the restore does not delete them.
 */
function joinIndexWithListing(job: InPlaceJob, bucket: BucketClient) {
  const isSelected = createRestoreFilter(job, bucket)
  const wasSelected = recordedSelection(job.manifest)
  const rows = joinByKey<KeyState>({ entry: readIndexFile(getIndexPath(job.dir)), listed: listDestination(bucket) })
  return filterItems(rows, ({ key, entry }) => isSelected(key) && (entry !== undefined || wasSelected(key)))
}

/**
 * Writes backed-up objects to the bucket `to`. If the backup is itself a bucket (the `copyTo` setting) on the same S3
 * service, the objects are copied on the server instead of being downloaded and uploaded.
 */
function writeObjects(
  job: InPlaceJob,
  to: BucketClient,
  entries: AsyncIterable<ObjectIndexEntry>,
  onWritten: (entry: ObjectIndexEntry) => Promise<void>,
): Promise<void> {
  const copyBucket = getRecordedCopyBucket(job)
  if (!copyBucket || !isSameStore(copyBucket, to))
    return extractObjects(job, entries, (entry, body) =>
      putObject(to, entry, body, entry.storage).then(() => onWritten(entry)),
    )
  const versions = requireVersionedEntries(job.manifest, entries)
  return withBucket(job, copyBucket, (from) => {
    const copy = async (entry: VersionedEntry) => {
      if (!canCopyServerSide(to, entry)) await putObject(to, entry, await readVersion(from, entry), entry.storage)
      else
        await withStorageFallback(entry.storage, (storage) =>
          copyObject(from, to, entry, { version: entry.at.version }, storage),
        )
      await onWritten(entry)
    }
    return forEachObject(job, versions, copy, Number.POSITIVE_INFINITY)
  })
}

/** Deletes the keys that `file` lists as JSON strings. */
async function deleteSurplus(bucket: BucketClient, file: string): Promise<void> {
  let parts = 0
  await forEachConcurrently(
    parseLines<string>(createReadStream(file), JSON.parse),
    bucket.config.concurrency,
    async (key) => {
      await deleteObject(bucket, key)
      parts += 1
      bucket.onProgress({ phase: 'delete', parts })
    },
  )
}

/** Lists the destination again, and throws VERIFY_FAILED if keys or sizes differ from the index. */
async function requireRestored(job: InPlaceJob, bucket: BucketClient, deletesSurplus: boolean): Promise<void> {
  for await (const { key, entry, listed } of joinIndexWithListing(job, bucket)) {
    const object = bucket.keyPrefix + key
    const mismatch = (problem: string) =>
      errors.verifyFailed(
        `${JSON.stringify(object)} ${problem} after the restore: another program writes to ${bucket.title}`,
        {
          object,
          next: 'stop that program, add it to applications in holdfast.yaml, and start the restore again',
        },
      )
    if (!listed) throw mismatch('is missing')
    if (!entry && deletesSurplus) throw mismatch('was recreated')
    if (entry && entry.size !== listed.size) throw mismatch(`has ${listed.size} bytes instead of ${entry.size}`)
  }
}
