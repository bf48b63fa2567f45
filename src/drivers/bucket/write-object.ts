/** Uploads an object or copies it on the server, with its headers, metadata and tags. Large objects use a multipart upload. */
import { buffer } from 'node:stream/consumers'
import {
  AbortMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  CopyObjectCommand,
  CreateMultipartUploadCommand,
  PutObjectCommand,
  UploadPartCommand,
} from '@aws-sdk/client-s3'
import { copyInParts, formatCopySource, MAX_S3_PARTS } from '../../repository/stores/s3-copy.ts'
import { computeCrc32 } from '../../repository/stores/store.ts'
import { type BucketClient, unquoteEtag } from './client.ts'
import type { BucketObjectInfo, ObjectAttributes } from './object-index.ts'
import { getObjectTags } from './read-object.ts'

export interface ObjectWriteOptions {
  bucket: BucketClient
  partBytes: number
  signal: AbortSignal
}

/** The ETag and version ID that the store assigned. */
export interface WrittenObject {
  etag: string
  version: string | undefined
}

export async function putObject(
  writing: ObjectWriteOptions,
  key: string,
  entry: BucketObjectInfo,
  body: AsyncIterable<Buffer>,
): Promise<WrittenObject> {
  const { bucket, partBytes, signal } = writing
  if (entry.size > partBytes) return putParts(writing, key, entry, body)
  const whole = await buffer(body)
  const { ETag = '', VersionId } = await bucket.call('write', key, signal, () =>
    bucket.client.send(
      new PutObjectCommand({
        ...toRequestAttributes(bucket, key, entry),
        Body: whole,
        ContentLength: whole.length,
        ChecksumCRC32: computeCrc32(whole),
      }),
      { abortSignal: signal },
    ),
  )
  return { etag: unquoteEtag(ETag), version: VersionId }
}

function toRequestAttributes({ name }: BucketClient, key: string, { headers: { Expires, ...headers }, metadata, tags }: ObjectAttributes) {
  const tagging = new URLSearchParams(tags).toString()
  return {
    Bucket: name,
    Key: key,
    ...headers,
    ...(Expires !== undefined && { Expires: new Date(Expires) }),
    ...(Object.keys(metadata).length > 0 && { Metadata: metadata }),
    ...(tagging !== '' && { Tagging: tagging }),
  }
}

async function putParts(
  { bucket, partBytes, signal }: ObjectWriteOptions,
  key: string,
  entry: BucketObjectInfo,
  body: AsyncIterable<Buffer>,
): Promise<WrittenObject> {
  const { client, call } = bucket
  const { UploadId } = await call('start an upload of', key, signal, () =>
    client.send(new CreateMultipartUploadCommand({ ...toRequestAttributes(bucket, key, entry), ChecksumAlgorithm: 'CRC32' }), {
      abortSignal: signal,
    }),
  )
  const at = { Bucket: bucket.name, Key: key, UploadId }
  try {
    const Parts: { ETag: string | undefined; ChecksumCRC32: string; PartNumber: number }[] = []
    for await (const part of splitIntoParts(body, Math.max(partBytes, Math.ceil(entry.size / MAX_S3_PARTS)))) {
      const PartNumber = Parts.length + 1
      const ChecksumCRC32 = computeCrc32(part)
      const { ETag } = await call(`write part ${PartNumber} of`, key, signal, () =>
        client.send(new UploadPartCommand({ ...at, PartNumber, Body: part, ContentLength: part.length, ChecksumCRC32 }), {
          abortSignal: signal,
        }),
      )
      Parts.push({ ETag, ChecksumCRC32, PartNumber })
    }
    const { ETag = '', VersionId } = await call('complete', key, signal, () =>
      client.send(new CompleteMultipartUploadCommand({ ...at, MultipartUpload: { Parts } })),
    )
    return { etag: unquoteEtag(ETag), version: VersionId }
  } catch (error) {
    // The parts of an incomplete upload occupy storage until the upload is aborted.
    await client.send(new AbortMultipartUploadCommand(at)).catch(() => {})
    throw error
  }
}

async function* splitIntoParts(body: AsyncIterable<Buffer>, bytes: number): AsyncGenerator<Buffer> {
  let parts: Buffer[] = []
  let have = 0
  for await (const chunk of body) {
    parts.push(chunk)
    have += chunk.length
    if (have < bytes) continue
    const whole = Buffer.concat(parts)
    let from = 0
    for (; have >= bytes; have -= bytes, from += bytes) yield whole.subarray(from, from + bytes)
    parts = [whole.subarray(from)]
  }
  if (have > 0) yield Buffer.concat(parts)
}

export interface ServerSideCopyOptions {
  from: BucketClient
  /** Receives the copy request. It must be in the same store as `from`, and its credentials must give access to both buckets. */
  to: BucketClient
  /** Larger objects are copied in parts of this size. */
  partBytes: number
  /** True if the given object info includes the tags. If false, a multipart copy fetches them. */
  tags: boolean
  signal: AbortSignal
  /** Called after each part. */
  onBytes(bytes: number): void
}

export interface ObjectVersionRef {
  key: string
  version: string | undefined
  /** If set, the copy fails unless the object has this ETag. This pins the content if there is no version ID. */
  etag?: string
}

/** Copies an object version within one store. The data does not pass through this worker. */
export async function copyObject(
  copying: ServerSideCopyOptions,
  original: ObjectVersionRef,
  key: string,
  kept: BucketObjectInfo,
): Promise<WrittenObject> {
  const { from, to, partBytes, tags, signal, onBytes } = copying
  const CopySource = formatCopySource(from.name, original.key, original.version)
  const source = { CopySource, ...(original.etag !== undefined && { CopySourceIfMatch: `"${original.etag}"` }) }
  if (kept.size > partBytes)
    return copyParts(copying, source, key, {
      ...kept,
      tags: tags ? kept.tags : await getObjectTags(from, original.key, original.version, signal),
    })
  // `CopyObject` copies the tags by default.
  const { Tagging: _, ...attributes } = toRequestAttributes(to, key, kept)
  const answer = await to.call('copy', key, signal, () =>
    to.client.send(new CopyObjectCommand({ ...attributes, ...source, MetadataDirective: 'REPLACE' }), { abortSignal: signal }),
  )
  onBytes(kept.size)
  return { etag: unquoteEtag(answer.CopyObjectResult?.ETag ?? ''), version: answer.VersionId }
}

async function copyParts(
  { to, partBytes, signal, onBytes }: ServerSideCopyOptions,
  source: { CopySource: string; CopySourceIfMatch?: string },
  key: string,
  kept: BucketObjectInfo,
): Promise<WrittenObject> {
  const { client } = to
  const call = <T>(what: string, ask: () => Promise<T>) => to.call(what, key, signal, ask)
  const create = toRequestAttributes(to, key, kept)
  const done = await copyInParts({ client, create, source, size: kept.size, partBytes, signal, call, onBytes })
  return { etag: unquoteEtag(done.ETag ?? ''), version: done.VersionId }
}
