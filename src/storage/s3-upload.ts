/** Multipart uploads to S3, which complete only if the key is free and the object's size and CRC32 match. */
import {
  AbortMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  CreateMultipartUploadCommand,
  ListMultipartUploadsCommand,
  ListPartsCommand,
  type S3Client,
  UploadPartCommand,
} from '@aws-sdk/client-s3'
import { Readable } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { crc32Of } from './crc.ts'
import { checkKey } from './keys.ts'
import { conflict, unlike, uploadGone } from './problems.ts'
import { factsOf } from './s3-errors.ts'
import type { ObjectInfo, Upload } from './store.ts'

const ABORT_TRIES = 5
const ABORT_LOOK_MS = 100

/** The client and settings shared by all requests to one bucket. */
export interface S3Context {
  client: S3Client
  bucket: string
  storageClass: string | undefined
  /** If true, the signature omits the part's data, so the part can be sent as a stream. */
  hasUnsignedParts: boolean
  /** If true, create-only writes do not rely on `If-None-Match` alone. */
  checksCreateOnly: boolean
  name: string
  full(key: string): string
  head(key: string): Promise<ObjectInfo | undefined>
  problem(error: unknown, action: string, key: string): unknown
}

interface Part {
  ETag: string | undefined
  ChecksumCRC32: string
}

export async function startS3Upload(context: S3Context, key: string): Promise<Upload> {
  checkKey(key)
  const { client, bucket, full, problem, storageClass } = context
  try {
    const { UploadId } = await client.send(
      new CreateMultipartUploadCommand({
        Bucket: bucket,
        Key: full(key),
        ChecksumAlgorithm: 'CRC32',
        ChecksumType: 'FULL_OBJECT',
        ...(storageClass ? { StorageClass: storageClass as 'STANDARD' } : {}),
      }),
    )
    if (!UploadId)
      throw new HoldfastError('STORE_UNSUPPORTED', `${context.name} started an upload of ${key} without an id`, { object: key })
    return uploadOf(context, key, UploadId)
  } catch (error) {
    throw problem(error, 'start an upload of', key)
  }
}

function uploadOf(context: S3Context, key: string, id: string): Upload {
  const { client, bucket, full, hasUnsignedParts } = context
  const parts = new Map<number, Part>()
  const at = { Bucket: bucket, Key: full(key), UploadId: id }
  /**
   * For an unknown upload, a server may close the connection mid-part, and its response is lost. A request without a body reveals the
   * cause.
   */
  const wasHungUpOn = async (error: unknown): Promise<boolean> => {
    const { name, status } = factsOf(error)
    if (status !== undefined || name === 'AbortError') return false
    return client.send(new ListPartsCommand({ ...at, MaxParts: 1 })).then(() => false, isGone)
  }

  return {
    key,
    id,

    async part(number, body, signal) {
      const crc = crc32Of(body)
      try {
        const { ETag } = await client.send(
          new UploadPartCommand({
            ...at,
            PartNumber: number,
            Body: hasUnsignedParts ? Readable.from(slicesOf(body), { objectMode: false }) : body,
            ContentLength: body.length,
            ChecksumCRC32: crc,
          }),
          { abortSignal: signal },
        )
        parts.set(number, { ETag, ChecksumCRC32: crc })
      } catch (error) {
        if (isGone(error) || (await wasHungUpOn(error))) throw uploadGone(context.name, key, error)
        throw context.problem(error, `write part ${number} of`, key)
      }
    },

    async complete(whole) {
      if (context.checksCreateOnly && (await context.head(key))) throw conflict(key)
      const Parts = [...parts].sort(([a], [b]) => a - b).map(([PartNumber, part]) => ({ PartNumber, ...part }))
      try {
        await client.send(
          new CompleteMultipartUploadCommand({
            ...at,
            IfNoneMatch: '*',
            ChecksumType: 'FULL_OBJECT',
            ChecksumCRC32: whole.crc32,
            MpuObjectSize: whole.size,
            MultipartUpload: { Parts },
          }),
        )
      } catch (error) {
        throw refusal(context, key, error)
      }
      const kept = await context.head(key)
      if (!kept || kept.size !== whole.size || (kept.crc32 && kept.crc32 !== whole.crc32))
        throw unlike(key, { size: kept?.size ?? 0, crc32: kept?.crc32 }, whole)
      return kept
    },

    abort: () => abortS3Upload(context, key, id),
  }
}

const SLICE = 256 * 1024

/** TLS encrypts each write as a whole and retains the buffer. Small slices keep that extra memory low. */
function* slicesOf(body: Buffer): Generator<Buffer> {
  for (let at = 0; at < body.length; at += SLICE) yield body.subarray(at, at + SLICE)
}

function isGone(error: unknown): boolean {
  const { name, status } = factsOf(error)
  return name === 'NoSuchUpload' || status === 404
}

/** Translates an error from CompleteMultipartUpload. A 409 means a concurrent write to the key, after which the parts are unusable. */
function refusal(context: S3Context, key: string, error: unknown): unknown {
  const { name, status } = factsOf(error)
  if (status === 412) return conflict(key, error)
  if (status === 409) {
    return new HoldfastError(
      'STORE_CONFLICT',
      `Cannot finish the upload of ${key}: ${context.name} reports another write to it at the same time`,
      {
        object: key,
        cause: error,
        retryable: true,
        next: 'start the run again',
      },
    )
  }
  if (isGone(error) && name !== 'NoSuchBucket') return uploadGone(context.name, key, error)
  if (status === 400) {
    return new HoldfastError('INTEGRITY', `${context.name} rejected ${key} after the upload: ${name}: ${messageOf(error)}`, {
      object: key,
      cause: error,
      retryable: true,
      next: 'nothing was published; start the backup again',
    })
  }
  return context.problem(error, 'complete the upload of', key)
}

/** Aborts an upload repeatedly until the store no longer lists it, because a part still in flight can revive it. */
export async function abortS3Upload({ client, bucket, full, problem }: S3Context, key: string, id: string): Promise<void> {
  const at = { Bucket: bucket, Key: full(key), UploadId: id }
  // SeaweedFS 4.18 answers ListParts for a missing upload with an empty list instead of an error.
  const isListed = async () => {
    const { Uploads = [] } = await client.send(new ListMultipartUploadsCommand({ Bucket: bucket, Prefix: at.Key }))
    return Uploads.some(({ UploadId }) => UploadId === id)
  }
  for (let tries = 1; ; tries++) {
    await client.send(new AbortMultipartUploadCommand(at)).catch((error: unknown) => {
      if (factsOf(error).status !== 404) throw problem(error, 'abort the upload of', key)
    })
    await delay(ABORT_LOOK_MS * tries)
    // If listing is not permitted, the orphan sweep cleans up any remainder.
    const there = await client
      .send(new ListPartsCommand({ ...at, MaxParts: 1 }))
      .then(({ Parts = [] }) => Parts.length > 0 || isListed())
      .catch(() => false)
    if (!there) return
    if (tries === ABORT_TRIES)
      throw new HoldfastError('STORE_UNREACHABLE', `Cannot abort the upload of ${key}: it still exists after ${tries} attempts`, {
        object: key,
      })
  }
}
