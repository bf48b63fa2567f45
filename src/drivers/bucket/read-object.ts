/**
 * Reads an object with its headers, metadata and tags. An interrupted download resumes at the same offset of the same
 * version.
 */
import { createHash } from 'node:crypto'
import type { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import {
  GetObjectCommand,
  type GetObjectCommandInput,
  type GetObjectCommandOutput,
  GetObjectTaggingCommand,
  HeadObjectCommand,
  type HeadObjectCommandOutput,
} from '@aws-sdk/client-s3'
import { errors } from '../../core/errors.ts'
import { type BucketClient, getS3ErrorName, ignoreMissingObject, unquoteEtag } from './client.ts'
import type { BucketObjectInfo } from './object-index.ts'

/**
 * Maximum size of an object that may be buffered in memory. Buffering allows several small objects to be transferred at
 * once.
 */
export const MAX_BUFFERED_BYTES = 1024 * 1024

interface OpenObject {
  info: BucketObjectInfo
  /**
   * The data of the object. Reading throws INTEGRITY after the last chunk if the ETag is an MD5 sum and does not match
   * the data.
   */
  body: AsyncIterable<Buffer>
}

/**
 * Opens an object for reading, in the given version or by default the current version. Returns undefined if the version
 * is missing.
 */
export async function openObject(bucket: BucketClient, key: string, version?: string): Promise<OpenObject | undefined> {
  const response = await getObject(bucket, key, { VersionId: version })
  if (!response) return undefined
  const info = toObjectInfo(key, response)
  if (bucket.config.tags) info.tags = (await getObjectTags(bucket, key, info.version)) ?? {}
  const body = readResumableBody(bucket, response, info)
  return { info, body: bucket.config.etags === 'md5' && isEtagMd5(response) ? checkMd5(body, info) : body }
}

function getObject({ name, keyPrefix, send }: BucketClient, key: string, conditions: Partial<GetObjectCommandInput>) {
  const Key = keyPrefix + key
  return ignoreMissingObject(send('read', Key, new GetObjectCommand({ Bucket: name, Key, ...conditions })))
}

/**
 * Returns the size, ETag and attributes of an object version without reading its data. Returns undefined if the version
 * is missing.
 */
export async function headObject(
  bucket: BucketClient,
  key: string,
  version?: string,
): Promise<BucketObjectInfo | undefined> {
  const Key = bucket.keyPrefix + key
  const command = new HeadObjectCommand({ Bucket: bucket.name, Key, VersionId: version })
  const response = await ignoreMissingObject(bucket.send('check', Key, command))
  return (
    response && {
      ...toObjectInfo(key, response),
      tags: (bucket.config.tags && (await getObjectTags(bucket, key, version))) || {},
    }
  )
}

/** Returns the tags of an object, or undefined if the object is missing. */
export async function getObjectTags(
  bucket: BucketClient,
  key: string,
  version?: string,
): Promise<Record<string, string> | undefined> {
  const Key = bucket.keyPrefix + key
  const command = new GetObjectTaggingCommand({ Bucket: bucket.name, Key, VersionId: version })
  const response = await ignoreMissingObject(bucket.send('read the tags of', Key, command)).catch((error: unknown) => {
    // S3 answers with this error if the current version is a delete marker.
    if (getS3ErrorName(error) !== 'MethodNotAllowed') throw error
    return undefined
  })
  return response && Object.fromEntries((response.TagSet ?? []).map(({ Key = '', Value = '' }) => [Key, Value]))
}

const HEADERS = [
  'ContentType',
  'CacheControl',
  'ContentDisposition',
  'ContentEncoding',
  'ContentLanguage',
  'WebsiteRedirectLocation',
] as const

function toObjectInfo(key: string, response: HeadObjectCommandOutput): BucketObjectInfo {
  const { ContentLength = 0, ETag, VersionId, LastModified, Metadata = {}, ExpiresString } = response
  const headers = Object.fromEntries(HEADERS.flatMap((name) => (response[name] ? [[name, response[name]]] : [])))
  if (ExpiresString) headers['Expires'] = ExpiresString
  const {
    ServerSideEncryption,
    SSEKMSKeyId,
    BucketKeyEnabled,
    StorageClass,
    ObjectLockRetainUntilDate,
    ObjectLockLegalHoldStatus,
  } = response
  const storage = {
    ...(ServerSideEncryption && { ServerSideEncryption, SSEKMSKeyId, BucketKeyEnabled }),
    ...(StorageClass && StorageClass !== 'STANDARD' && { StorageClass }),
  }
  const isLocked = ObjectLockLegalHoldStatus === 'ON' || Number(ObjectLockRetainUntilDate) > Date.now()
  return {
    key,
    size: ContentLength,
    etag: unquoteEtag(ETag),
    version: VersionId === 'null' ? undefined : VersionId,
    modified: LastModified?.toISOString() ?? '',
    headers,
    metadata: Metadata,
    tags: {},
    ...(Object.keys(storage).length > 0 && { storage }),
    ...(isLocked && { isLocked }),
  }
}

/**
 * Returns true if the object's ETag is an MD5 sum of its data. That is not the case for SSE-KMS, SSE-C or multipart
 * uploads.
 */
function isEtagMd5({ ETag, ServerSideEncryption = 'AES256', SSECustomerAlgorithm }: GetObjectCommandOutput): boolean {
  return (
    SSECustomerAlgorithm === undefined && ServerSideEncryption === 'AES256' && /^[0-9a-f]{32}$/.test(unquoteEtag(ETag))
  )
}

async function* checkMd5(body: AsyncIterable<Buffer>, { key, etag }: BucketObjectInfo): AsyncGenerator<Buffer> {
  const hash = createHash('md5')
  yield* hashChunks(body, hash)
  const md5 = hash.digest('hex')
  if (md5 === etag) return
  throw errors.integrity(`${key} has the MD5 ${md5}, but the store reports the ETag ${etag}`, {
    object: key,
    retryable: true,
    next: 'run the operation again; if the ETags of this store are not MD5 sums, set etags: opaque for the source',
  })
}

async function* readResumableBody(
  bucket: BucketClient,
  first: GetObjectCommandOutput,
  { key, size, etag, version }: BucketObjectInfo,
): AsyncGenerator<Buffer> {
  const backoff = bucket.startBackoff('read', bucket.keyPrefix + key)
  let response: GetObjectCommandOutput | undefined = first
  let offset = 0
  for (;;) {
    const body = response?.Body as Readable | undefined
    try {
      for await (const chunk of body ?? []) {
        offset += chunk.length
        backoff.progressed()
        yield chunk
      }
      if (offset === size) return
      throw new Error(`the download ended after ${offset} of ${size} bytes`)
    } catch (error) {
      if (response === undefined || offset > size) throw error
      await backoff.failed(error)
    } finally {
      body?.destroy()
    }
    response = await getObject(bucket, key, { IfMatch: `"${etag}"`, VersionId: version, Range: `bytes=${offset}-` })
  }
}

/** Yields the chunks of a stream unchanged, and adds each chunk to `hash`. */
export async function* hashChunks(
  body: AsyncIterable<Buffer>,
  hash: { update(chunk: Buffer): unknown },
): AsyncGenerator<Buffer> {
  for await (const chunk of body) {
    hash.update(chunk)
    yield chunk
  }
}

/** Reads a whole stream into memory, and returns an async iterable over the buffered data. */
export async function bufferBody(body: AsyncIterable<Buffer>): Promise<AsyncIterable<Buffer>> {
  const bytes = await buffer(body)
  return {
    async *[Symbol.asyncIterator]() {
      if (bytes.length > 0) yield bytes
    },
  }
}
