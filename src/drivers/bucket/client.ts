/**
 * The S3 client of the bucket driver: retries, cancellation, and conversion of store errors to source errors.
 *
 * Only errors of S3 requests are converted. Other errors, such as a failed write to the repository, pass through
 * unchanged.
 */
import {
  type $Command,
  GetBucketVersioningCommand,
  type S3Client,
  type S3ClientResolvedConfig,
  type ServiceInputTypes,
  type ServiceOutputTypes,
} from '@aws-sdk/client-s3'
import { amendError, ERRORS, hasErrorCode, HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { watchRequest } from '../../util/concurrency/watchdog.ts'
import { createBackoffFactory } from '../../repository/stores/backoff.ts'
import { createS3Client, toS3StoreError } from '../../repository/stores/s3/client.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { BucketSourceConfig } from './config.ts'
import { sendHeadersVerbatim } from './verbatim-headers.ts'

export type BucketJob = Job<BucketSourceConfig>

/**
 * A bucket and the settings for accessing it. Pass a `BucketJob` as the location to access the source bucket of that
 * job.
 */
export interface BucketLocation {
  config: BucketSourceConfig
  /** A prefix for every key in this bucket. The functions of this driver take and return keys without the prefix. */
  keyPrefix?: string
}

/** Returns the configuration for another bucket. Omitted settings default to the settings of the source. */
export function overrideBucket(config: BucketSourceConfig, settings: Partial<BucketSourceConfig>): BucketSourceConfig {
  return { ...config, ...Object.fromEntries(Object.entries(settings).filter(([, value]) => value !== undefined)) }
}

/**
 * An S3 client that one job uses for one bucket. The parameters `action` and `key` of its methods form the error
 * message "Cannot <action> <key>".
 */
export interface BucketClient extends Required<BucketLocation>, DriverContext {
  /** The description of the bucket in messages, such as `the bucket shop`. */
  title: string
  name: string
  client: S3Client
  /** The `Server` header of the latest response. Empty before the first response. */
  server: string
  /**
   * The number of existing objects that were missing from the store's listings (a SeaweedFS defect), and the key of the
   * first.
   */
  unlisted: { count: number; firstKey?: string }
  /** Sends an S3 request, with retries while the store is unreachable. The job's signal aborts the request. */
  send<Input extends ServiceInputTypes, Output extends ServiceOutputTypes>(
    action: string,
    key: string,
    command: $Command<Input, Output, S3ClientResolvedConfig, ServiceInputTypes, ServiceOutputTypes>,
  ): Promise<Output>
  /**
   * Calls `request`, with retries while the store is unreachable. Use this for requests that cannot go through `send`.
   */
  retry<T>(action: string, key: string, request: () => Promise<T>): Promise<T>
  /**
   * Creates the backoff state for retrying an interrupted download. Call `failed` after an error: it waits until the
   * next attempt is due, or throws if no retry is possible.
   */
  startBackoff(action: string, key: string): { failed(error: unknown): Promise<void>; progressed(): void }
}

/** Runs `work` with a client for the bucket, and always closes the client afterwards. */
export async function withBucket<T>(
  job: BucketJob,
  location: BucketLocation,
  work: (bucket: BucketClient) => Promise<T>,
): Promise<T> {
  const { bucket, endpoint, region, caFile, accessKeyId, secretAccessKey } = location.config
  const credentials =
    accessKeyId && secretAccessKey
      ? { accessKeyId: await job.secret(accessKeyId), secretAccessKey: await job.secret(secretAccessKey) }
      : undefined
  const client = createS3Client({ bucket, region, endpoint, caFile, credentials, prefix: '' })
  sendHeadersVerbatim(client)
  try {
    return await work(createBucketClient(job, location, client))
  } finally {
    client.destroy()
  }
}

function createBucketClient(
  { signal, onProgress }: BucketJob,
  { config, keyPrefix = '' }: BucketLocation,
  client: S3Client,
): BucketClient {
  const { bucket: name, endpoint } = config
  const title = endpoint ? `the bucket ${name} at ${endpoint}` : `the bucket ${name}`
  const startBackoff: BucketClient['startBackoff'] = (action, key) => {
    const backoff = createBackoffFactory(title)(`${action} ${key}`, signal)
    const failed = (error: unknown) =>
      backoff
        .failed(toS3StoreError(error, { name: title, hasConfiguredKey: Boolean(config.accessKeyId) }, action, key))
        .catch((lastError: unknown) => {
          throw toSourceError(lastError, name)
        })
    return { ...backoff, failed }
  }
  const retry: BucketClient['retry'] = async (action, key, request) => {
    for (const backoff = startBackoff(action, key); ; ) {
      try {
        return await watchRequest({ label: title }, request())
      } catch (error) {
        await backoff.failed(error)
      }
    }
  }
  const send: BucketClient['send'] = (action, key, command) =>
    retry(action, key, () => client.send(command, { abortSignal: signal }))
  const bucket = {
    config,
    keyPrefix,
    signal,
    onProgress,
    title,
    name,
    client,
    server: '',
    unlisted: { count: 0 },
    send,
    retry,
    startBackoff,
  }
  client.middlewareStack.add(
    (next) => async (args) => {
      const result = await next(args)
      bucket.server = (result.response as { headers?: Record<string, string> }).headers?.['server'] ?? bucket.server
      return result
    },
    { step: 'deserialize', name: 'serverHeader' },
  )
  return bucket
}

/**
 * Returns true if the `Server` response header identifies the store as SeaweedFS. False until the store has sent its
 * first response.
 */
export const isSeaweedFs = ({ server }: BucketClient): boolean => /seaweedfs/i.test(server)

/**
 * True if a server-side copy between the two buckets is possible: they have the same endpoint and credentials. All AWS
 * regions count as one store.
 */
export function isSameStore({ config: a }: BucketLocation, { config: b }: BucketLocation): boolean {
  return a.endpoint === b.endpoint && a.accessKeyId === b.accessKeyId && a.secretAccessKey === b.secretAccessKey
}

/** Returns the name of the S3 error that caused `error`, such as `NoSuchBucket`. */
export function getS3ErrorName(error: unknown): string | undefined {
  if (!(error instanceof HoldfastError)) return undefined
  return error.cause instanceof HoldfastError ? getS3ErrorName(error.cause) : (error.cause as Error | undefined)?.name
}

/** Returns true if the store has answered a request with an error that a retry would not change. */
export const isRejection = (error: unknown): boolean =>
  error instanceof HoldfastError && !error.retryable && getS3ErrorName(error) !== undefined

/** Resolves to undefined if the requested object is missing. A missing bucket or multipart upload still throws. */
export function ignoreMissingObject<T>(result: Promise<T>): Promise<T | undefined> {
  return result.catch((error: unknown) => {
    const name = getS3ErrorName(error)
    if (!hasErrorCode(error, 'NOT_FOUND') || name === undefined || name === 'NoSuchBucket' || name === 'NoSuchUpload')
      throw error
    return undefined
  })
}

const SOURCE_ERROR_CODES: Record<string, HoldfastError['code']> = {
  STORE_UNREACHABLE: 'SOURCE_UNREACHABLE',
  STORE_DENIED: 'SOURCE_UNFIT',
  STORE_UNSUPPORTED: 'SOURCE_UNFIT',
}

/**
 * Converts a repository error such as STORE_UNREACHABLE to the matching source error, because the bucket is a source
 * here.
 */
function toSourceError(error: unknown, bucket: string): unknown {
  if (!(error instanceof HoldfastError)) return error
  const { code, message, cause, retryable } = error
  if (getS3ErrorName(error) === 'NoSuchBucket')
    return amendError(error, { object: bucket, cause, next: 'create the bucket, or correct its name' })
  if (code === 'SPACE_SHORT')
    return amendError(error, { object: bucket, cause, next: 'raise the quota of that bucket, or free space in it' })
  const sourceCode = SOURCE_ERROR_CODES[code]
  if (!sourceCode) return error
  const generic =
    sourceCode === 'SOURCE_UNFIT' ? 'grant the permissions listed in docs/drivers/bucket.md' : ERRORS[sourceCode].next
  const next = error.next === ERRORS[code].next || getS3ErrorName(error) === 'AccessDenied' ? generic : error.next
  return new HoldfastError(sourceCode, message, { object: bucket, cause: error, retryable, next })
}

/** Returns the versioning status of the bucket. The status is `off` if versioning was never enabled. */
export async function getVersioningStatus({ name, send }: BucketClient): Promise<'Enabled' | 'Suspended' | 'off'> {
  return (await send('read the versioning of', name, new GetBucketVersioningCommand({ Bucket: name }))).Status ?? 'off'
}

export const unquoteEtag = (etag = ''): string => etag.replaceAll('"', '')
