/**
 * Changes the storage class of S3 objects and retrieves archived ones. S3 changes the class by a server-side copy of
 * the object onto itself.
 */
import {
  AbortMultipartUploadCommand,
  CopyObjectCommand,
  DeleteObjectCommand,
  HeadObjectCommand,
  type HeadObjectCommandOutput,
  ListMultipartUploadsCommand,
  ListObjectVersionsCommand,
  RestoreObjectCommand,
} from '@aws-sdk/client-s3'
import { errors } from '../../../core/errors.ts'
import { COPY_PART_BYTES, copyInParts, formatCopySource } from './copy.ts'
import { ignoreNoUploads, parseS3Error, headS3Object, toObjectInfo, isLocked, type S3Context } from './client.ts'
import type { ObjectInfo, StorageClassOperations } from '../store.ts'

interface ClassChange {
  key: string
  found: HeadObjectCommandOutput
  StorageClass: 'STANDARD'
  partBytes: number
  signal: AbortSignal | undefined
}

export function createS3StorageClasses(context: S3Context, partBytes = COPY_PART_BYTES): StorageClassOperations {
  const { client, bucket, fullKey, toError } = context
  return {
    async moveTo(key, storageClass, signal) {
      const found = await headS3Object(context, key)
      if (!found) return 'absent'
      if ((found.StorageClass ?? 'STANDARD') === storageClass) {
        await deleteReplacedVersions(context, key, found)
        return 'there'
      }
      // The locked version would remain next to the copy and still be billed.
      if (isLocked(found)) return 'locked'
      // The cast allows storage classes that are newer than the SDK's types.
      const change = { key, found, StorageClass: storageClass as 'STANDARD', partBytes, signal }
      await ((found.ContentLength ?? 0) > partBytes ? copyParts : copyWhole)(context, change).catch(
        (error: unknown) => {
          throw signal?.aborted ? signal.reason : toError(error, `move to ${storageClass}`, key)
        },
      )
      const head = await headS3Object(context, key)
      requireUnchangedContent(context, toObjectInfo(key, found), head && toObjectInfo(key, head))
      if (head) await deleteReplacedVersions(context, key, head, found.VersionId)
      return 'moved'
    },

    async retrieve(key, { tier, days }) {
      const found = await headS3Object(context, key)
      if (!found || toObjectInfo(key, found).retrieve !== 'none') return
      const RestoreRequest = { Days: days, GlacierJobParameters: { Tier: tier as 'Standard' } }
      try {
        await client.send(new RestoreObjectCommand({ Bucket: bucket, Key: fullKey(key), RestoreRequest }))
      } catch (error) {
        // Another caller may have requested the retrieval since the HEAD request.
        if (parseS3Error(error).name !== 'RestoreAlreadyInProgress') throw toError(error, 'retrieve', key)
      }
    },
  }
}

async function copyWhole(context: S3Context, { key, found, StorageClass, signal }: ClassChange): Promise<void> {
  await context.client.send(
    new CopyObjectCommand({
      Bucket: context.bucket,
      Key: context.fullKey(key),
      CopySource: formatCopySource(context.bucket, context.fullKey(key)),
      CopySourceIfMatch: found.ETag,
      MetadataDirective: 'COPY',
      ChecksumAlgorithm: 'CRC32',
      StorageClass,
    }),
    { abortSignal: signal },
  )
}

async function copyParts(
  context: S3Context,
  { key, found, StorageClass, partBytes, signal }: ClassChange,
): Promise<void> {
  const { client, bucket, fullKey } = context
  const { ContentType, Metadata, ContentLength: size = 0, ETag } = found
  const { crc32 } = toObjectInfo(key, found)
  await abortStaleUploads(context, key)
  const metadata = { ...(ContentType && { ContentType }), ...(Metadata && { Metadata }) }
  const checksum = { ChecksumType: 'FULL_OBJECT' } as const
  await copyInParts({
    client,
    create: { Bucket: bucket, Key: fullKey(key), ...metadata, ...checksum, ChecksumAlgorithm: 'CRC32', StorageClass },
    source: { CopySource: formatCopySource(bucket, fullKey(key)), CopySourceIfMatch: ETag },
    size,
    partBytes,
    complete: { ...checksum, MpuObjectSize: size, ...(crc32 !== undefined && { ChecksumCRC32: crc32 }) },
    signal,
  })
}

/**
 * Aborts the multipart uploads that killed attempts left for this key. This is safe, because no other writer uploads to
 * an existing artifact.
 */
async function abortStaleUploads({ client, bucket, fullKey }: S3Context, key: string): Promise<void> {
  const { Uploads = [] } = await client
    .send(new ListMultipartUploadsCommand({ Bucket: bucket, Prefix: fullKey(key) }))
    .catch(ignoreNoUploads)
  for (const { Key, UploadId } of Uploads)
    if (Key === fullKey(key)) await client.send(new AbortMultipartUploadCommand({ Bucket: bucket, Key, UploadId }))
}

/**
 * Throws INTEGRITY if a change of storage class altered the size or checksum of an object. Call this function before
 * deleting the previous version.
 */
function requireUnchangedContent({ name }: S3Context, before: ObjectInfo, after: ObjectInfo | undefined): void {
  const { key } = before
  const canCompareCrc = before.crc32 !== undefined && after?.crc32 !== undefined
  if (after && after.size === before.size && (!canCompareCrc || after.crc32 === before.crc32)) return
  const describe = (info?: ObjectInfo) =>
    info ? `${info.size} bytes${canCompareCrc ? `, crc32 ${info.crc32}` : ''}` : 'no object'
  throw errors.integrity(
    `${key} in ${name} changed when its storage class was changed: it had ${describe(before)}, and now has ${describe(after)}`,
    { object: key },
  )
}

/**
 * Deletes the duplicates that a change of storage class leaves in a versioned bucket: the version `copied`, from which
 * the new version was made, and older versions with the same checksum.
 *
 * Versions with different content are kept, because one of them may be the only intact copy.
 */
async function deleteReplacedVersions(
  context: S3Context,
  key: string,
  head: HeadObjectCommandOutput,
  copied?: string,
): Promise<void> {
  if (head.VersionId === undefined) return
  const { client, fullKey, toError } = context
  const object = { Bucket: context.bucket, Key: fullKey(key) }
  try {
    const { Versions = [] } = await client.send(
      new ListObjectVersionsCommand({ Bucket: object.Bucket, Prefix: object.Key }),
    )
    const own = Versions.filter(({ Key }) => Key === object.Key)
    const current = own.findIndex(({ VersionId }) => VersionId === head.VersionId)
    // S3 lists versions newest first. Versions newer than ours belong to a concurrent attempt.
    for (const { VersionId, Size } of current < 0 ? [] : own.slice(current + 1)) {
      if (Size !== head.ContentLength || VersionId === undefined) continue
      const version = { ...object, VersionId }
      if (VersionId !== copied) {
        const { crc32 } = toObjectInfo(
          key,
          await client.send(new HeadObjectCommand({ ...version, ChecksumMode: 'ENABLED' })),
        )
        if (crc32 === undefined || crc32 !== toObjectInfo(key, head).crc32) continue
      }
      await client.send(new DeleteObjectCommand(version))
    }
  } catch (error) {
    throw toError(error, 'delete the replaced version of', key)
  }
}
