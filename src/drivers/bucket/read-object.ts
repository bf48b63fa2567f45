/** Reads an object with its headers, metadata and tags. An interrupted download resumes at the same offset of the same version. */
import { createHash } from 'node:crypto'
import type { Readable } from 'node:stream'
import {
  GetObjectCommand,
  type GetObjectCommandInput,
  type GetObjectCommandOutput,
  GetObjectTaggingCommand,
  HeadObjectCommand,
} from '@aws-sdk/client-s3'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type BucketClient, unquoteEtag } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import type { BucketObjectInfo } from './object-index.ts'

export interface OpenObject {
  facts: BucketObjectInfo
  /** The expected MD5 of the body, if the ETag provides one. */
  md5: string | undefined
  body: AsyncIterable<Buffer>
}

export interface ObjectReadOptions {
  bucket: BucketClient
  tags: boolean
  /** If true, ETags are not treated as MD5 sums, even if they have that format. */
  opaque: boolean
  signal: AbortSignal
}

export const createReadOptions = ({ tags, etags }: BucketSourceConfig, bucket: BucketClient, signal: AbortSignal): ObjectReadOptions => ({
  bucket,
  tags,
  opaque: etags === 'opaque',
  signal,
})

/** Opens the given version, or the current one by default. Returns undefined if it no longer exists. */
export async function openObject(reading: ObjectReadOptions, key: string, version?: string): Promise<OpenObject | undefined> {
  const { bucket, tags, opaque, signal } = reading
  const answer = await getObject(bucket, key, signal, { ...(version !== undefined && { VersionId: version }) })
  if (!answer) return undefined
  const facts = toObjectInfo(key, answer)
  if (tags) facts.tags = await getObjectTags(bucket, key, facts.version, signal)
  return { facts, md5: opaque ? undefined : getMd5FromEtag(answer), body: readResumableBody(bucket, answer, facts, signal) }
}

type GetConditions = Pick<GetObjectCommandInput, 'VersionId' | 'Range' | 'IfMatch'>

async function getObject(
  bucket: BucketClient,
  key: string,
  signal: AbortSignal,
  conditions: GetConditions,
): Promise<GetObjectCommandOutput | undefined> {
  return ignoreMissingObject(
    bucket.call('read', key, signal, () =>
      bucket.client.send(new GetObjectCommand({ Bucket: bucket.name, Key: key, ...conditions }), { abortSignal: signal }),
    ),
  )
}

/** Returns the size, ETag and attributes of a version without reading its body, or undefined if it does not exist. */
export async function headObject(
  { bucket, tags, signal }: ObjectReadOptions,
  key: string,
  version?: string,
): Promise<BucketObjectInfo | undefined> {
  const request = { Bucket: bucket.name, Key: key, ...(version !== undefined && { VersionId: version }) }
  const answer = await ignoreMissingObject(
    bucket.call('look at', key, signal, () => bucket.client.send(new HeadObjectCommand(request), { abortSignal: signal })),
  )
  if (!answer) return undefined
  return { ...toObjectInfo(key, answer), tags: tags ? await getObjectTags(bucket, key, version, signal) : {} }
}

/** Yields the body. Throws INTEGRITY after the last chunk if the body does not match the MD5 from the ETag. */
export async function* readCheckedBody({ facts: { key }, md5, body }: OpenObject): AsyncGenerator<Buffer> {
  const hash = md5 === undefined ? undefined : createHash('md5')
  for await (const chunk of body) {
    hash?.update(chunk)
    yield chunk
  }
  const found = hash?.digest('hex')
  if (found !== md5)
    throw errors.integrity(`${key} has the MD5 ${found}, but the store gives the ETag ${md5}`, {
      object: key,
      retryable: true,
      next: 'start it again; if the ETags of this store are not MD5 sums, set etags: opaque for the source',
    })
}

