/** Uploads, copies and deletes objects, with their headers, metadata and tags. Large objects use a multipart upload. */
import { buffer } from 'node:stream/consumers'
import { isDeepStrictEqual } from 'node:util'
import {
  type CompletedPart,
  CopyObjectCommand,
  type CreateMultipartUploadCommandInput,
  DeleteObjectCommand,
  PutObjectCommand,
  PutObjectTaggingCommand,
  UploadPartCommand,
} from '@aws-sdk/client-s3'
import { parseSizeBytes } from '../../core/format.ts'
import {
  copyInParts,
  formatCopySource,
  MAX_S3_PARTS,
  type MultipartOptions,
  runMultipartUpload,
} from '../../repository/stores/s3/copy.ts'
import { toChecksumFields } from '../../repository/stores/s3/client.ts'
import { type BucketClient, isRejection, isSeaweedFs, unquoteEtag } from './client.ts'
import type { BucketObjectInfo, StorageSettings } from './object-index.ts'
import { getObjectTags, headObject } from './read-object.ts'
import { verbatimExpires } from './verbatim-headers.ts'

/** The ETag and version ID that the store assigned to a written object. */
export interface WrittenObject {
  etag: string
  version: string | undefined
}

const toWrittenObject = ({ ETag, VersionId }: { ETag?: string; VersionId?: string }) => ({
  etag: unquoteEtag(ETag),
  version: VersionId,
})

/**
 * Calls `write` with `storage`. If the store rejects the request, for example because the KMS key is lost, retries with
 * fewer settings and finally with the bucket's defaults, because the data matters more. The caller must check which
 * settings the object has.
 *
 * @param canRepeat - Returns false once `write` has consumed data that it cannot read again.
 */
export async function withStorageFallback<T>(
  storage: StorageSettings | undefined,
  write: (storage?: StorageSettings) => Promise<T>,
  canRepeat = () => true,
): Promise<T> {
  const { StorageClass, ...encryption } = storage ?? {}
  const hasBoth = StorageClass && encryption.ServerSideEncryption
  for (const settings of storage ? [storage, ...(hasBoth ? [encryption, { StorageClass }] : [])] : []) {
    try {
      return await write(settings)
    } catch (error) {
      if (!isRejection(error) || !canRepeat()) throw error
    }
  }
  return write()
}

/**
 * Uploads `body` with the key, headers, metadata and tags of `info`.
 *
 * @param storage - By default, the bucket chooses the encryption and the storage class. See
 *   {@link withStorageFallback}.
 */
export async function putObject(
  bucket: BucketClient,
  info: BucketObjectInfo,
  body: AsyncIterable<Buffer>,
  storage?: StorageSettings,
): Promise<WrittenObject> {
  const request = toRequest(bucket, info)
  const withChecksum = (Body: Buffer) => ({ Body, ContentLength: Body.length, ...toChecksumFields(Body) })
  const partBytes = parseSizeBytes(bucket.config.partSize)
  if (info.size <= partBytes) {
    const data = withChecksum(await buffer(body))
    const put = (settings?: StorageSettings) =>
      bucket.send('write', request.Key, new PutObjectCommand({ ...request, ...settings, ...data }))
    return toWrittenObject(await withStorageFallback(storage, put))
  }

  let hasStarted = false
  const uploadParts: Parameters<typeof runMultipartUpload>[1] = async (upload) => {
    hasStarted = true
    const parts: CompletedPart[] = []
    for await (const bytes of splitIntoParts(body, Math.max(partBytes, Math.ceil(info.size / MAX_S3_PARTS)))) {
      const part = { ...upload, ...withChecksum(bytes), PartNumber: parts.length + 1 }
      const { ETag } = await bucket.send(`write part ${part.PartNumber} of`, request.Key, new UploadPartCommand(part))
      parts.push({ ETag, ChecksumCRC32: part.ChecksumCRC32, PartNumber: part.PartNumber })
    }
    return parts
  }
  const put = (settings?: StorageSettings) =>
    runMultipartUpload(toMultipartOptions(bucket, { ...request, ...settings, ChecksumAlgorithm: 'CRC32' }), uploadParts)
  const written = toWrittenObject(await withStorageFallback(storage, put, () => !hasStarted))
  await addMissingTags(bucket, info)
  return written
}

/**
 * Sets the tags of an object that was just written, if the store has dropped them. Ceph does so in a copy, and up to
 * version 18 in a multipart upload. A rejection is ignored, because the data matters more. A restore reports it when it
 * reads the object back.
 */
