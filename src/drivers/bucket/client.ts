/**
 * The S3 client of the bucket driver: retries, paged listing, and conversion of store errors to source errors.
 *
 * Only errors of S3 requests are converted. Other errors, such as a failed write to the repository, pass through unchanged.
 */
import { GetBucketAclCommand, GetBucketVersioningCommand, ListObjectsV2Command, type S3Client } from '@aws-sdk/client-s3'
import { ERRORS, HoldfastError } from '../../core/errors.ts'
import { watchRequest } from '../../process/watchdog.ts'
import { createS3Client, toS3StoreError } from '../../repository/stores/s3-client.ts'
import { type BackoffFactory, createBackoffFactory } from '../../repository/stores/backoff.ts'
import type { DriverDependencies } from '../legacy.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { BucketSourceConfig } from './config.ts'

/** The settings for accessing a bucket, and the resolver for their secrets. */
export interface BucketAccess {
  config: BucketSourceConfig
  wiring: Pick<DriverDependencies, 'source' | 'secret'>
}

export interface BucketClient {
  /** Describes the bucket in messages. */
  title: string
  name: string
  client: S3Client
  /** The `Server` header of the latest response. Empty before the first response. */
  readonly server: string
  /** Objects that were missing from a listing and were found by requesting their keys directly. */
  forgotten: { count: number; first?: string | undefined }
  /** Runs a request, and retries it while the store is unreachable. */
  call<T>(what: string, key: string, signal: AbortSignal | undefined, work: () => Promise<T>): Promise<T>
  /** Starts the same retry policy for a stream, which reports its progress itself. */
  begin: BackoffFactory
  /** Converts the error of a failed request to a Holdfast error. */
  problem(error: unknown, what: string, key: string): unknown
}

/** Runs `work` with a client for the bucket, and always closes the client afterwards. */
export async function withBucket<T>({ config, wiring }: BucketAccess, work: (bucket: BucketClient) => Promise<T>): Promise<T> {
  const { endpoint, region, caFile, accessKeyId, secretAccessKey, concurrency } = config
  const credentials =
    accessKeyId && secretAccessKey
      ? { accessKeyId: await wiring.secret(accessKeyId), secretAccessKey: await wiring.secret(secretAccessKey) }
      : undefined
  const client = createS3Client({
    bucket: config.bucket,
    region,
    prefix: '',
    uploads: concurrency,
    ...(endpoint !== undefined && { endpoint }),
    ...(caFile !== undefined && { caFile }),
    ...(credentials && { credentials }),
  })
  try {
    return await work(createBucketClient(config, client))
  } finally {
    client.destroy()
  }
}

function createBucketClient({ bucket: name, endpoint }: BucketSourceConfig, client: S3Client): BucketClient {
  const title = endpoint ? `the bucket ${name} at ${endpoint}` : `the bucket ${name}`
  const begin: BackoffFactory = (...what) => {
    const tries = createBackoffFactory(title)(...what)
    return {
      ...tries,
      failed: (error) =>
        tries.failed(error).catch((last: unknown) => {
          throw toSourceError(last, name)
        }),
    }
  }
  const problem = (error: unknown, what: string, key: string) => toS3StoreError(error, title, what, key)
  let server = ''
  client.middlewareStack.add(
    (next) => async (args) => {
      const answer = await next(args)
      server = (answer.response as { headers?: Record<string, string> }).headers?.['server'] ?? server
      return answer
    },
    { step: 'deserialize', name: 'serverHeader' },
  )
  return {
    title,
    name,
    client,
    get server() {
      return server
    },
    forgotten: { count: 0 },
    begin,
    problem,
    async call(what, key, signal, work) {
      for (const tries = begin(`${what} ${key}`, signal); ; ) {
        try {
          return await watchRequest({ label: title }, work())
        } catch (error) {
          await tries.failed(problem(error, what, key))
        }
      }
    },
  }
}

const SOURCE_ERROR_CODES: Record<string, HoldfastError['code']> = {
  STORE_UNREACHABLE: 'SOURCE_UNREACHABLE',
  STORE_DENIED: 'SOURCE_UNFIT',
  STORE_UNSUPPORTED: 'SOURCE_UNFIT',
}

/**
 * True if a server-side copy between the two buckets is possible: they have the same endpoint and credentials. All AWS regions count as one
 * store.
 */
export function isSameStore({ config: one }: BucketAccess, { config: other }: BucketAccess): boolean {
  return one.endpoint === other.endpoint && one.accessKeyId === other.accessKeyId && one.secretAccessKey === other.secretAccessKey
}

