/** Uploads an object or copies it on the server, with its headers, metadata and tags. Large objects use a multipart upload. */
import { buffer } from 'node:stream/consumers'
import {
  AbortMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  CreateMultipartUploadCommand,
  PutObjectCommand,
  UploadPartCommand,
} from '@aws-sdk/client-s3'
import { computeCrc32 } from '../../storage/crc.ts'
import { MAX_S3_PARTS } from '../../storage/s3-copy.ts'
import type { BucketClient } from './client.ts'
import type { BucketObjectInfo, ObjectAttributes } from './entries.ts'
import { unquoteEtag } from './listing.ts'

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

export function toRequestAttributes(
  { name }: BucketClient,
  key: string,
  { headers: { Expires, ...headers }, metadata, tags }: ObjectAttributes,
) {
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