async function addMissingTags(bucket: BucketClient, { key, tags }: BucketObjectInfo): Promise<void> {
  const TagSet = Object.entries(tags).map(([Key, Value]) => ({ Key, Value }))
  if (TagSet.length === 0) return
  try {
    if (isDeepStrictEqual(await getObjectTags(bucket, key), tags)) return
    const Key = bucket.keyPrefix + key
    await bucket.send(
      'write the tags of',
      Key,
      new PutObjectTaggingCommand({ Bucket: bucket.name, Key, Tagging: { TagSet } }),
    )
  } catch (error) {
    if (!isRejection(error)) throw error
  }
}

function toRequest(
  { name, keyPrefix }: BucketClient,
  { key, headers: { Expires, ...headers }, metadata, tags }: BucketObjectInfo,
) {
  return {
    Bucket: name,
    Key: keyPrefix + key,
    ...headers,
    Expires: Expires === undefined ? undefined : verbatimExpires(Expires),
    Metadata: metadata,
    // Ceph does not read `+` as a space. A plus in a tag is already encoded as `%2B`.
    Tagging: new URLSearchParams(tags).toString().replaceAll('+', '%20') || undefined,
  }
}

function toMultipartOptions(
  { client, signal, retry }: BucketClient,
  create: CreateMultipartUploadCommandInput,
): MultipartOptions {
  return { client, create, signal, call: (action, request) => retry(action, create.Key ?? '', request) }
}

async function* splitIntoParts(body: AsyncIterable<Buffer>, bytes: number): AsyncGenerator<Buffer> {
  let parts: Buffer[] = []
  let buffered = 0
  for await (const chunk of body) {
    parts.push(chunk)
    buffered += chunk.length
    if (buffered < bytes) continue
    const joined = Buffer.concat(parts)
    let from = 0
    for (; buffered >= bytes; buffered -= bytes, from += bytes) yield joined.subarray(from, from + bytes)
    parts = [joined.subarray(from)]
  }
  if (buffered > 0) yield Buffer.concat(parts)
}

/**
 * Returns false if an object must pass through the worker although both buckets are in one store. A multipart copy in
 * SeaweedFS 4.18 stores wrong data without an error if the original is encrypted, and never encrypts the copy.
 */
export const canCopyServerSide = (to: BucketClient, { size }: BucketObjectInfo): boolean =>
  !isSeaweedFs(to) || size <= parseSizeBytes(to.config.copyPartSize)

/**
 * Copies an object version on the server side, so the data does not pass through this worker. The credentials of the
 * destination `to` must allow access to both buckets.
 *
 * @param original - The version to copy. If `etag` is set, the copy fails unless the object has this ETag, which
 *   detects an overwrite in a bucket without versioning.
 * @param storage - By default, the destination chooses the encryption and the storage class.
 */
export async function copyObject(
  from: BucketClient,
  to: BucketClient,
  info: BucketObjectInfo,
  original: { version: string | undefined; etag?: string },
  storage?: StorageSettings,
): Promise<WrittenObject> {
  const source = {
    CopySource: formatCopySource(from.name, from.keyPrefix + info.key, original.version),
    CopySourceIfMatch: original.etag === undefined ? undefined : `"${original.etag}"`,
  }
  const partBytes = parseSizeBytes(to.config.copyPartSize)
  if (info.size > partBytes) {
    // A multipart copy does not copy the tags, so they are read if `info` lacks them.
    const tags = to.config.tags ? info.tags : ((await getObjectTags(from, info.key, original.version)) ?? {})
    const upload = toMultipartOptions(to, { ...toRequest(to, { ...info, tags }), ...storage })
    const copy = toWrittenObject(await copyInParts({ ...upload, source, size: info.size, partBytes }))
    await addMissingTags(to, { ...info, tags })
    return copy
  }
  // `CopyObject` copies the tags by default.
  const request = { ...toRequest(to, { ...info, tags: {} }), ...storage, ...source }
  const command = new CopyObjectCommand({ ...request, MetadataDirective: 'REPLACE' })
  const { CopyObjectResult, VersionId } = await to.send('copy', request.Key, command)
  await addMissingTags(to, info)
  return toWrittenObject({ ETag: CopyObjectResult?.ETag, VersionId })
}

/**
 * Adds the version ID to a written object if the response had none, as after a copy in Ceph. The ID stays undefined if
 * the bucket has no versioning, or if the current version has other data.
 */
export async function findWrittenVersion(
  bucket: BucketClient,
  key: string,
  written: WrittenObject,
): Promise<WrittenObject> {
  const current = written.version === undefined ? await headObject(bucket, key) : undefined
  return current?.etag === written.etag ? { ...written, version: current.version } : written
}

/** Deletes an object. In a versioned bucket this adds a delete marker. */
export async function deleteObject({ name, keyPrefix, send }: BucketClient, key: string): Promise<void> {
  await send('delete', keyPrefix + key, new DeleteObjectCommand({ Bucket: name, Key: keyPrefix + key }))
}