const MISSING_BUCKET_HINT = 'create the bucket, or correct its name'
/** True if a NOT_FOUND error refers to the whole bucket and not to an object. */
export const isMissingBucket = ({ code, cause }: HoldfastError): boolean =>
  code === 'NOT_FOUND' && (cause as Error | undefined)?.name === 'NoSuchBucket'

/** Converts an error of the storage layer, which is worded for repositories, to the matching source error. */
function toSourceError(error: unknown, bucket: string): unknown {
  if (!(error instanceof HoldfastError)) return error
  const { code, message, cause, retryable } = error
  if (isMissingBucket(error)) return new HoldfastError(code, message, { object: bucket, cause, next: MISSING_BUCKET_HINT })
  const sourceCode = SOURCE_ERROR_CODES[code]
  if (!sourceCode) return error
  const generic = sourceCode === 'SOURCE_UNFIT' ? 'give its keys the permissions in src/drivers/bucket/README.md' : ERRORS[sourceCode].next
  const next = error.next === ERRORS[code].next ? generic : error.next
  return new HoldfastError(sourceCode, message, { object: bucket, cause: error, retryable, next })
}

/**
 * Identifies a bucket by host, name, prefix and owner. Its contents and creation time do not affect the fingerprint. A missing bucket has
 * the owner `absent` and is not an error, so that its backups can still be restored to another bucket.
 */
export async function getBucketFingerprint({ config }: BucketAccess, bucket: BucketClient, keyPrefix = ''): Promise<string> {
  const acl = await bucket
    .call('read the owner of', bucket.name, undefined, () => bucket.client.send(new GetBucketAclCommand({ Bucket: bucket.name })))
    .catch((error: unknown) => {
      if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return { Owner: { ID: 'absent' } }
      throw error
    })
  const host = config.endpoint ? new URL(config.endpoint).host : config.region
  return `s3://${host}/${bucket.name}/${keyPrefix}${config.prefix}#${acl.Owner?.ID ?? 'unknown'}`
}

/** Returns the versioning status, or undefined if versioning was never enabled. */
export async function getVersioningStatus(
  { call, client, name }: BucketClient,
  signal?: AbortSignal,
): Promise<'Enabled' | 'Suspended' | undefined> {
  const request = () => client.send(new GetBucketVersioningCommand({ Bucket: name }), { abortSignal: signal })
  return (await call('read the versioning of', name, signal, request)).Status
}

export interface ListedBucketObject {
  key: string
  size: number
  etag: string
  modified: string
}

export interface ListingPage {
  objects: ListedBucketObject[]
  /** Common prefixes up to the next slash. Empty unless the request has a delimiter. */
  folders: string[]
  isLast: boolean
}

/** Yields the pages of a `ListObjectsV2` listing in the order that the store returns them. */
export async function* listPages(
  { call, client, name }: BucketClient,
  { prefix, delimiter }: { prefix: string; delimiter?: '/' },
  { signal }: DriverContext,
): AsyncGenerator<ListingPage> {
  let token: string | undefined
  do {
    const page = await call('list', prefix || 'all keys', signal, () =>
      client.send(
        new ListObjectsV2Command({
          Bucket: name,
          Prefix: prefix,
          // Keys may contain characters that XML cannot represent.
          EncodingType: 'url',
          ...(delimiter && { Delimiter: delimiter }),
          ...(token !== undefined && { ContinuationToken: token }),
        }),
        { abortSignal: signal },
      ),
    )
    token = page.IsTruncated ? page.NextContinuationToken : undefined
    yield {
      objects: (page.Contents ?? []).map(({ Key = '', Size = 0, ETag = '', LastModified }) => ({
        ...{ key: decodeKey(page, Key), size: Size, etag: unquoteEtag(ETag) },
        modified: LastModified?.toISOString() ?? '',
      })),
      folders: (page.CommonPrefixes ?? []).map(({ Prefix = '' }) => decodeKey(page, Prefix)),
      isLast: token === undefined,
    }
  } while (token !== undefined)
}

/** Decodes a key if the response is URL-encoded. */
export const decodeKey = ({ EncodingType }: { EncodingType?: string | undefined }, key: string): string =>
  EncodingType === 'url' ? decodeURIComponent(key.replaceAll('+', ' ')) : key

export const unquoteEtag = (etag: string): string => etag.replaceAll('"', '')