/** Resolves to undefined if the requested object is missing. A missing bucket or multipart upload still throws. */
export async function ignoreMissingObject<T>(answer: Promise<T>): Promise<T | undefined> {
  try {
    return await answer
  } catch (error) {
    const name = error instanceof HoldfastError && error.code === 'NOT_FOUND' ? (error.cause as Error | undefined)?.name : undefined
    if (name === undefined || name === 'NoSuchBucket' || name === 'NoSuchUpload') throw error
    return undefined
  }
}

const HEADERS = [
  'ContentType',
  'CacheControl',
  'ContentDisposition',
  'ContentEncoding',
  'ContentLanguage',
  'WebsiteRedirectLocation',
] as const
type ObjectResponse = Partial<Record<(typeof HEADERS)[number], string>> &
  Pick<GetObjectCommandOutput, 'ContentLength' | 'ETag' | 'VersionId' | 'LastModified' | 'Metadata' | 'ExpiresString'>

export function toObjectInfo(key: string, answer: ObjectResponse): BucketObjectInfo {
  const headers = Object.fromEntries(HEADERS.flatMap((name) => (answer[name] ? [[name, answer[name]]] : [])))
  const { ContentLength = 0, ETag = '', VersionId, LastModified, Metadata = {}, ExpiresString } = answer
  return {
    key,
    size: ContentLength,
    etag: unquoteEtag(ETag),
    ...(VersionId !== undefined && VersionId !== 'null' && { version: VersionId }),
    modified: LastModified?.toISOString() ?? '',
    headers: { ...headers, ...(ExpiresString && { Expires: ExpiresString }) },
    metadata: Metadata,
    tags: {},
  }
}

export async function getObjectTags(
  bucket: BucketClient,
  key: string,
  version: string | undefined,
  signal: AbortSignal | undefined,
): Promise<Record<string, string>> {
  const request = { Bucket: bucket.name, Key: key, ...(version !== undefined && { VersionId: version }) }
  const answer = await ignoreMissingObject(
    bucket.call('read the tags of', key, signal, () =>
      bucket.client.send(new GetObjectTaggingCommand(request), signal ? { abortSignal: signal } : {}),
    ),
  )
  return Object.fromEntries((answer?.TagSet ?? []).map(({ Key = '', Value = '' }) => [Key, Value]))
}

/** Returns the ETag if it is an MD5 sum. It is not one for SSE-KMS, SSE-C or multipart uploads. */
function getMd5FromEtag({ ETag = '', ServerSideEncryption, SSECustomerAlgorithm }: GetObjectCommandOutput): string | undefined {
  const etag = unquoteEtag(ETag)
  const plain = SSECustomerAlgorithm === undefined && (ServerSideEncryption === undefined || ServerSideEncryption === 'AES256')
  return plain && /^[0-9a-f]{32}$/.test(etag) ? etag : undefined
}

async function* readResumableBody(
  bucket: BucketClient,
  first: GetObjectCommandOutput,
  { key, size, etag, version }: BucketObjectInfo,
  signal: AbortSignal,
): AsyncGenerator<Buffer> {
  const retries = bucket.begin(`read ${key}`, signal)
  const conditions = { IfMatch: `"${etag}"`, ...(version !== undefined && { VersionId: version }) }
  let offset = 0
  for (
    let answer: GetObjectCommandOutput | undefined = first;
    ;
    answer = await getObject(bucket, key, signal, { ...conditions, Range: `bytes=${offset}-` })
  ) {
    try {
      for await (const chunk of (answer?.Body ?? []) as Readable) {
        offset += chunk.length
        retries.progressed()
        yield chunk
      }
      if (offset === size) return
      throw new Error(`it ended after ${offset} of ${size} bytes`)
    } catch (error) {
      if (answer === undefined || offset > size) throw error
      await retries.failed(bucket.problem(error, 'read', key))
    } finally {
      ;(answer?.Body as Readable | undefined)?.destroy()
    }
  }
}
