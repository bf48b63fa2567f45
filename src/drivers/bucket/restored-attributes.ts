/**
 * Compares live objects with their index entries during a restore in place, and names the attributes that did not come
 * back.
 */
import { isDeepStrictEqual } from 'node:util'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { hasErrorCode } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import { createOmissions, type OmissionReason, omittedNames } from '../../core/points/omissions.ts'
import { toWarnings } from '../../core/warnings.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { type BucketClient, withBucket } from './client.ts'
import { getRecordedCopyBucket, readVersion } from './copy-bucket.ts'
import type { BucketObjectInfo, BucketRestoreJob, ObjectIndexEntry } from './object-index.ts'
import { openObject } from './read-object.ts'

/**
 * Returns true if the object was encrypted, and is now unencrypted or has lost its KMS key. A change from SSE-S3 to
 * SSE-KMS is not a loss.
 */
function hasLostEncryption({ storage: recorded }: BucketObjectInfo, { storage: live }: BucketObjectInfo): boolean {
  if (recorded?.ServerSideEncryption === undefined) return false
  if (recorded.ServerSideEncryption === 'AES256') return live?.ServerSideEncryption === undefined
  return live?.ServerSideEncryption !== recorded.ServerSideEncryption || live.SSEKMSKeyId !== recorded.SSEKMSKeyId
}

/**
 * Returns true if a live object needs no write, which would remove its ACL and its lock. The storage class is not
 * compared, because lifecycle rules change it.
 */
export async function isAlreadyRestored(
  job: BucketRestoreJob,
  bucket: BucketClient,
  entry: ObjectIndexEntry,
  live: BucketObjectInfo,
) {
  const { size, headers, metadata, tags } = entry
  const found = [live.size, live.headers, live.metadata, bucket.config.tags ? live.tags : tags]
  if (!isDeepStrictEqual([size, headers, metadata, tags], found) || hasLostEncryption(entry, live)) return false
  if (entry.etag === live.etag) return true
  if (hasMd5Etag(bucket, entry) && hasMd5Etag(bucket, live)) return false

  // Other ETags depend on the part size or on the encryption, so an earlier restore has changed them. Only the data can
  // tell.
  try {
    const object = await openObject(bucket, entry.key)
    return object !== undefined && (await digestBody(object.body)) === (entry.blake3 ?? (await digestCopy(job, entry)))
  } catch (error) {
    if (hasErrorCode(error, 'POINT_ARCHIVED', 'INTEGRITY', 'SOURCE_UNFIT')) return false
    throw error
  }
}

const hasMd5Etag = ({ config }: BucketClient, { etag, storage }: BucketObjectInfo): boolean =>
  config.etags === 'md5' && /^[0-9a-f]{32}$/.test(etag) && (storage?.ServerSideEncryption ?? 'AES256') === 'AES256'

async function digestBody(body: AsyncIterable<Buffer>): Promise<string> {
  const hasher = new Blake3Hasher()
  for await (const chunk of body) {
    hasher.update(chunk)
    noteProgress()
  }
  return hasher.digest('hex')
}

/** Reads the version in the `copyTo` bucket, because the index has no digest of a server-side copy. */
async function digestCopy(job: BucketRestoreJob, entry: ObjectIndexEntry): Promise<string | undefined> {
  const copyBucket = getRecordedCopyBucket(job)
  if (!copyBucket || !('at' in entry)) return undefined
  return withBucket(job, copyBucket, async (bucket) => digestBody(await readVersion(bucket, entry)))
}

const LOST_ENCRYPTION: OmissionReason = {
  id: 'encryption',
  cause: 'unavailable',
  reason: 'the server-side encryption that they had at the backup, because the store rejected or ignored it',
  next: 'Make the encryption and its key available, and restore again',
}
const LOST_LOCK: OmissionReason = {
  id: 'object-lock',
  cause: 'unavailable',
  reason: 'the retention or legal hold that they had at the backup, because a restore sets no locks',
  next: 'Set them again if they still apply',
}
const LOST_STORAGE_CLASS: OmissionReason = {
  id: 'storage-class',
  cause: 'unsupported',
  reason: 'the storage class that they had at the backup',
  next: 'To change it, copy each object onto itself',
}
const LOST_FIELDS = (['headers', 'metadata', 'tags'] as const).map((field) => {
  const reason: OmissionReason = {
    id: field,
    cause: 'unavailable',
    reason: `the ${field} that they had at the backup, because the store changed or ignored them`,
    next: 'Set them yourself, or restore into another store. A restore to a new instance lists them in its index',
  }
  return { field, reason }
})
const NOT_READ_BACK: OmissionReason = {
  id: 'not-read-back',
  cause: 'unavailable',
  reason: 'a check of their headers, metadata and tags, because the store refused to return them',
  next: 'Grant the permissions listed in docs/drivers/bucket.md, and restore again',
}

/**
 * Returns a function that selects the written objects to read back. A fault can depend on a single value, so it selects
 * every object that has more attributes than a content type. Among the other objects, it selects one for each content
 * type and way of writing, which saves two requests for most objects of a typical bucket.
 */
export function createReadBackFilter({ config }: BucketClient): (entry: BucketObjectInfo) => boolean {
  const sampled = new Set<string>()
  const partSizes = [config.partSize, config.copyPartSize].map(parseSizeBytes)
  return ({ size, headers: { ContentType, ...headers }, metadata, tags, storage, isLocked }) => {
    if (storage || isLocked || [headers, metadata, tags].some((values) => Object.keys(values).length > 0)) return true
    const kind = `${partSizes.map((bytes) => size > bytes)} ${ContentType}`
    return sampled.size < sampled.add(kind).size
  }
}

/** Collects the objects that have their data back, but not all of their attributes. */
export function createAttributeReport({ config }: BucketClient) {
  const lost = createOmissions()
  const describe = (cause: OmissionReason['cause']) =>
    lost
      .list()
      .filter((group) => group.cause === cause)
      .map((group) => `${group.count} objects lack ${group.reason}: ${omittedNames(group)}. ${group.next}`)
  return {
    /** @param live - Undefined if the object could not be read back. */
    compare(entry: BucketObjectInfo, live: BucketObjectInfo | undefined): void {
      if (!live) {
        lost.add(NOT_READ_BACK, [entry.key])
        return
      }

      // A store may add values, such as a default content type. Without the setting `tags`, no tags were read.
      for (const { field, reason } of LOST_FIELDS) {
        const isKept = isDeepStrictEqual({ ...live[field], ...entry[field] }, { ...live[field] })
        if (!isKept && (field !== 'tags' || config.tags)) lost.add(reason, [entry.key])
      }
      if (hasLostEncryption(entry, live)) lost.add(LOST_ENCRYPTION, [entry.key])
      if (entry.isLocked && !live.isLocked) lost.add(LOST_LOCK, [entry.key])
      if (entry.storage?.StorageClass !== live.storage?.StorageClass) lost.add(LOST_STORAGE_CLASS, [entry.key])
    },
    listWarnings: () => toWarnings('restored-differently', ...describe('unavailable')),
    listNotes: () => describe('unsupported'),
  }
}
