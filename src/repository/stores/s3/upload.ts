/**
 * Multipart uploads to S3. An upload never overwrites an existing object, and fails if the stored data has the wrong
 * size or CRC32.
 */
import {
  AbortMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  type CompletedPart,
  CreateMultipartUploadCommand,
  ListMultipartUploadsCommand,
  ListPartsCommand,
  UploadPartCommand,
} from '@aws-sdk/client-s3'
import type { Readable } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, messageOf } from '../../../core/errors.ts'
import {
  type MultipartUpload,
  objectExistsError,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from '../store.ts'
import { SLICE_BYTES, streamSlices } from '../http.ts'
import { isStoreFull, parseS3Error, type S3Context, toChecksumFields } from './client.ts'

const MAX_ABORT_ATTEMPTS = 5
const ABORT_RECHECK_MS = 100

export async function startS3Upload(context: S3Context, key: string): Promise<MultipartUpload> {
  validateObjectKey(key)
  const { client, bucket, fullKey, toError, storageClass } = context
  try {
    const { UploadId } = await client.send(
      new CreateMultipartUploadCommand({
        Bucket: bucket,
        Key: fullKey(key),
        ChecksumAlgorithm: 'CRC32',
        ChecksumType: 'FULL_OBJECT',
        ...(storageClass ? { StorageClass: storageClass as 'STANDARD' } : {}),
      }),
    )
    if (!UploadId) throw errors.storeUnsupported(`${context.name} returned no upload ID for ${key}`, { object: key })
    return createS3Upload(context, key, UploadId)
  } catch (error) {
    throw toError(error, 'start an upload of', key)
  }
}

function createS3Upload(context: S3Context, key: string, id: string): MultipartUpload {
  const { client, bucket, fullKey } = context
  const parts = new Map<number, CompletedPart>()
  const partSizes = new Map<number, number>()
  const at = { Bucket: bucket, Key: fullKey(key), UploadId: id }
  const isMissing = () => client.send(new ListPartsCommand({ ...at, MaxParts: 1 })).then(() => false, isUploadMissing)
  /**
   * Returns true if a part failed because its multipart upload no longer exists. In that case a server may close the
   * connection before its error response arrives, so a separate ListParts request checks the upload.
   */
  const isDisconnectFromMissingUpload = async (error: unknown): Promise<boolean> => {
    const { name, status } = parseS3Error(error)
    if (status !== undefined || name === 'AbortError') return false
    return isMissing()
  }

  return {
    key,
    id,

    async part(number, body, signal) {
      const checksum = toChecksumFields(body)
      try {
        const Body = toRequestBody(context, body)
        const command = new UploadPartCommand({
          ...at,
          PartNumber: number,
          Body,
          ContentLength: body.length,
          ...checksum,
        })
        const { ETag } = await client.send(command, { abortSignal: signal })
        parts.set(number, { ETag, ChecksumCRC32: checksum.ChecksumCRC32 })
        partSizes.set(number, body.length)
      } catch (error) {
        if (isUploadMissing(error) || (await isDisconnectFromMissingUpload(error)))
          throw uploadNotFoundError(context.name, key, error)
        throw context.toError(error, `write part ${number} of`, key)
      }
    },

    async complete(whole) {
      if (context.checksCreateOnly && (await context.head(key))) throw objectExistsError(key)

      // Ceph 20 checks the checksum, but ignores the declared size and would create the object.
      const size = [...partSizes.values()].reduce((sum, bytes) => sum + bytes, 0)
      if (size !== whole.size) throw uploadMismatchError(key, { size, crc32: undefined }, whole)

      const Parts = [...parts].sort(([a], [b]) => a - b).map(([PartNumber, part]) => ({ PartNumber, ...part }))
      const expected = { ChecksumType: 'FULL_OBJECT', ChecksumCRC32: whole.crc32, MpuObjectSize: whole.size } as const
      try {
        await client.send(
          new CompleteMultipartUploadCommand({ ...at, ...expected, IfNoneMatch: '*', MultipartUpload: { Parts } }),
        )
      } catch (error) {
        // Ceph answers 500 "already in progress" also for an aborted upload, which no retry can complete.
        if (/already in progress/i.test(messageOf(error)) && (await isMissing()) && !(await context.head(key)))
          throw uploadNotFoundError(context.name, key, error)
        throw toCompletionError(context, key, error)
      }
      const stored = await context.head(key)
      if (!stored || stored.size !== whole.size || (stored.crc32 && stored.crc32 !== whole.crc32))
        throw uploadMismatchError(key, { size: stored?.size ?? 0, crc32: stored?.crc32 }, whole)
      return stored
    },

    abort: () => abortS3Upload(context, key, id),
  }
}

/** Returns the body for one request, as a stream of slices if it is large and need not be signed. */
export function toRequestBody({ hasUnsignedParts }: S3Context, body: Buffer): Buffer | Readable {
  return hasUnsignedParts && body.length > SLICE_BYTES ? streamSlices(body) : body
}

function isUploadMissing(error: unknown): boolean {
  const { name, status } = parseS3Error(error)
  return name === 'NoSuchUpload' || status === 404
}

/**
 * Translates an error from CompleteMultipartUpload. A 409 means a concurrent write to the key, after which the parts
 * are unusable.
 */
function toCompletionError(context: S3Context, key: string, error: unknown): unknown {
  const { name, status } = parseS3Error(error)
  const retryable = { object: key, cause: error, retryable: true }
  if (status === 412) return objectExistsError(key, error)
  if (status === 409) {
    return errors.storeConflict(
      `Cannot finish the upload of ${key}: ${context.name} reports a concurrent write to the same key`,
      {
        ...retryable,
        next: 'start the run again',
      },
    )
  }
  if (isUploadMissing(error) && name !== 'NoSuchBucket') return uploadNotFoundError(context.name, key, error)
  if (status === 400 && !isStoreFull(error)) {
    return errors.integrity(`${context.name} rejected ${key} after the upload: ${name}: ${messageOf(error)}`, {
      ...retryable,
      next: 'nothing was published; start the backup again',
    })
  }
  return context.toError(error, 'complete the upload of', key)
}

/**
 * Aborts a multipart upload. Repeats the abort until the store no longer lists the upload, because a part in flight can
 * revive the upload.
 */
export async function abortS3Upload(
  { client, bucket, fullKey, toError }: S3Context,
  key: string,
  id: string,
): Promise<void> {
  const at = { Bucket: bucket, Key: fullKey(key), UploadId: id }
  // SeaweedFS 4.18 answers ListParts for a missing upload with an empty list instead of an error.
  const isListed = async () => {
    const { Uploads = [] } = await client.send(new ListMultipartUploadsCommand({ Bucket: bucket, Prefix: at.Key }))
    return Uploads.some(({ UploadId }) => UploadId === id)
  }
  for (let attempt = 1; ; attempt++) {
    await client.send(new AbortMultipartUploadCommand(at)).catch((error: unknown) => {
      if (parseS3Error(error).status !== 404) throw toError(error, 'abort the upload of', key)
    })
    await delay(ABORT_RECHECK_MS * attempt)
    // If listing is not permitted, the orphan sweep cleans up any remainder.
    const stillExists = await client
      .send(new ListPartsCommand({ ...at, MaxParts: 1 }))
      .then(({ Parts = [] }) => Parts.length > 0 || isListed())
      .catch(() => false)
    if (!stillExists) return
    if (attempt === MAX_ABORT_ATTEMPTS)
      throw errors.storeUnreachable(`Cannot abort the upload of ${key}: it still exists after ${attempt} attempts`, {
        object: key,
      })
  }
}
