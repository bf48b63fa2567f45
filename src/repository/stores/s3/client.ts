/**
 * Configures the AWS S3 client, adapts its requests to S3-compatible stores, and translates its errors and object
 * metadata.
 */
import {
  S3Client,
  type S3ClientConfig,
  HeadObjectCommand,
  type HeadObjectCommandOutput,
  type ListMultipartUploadsCommandOutput,
} from '@aws-sdk/client-s3'
import { errors, HoldfastError, messageOf } from '../../../core/errors.ts'
import { readCaFile, TLS_ERROR_CODE, TRANSIENT_STATUSES } from '../http.ts'
import { computeCrc32, FULL_STORE_ADVICE, objectNotFoundError, type ObjectInfo } from '../store.ts'
import { isArchiveClass } from '../../../core/retention/storage-classes.ts'
import { reloadChangedAwsFiles, UNCACHED_AWS_FILES } from '../../../util/network/aws-credentials.ts'
import { getAwsProxyOptions } from '../../../util/network/proxy.ts'

/** The client and settings shared by all requests to one bucket. */
export interface S3Context {
  client: S3Client
  bucket: string
  storageClass: string | undefined
  /**
   * If true, the request signature does not cover the data of an upload part or a large object, so it can be sent as a
   * stream.
   */
  hasUnsignedParts: boolean
  /**
   * If true, a write that must not overwrite an object also checks for the object with HEAD requests, because some
   * stores ignore `If-None-Match`.
   */
  checksCreateOnly: boolean
  name: string
  /** Prepends the repository's prefix to an object key. */
  fullKey(key: string): string
  head(key: string): Promise<ObjectInfo | undefined>
  toError(error: unknown, action: string, key: string): unknown
}

export interface S3Options {
  bucket: string
  region: string
  endpoint?: string
  prefix: string
  caFile?: string
  /** The access keys for the bucket. If absent, the SDK uses its default chain: environment, profile, instance role. */
  credentials?: S3ClientConfig['credentials']
  storageClass?: string
  /** If false, no checksum headers are sent, and the request signature covers the data instead. True by default. */
  checksums?: boolean
  /**
   * The method that prevents overwriting an existing object. `native` sends `If-None-Match`, `emulated` checks the
   * object before and after the write, and `auto` (the default) does both until a test shows that the server enforces
   * the header.
   */
  conditionalWrites?: 'auto' | 'native' | 'emulated'
  /** Socket idle timeout; 60 s by default. */
  idleMs?: number
  /** Part size for the server-side copy that changes the storage class of a large object; 512 MiB by default. */
  copyPartBytes?: number
  /** Page size of a listing of versions; by default the server chooses it. */
  versionsPerPage?: number
  /** If set, the store is a read-only view of the bucket at this time (ISO 8601). */
  asOf?: string
}

const CONNECT_MS = 10_000
const IDLE_MS = 60_000

/**
 * Creates an S3 client with connection and idle timeouts. The SDK's own retries and automatic checksums are disabled.
 *
 * @param connectMs - The connection timeout, or 0 for none.
 * @throws CONFIG_INVALID if `caFile` cannot be read.
 */
export function createS3Client(options: S3Options, connectMs = CONNECT_MS): S3Client {
  const { bucket, region, endpoint } = options
  const urls = endpoint ? [endpoint] : ['s3', `${bucket}.s3`].map((host) => `https://${host}.${region}.amazonaws.com`)
  const proxy = getAwsProxyOptions(region, ...urls.filter((url) => URL.canParse(url)))

  // A restore keeps one download open for each backup of a chain. With a limit on sockets, two restores could wait for
  // each other for ever.
  const agent = { ...proxy, keepAlive: true, maxSockets: Number.POSITIVE_INFINITY, maxFreeSockets: 16 }
  const client = new S3Client({
    region: options.region,
    ...(options.endpoint ? { endpoint: options.endpoint, forcePathStyle: true } : {}),
    ...(options.credentials ? { credentials: options.credentials } : UNCACHED_AWS_FILES),
    maxAttempts: 1,
    expectContinueHeader: false,
    requestChecksumCalculation: 'WHEN_REQUIRED',
    responseChecksumValidation: 'WHEN_REQUIRED',
    requestHandler: {
      connectionTimeout: connectMs,
      socketTimeout: options.idleMs ?? IDLE_MS,
      httpAgent: agent,
      httpsAgent: { ...agent, ...(options.caFile ? { ca: readCaFile(options.caFile) } : {}) },
    },
  })
  if (!options.credentials) reloadChangedAwsFiles(client)
  if (hasUnsignedParts(options)) leaveBodiesUnsigned(client)
  return client
}

/** Returns true if upload parts can be sent without signing their data. This requires both TLS and checksums. */
export const hasUnsignedParts = ({ endpoint, checksums }: Pick<S3Options, 'endpoint' | 'checksums'>): boolean =>
  checksums !== false && (!endpoint || endpoint.startsWith('https:'))

/**
 * Stops the client from hashing the data of upload parts for the request signature. That SHA-256 hash is expensive, and
 * TLS and the CRC32 checksum already protect the data.
 */
function leaveBodiesUnsigned(client: S3Client): void {
  client.middlewareStack.add(
    (next, context) => (args) => {
      const { request } = args as { request?: { headers?: Record<string, string> } }
      if (context.commandName === 'UploadPartCommand' && request?.headers)
        request.headers['x-amz-content-sha256'] = 'UNSIGNED-PAYLOAD'
      return next(args)
    },
    { step: 'build', name: 'leaveBodiesUnsigned', priority: 'low' },
  )
}

/** S3 sends the errors about tokens with the status 400. */
/** versitygw 1.8 answers an unknown access key with this error and the status 404, as if the object were missing. */
const UNKNOWN_USER_ERROR = 'XAdminUserNotFound'
const REJECTED_KEY_ERRORS = new Set([
  UNKNOWN_USER_ERROR,
  'InvalidAccessKeyId',
  'SignatureDoesNotMatch',
  'ExpiredToken',
  'InvalidToken',
  'TokenRefreshRequired',
])
const CLOCK_SKEW_ERRORS = new Set(['RequestTimeTooSkewed', 'RequestExpired'])
const DEFAULT_CREDENTIALS_ADVICE =
  "the key may be revoked or expired. Renew the worker's AWS credentials: in the shared credentials file (AWS_SHARED_CREDENTIALS_FILE), in its role, or in its environment variables, which needs a restart"

/**
 * Returns true if the server refused a write for lack of space. Ceph answers 403 `QuotaExceeded`. Other servers have
 * their own names, or name the quota only in the message of `AccessDenied`.
 */
export function isStoreFull(error: unknown): boolean {
  const { name, message, status } = parseS3Error(error)
  if (status === 507 || /QuotaExceeded|StorageFull/.test(name)) return true
  return status !== undefined && /(size|objects|disk) quota|storage cap exceeded|no space left on device/i.test(message)
}

/** Returns the fields that make a server check and keep a CRC32. Ceph 20 ignores a checksum without its algorithm. */
export const toChecksumFields = (body: Buffer) =>
  ({ ChecksumAlgorithm: 'CRC32', ChecksumCRC32: computeCrc32(body) }) as const

/** Extracts the name, message, HTTP status and socket error code from an SDK error. */
export function parseS3Error(error: unknown) {
  const {
    name = 'Error',
    code,
    $metadata,
  } = (error ?? {}) as { name?: string; code?: unknown; $metadata?: { httpStatusCode?: number } }
  return {
    name,
    message: messageOf(error),
    status: name === UNKNOWN_USER_ERROR ? 403 : $metadata?.httpStatusCode,
    network: typeof code === 'string' ? code : undefined,
  }
}

/**
 * Converts an SDK error to a `HoldfastError` with a store error code. Returns a `HoldfastError` or `AbortError`
 * unchanged.
 *
 * @param store - The name of the store in messages, and whether its key comes from the configuration.
 * @param action - A verb for the message, such as `read`.
 * @param key - The object key without the repository's prefix.
 */
export function toS3StoreError(
  error: unknown,
  { name: store, hasConfiguredKey }: { name: string; hasConfiguredKey: boolean },
  action: string,
  key: string,
): unknown {
  if (error instanceof HoldfastError) return error
  const { name, message, status, network } = parseS3Error(error)
  if (name === 'AbortError') return error
  // The SDK says "UnknownError" if the server sends no message, as Ceph does.
  const reason = ['', name, 'UnknownError'].includes(message) ? name : `${name}: ${message}`
  const text = `Cannot ${action} ${key} in ${store}: ${status ? `${status} ` : ''}${reason}`
  const options = { object: key, cause: error }
  if (CLOCK_SKEW_ERRORS.has(name))
    return errors.storeDenied(text, {
      ...options,
      next: 'correct the clock of the worker: the store rejects requests with a wrong time',
    })
  if (name === 'NoSuchBucket')
    return errors.notFound(text, { ...options, next: 'create the bucket, or correct repositories.*.bucket' })
  if (name === 'InvalidObjectState') return errors.pointArchived(text, options)
  if (isStoreFull(error))
    return errors.spaceShort(`${text}. The store is full`, { ...options, next: FULL_STORE_ADVICE })
  if (REJECTED_KEY_ERRORS.has(name))
    return errors.storeDenied(text, {
      ...options,
      next: hasConfiguredKey
        ? 'correct accessKeyId and secretAccessKey; the key may be revoked or expired'
        : DEFAULT_CREDENTIALS_ADVICE,
    })
  if (status === 403 && action === 'delete')
    return errors.storeDenied(text, {
      ...options,
      next: 'allow this key to delete, or set pruneHost to a worker whose key may',
    })
  if (status === 401 || status === 403) return errors.storeDenied(text, options)
  if (status === 404) return objectNotFoundError(store, key, error)
  if (status === 409 && name !== 'BucketNotEmpty') return errors.storeUnreachable(text, options)
  if (status === 501) return errors.storeUnsupported(text, options)
  if (name === 'CredentialsProviderError')
    return errors.storeDenied(text, {
      ...options,
      next: 'set accessKeyId and secretAccessKey in holdfast.yaml, or set the AWS environment variables',
    })
  if (network && TLS_ERROR_CODE.test(network))
    return errors.storeUnreachable(text, {
      ...options,
      retryable: false,
      next: 'set caFile to the CA certificate that signed the certificate of the endpoint',
    })
  // Retry if no response arrived, a 200 response failed midway, or the status asks for a retry.
  const retryable = status === undefined || status === 200 || TRANSIENT_STATUSES.has(status)
  return errors.storeUnreachable(text, { ...options, retryable })
}

/** An optional S3 feature that compatible stores may lack. */
interface S3Feature {
  description: string
  /** The repository setting that disables this S3 feature, such as `checksums: false`. */
  setting: string
  isEnabled(options: S3Options): boolean
  /** Matches the names of the AWS SDK request fields that depend on this S3 feature. */
  fields: RegExp
  /** Matches the error messages in which an S3 server mentions this optional feature. */
  mention: RegExp
}

const FEATURES: S3Feature[] = [
  {
    description: 'checksum headers (x-amz-checksum-*)',
    setting: 'checksums: false',
    isEnabled: ({ checksums }) => checksums !== false,
    fields: /^Checksum|^MpuObjectSize$/,
    mention: /checksum|crc32|mp-object-size/i,
  },
  {
    description: 'conditional writes (If-None-Match)',
    setting: 'conditionalWrites: emulated',
    isEnabled: ({ conditionalWrites }) => conditionalWrites !== 'emulated',
    fields: /^IfNoneMatch$/,
    mention: /if-?none-?match|condition/i,
  },
]

const UNSUPPORTED = /not ?(implemented|supported)|unsupported|unrecognized|unknown header/i
/** Matches errors about a checksum mismatch. Such an error does not mean that the store lacks support for checksums. */
const WRONG_CHECKSUM = /digest|mismatch|(not|n't) match|InvalidPart/i
const INVALID_REQUEST = /^(InvalidArgument|InvalidRequest|BadRequest)$/

type CommandInput = Record<string, unknown>

/**
 * Removes the headers of disabled S3 features (settings `checksums` and `conditionalWrites`) from every request of the
 * client. If the store rejects an enabled feature, the request throws STORE_UNSUPPORTED.
 */
export function applyFeatureSettings(client: S3Client, options: S3Options, storeName: string): void {
  const disabled = FEATURES.filter((feature) => !feature.isEnabled(options))
  client.middlewareStack.add(
    (next, { commandName = '' }) =>
      async (args) => {
        const input = omitFields(args.input as CommandInput, disabled)
        try {
          return await next({ ...args, input: input as typeof args.input })
        } catch (error) {
          const { name, message, status } = parseS3Error(error)
          const rejected = findRejectedFeatures(error, commandName, input)
          if (rejected.length === 0) throw error
          const features = rejected.map(({ description }) => description).join(' or ')
          throw errors.storeUnsupported(
            `${storeName} does not seem to support ${features}: ${commandName.replace(/Command$/, '')} failed with ${status} ${name}: ${message}`,
            {
              object: String(input['Key']),
              cause: error,
              next: `set ${rejected.map(({ setting }) => `"${setting}"`).join(' or ')} for this repository in holdfast.yaml, then run: holdfast doctor`,
            },
          )
        }
      },
    { step: 'initialize', name: 'applyFeatureSettings' },
  )
}

function omitFields(input: CommandInput, features: S3Feature[]): CommandInput {
  if (features.length === 0) return input
  const remaining = Object.fromEntries(
    Object.entries(input).filter(([field]) => !features.some(({ fields }) => fields.test(field))),
  )
  const { Parts } = (remaining['MultipartUpload'] ?? {}) as { Parts?: CommandInput[] }
  return Parts
    ? { ...remaining, MultipartUpload: { Parts: Parts.map((part) => omitFields(part, features)) } }
    : remaining
}

/**
 * Returns the optional S3 features that may have caused the server to reject a request. If the error names no feature,
 * returns all features that the request used. The result is empty for an unrelated error.
 */
function findRejectedFeatures(error: unknown, commandName: string, input: CommandInput): S3Feature[] {
  const { name, message, status = 0 } = parseS3Error(error)
  const text = `${name} ${message}`
  if (![400, 403, 405, 501].includes(status) || WRONG_CHECKSUM.test(text)) return []
  const used = FEATURES.filter(({ fields }) => Object.keys(input).some((field) => fields.test(field)))
  // A 400 to CompleteMultipartUpload can also mean that the data is damaged.
  const isCompletion = commandName === 'CompleteMultipartUploadCommand'
  const isUnsupported = status === 501 || UNSUPPORTED.test(text)
  const mentioned = used.filter(({ mention }) => mention.test(text))
  if (mentioned.length > 0 && (isUnsupported || status === 400)) return mentioned
  return isUnsupported || (!isCompletion && INVALID_REQUEST.test(name)) ? used : []
}

/** Returns an empty page for the error with which rclone answers ListMultipartUploads before a bucket's first upload. */
export function ignoreNoUploads(error: unknown): ListMultipartUploadsCommandOutput {
  if (parseS3Error(error).name !== 'NoSuchUpload') throw error
  return { $metadata: {} }
}

export async function headS3Object(
  { client, bucket, fullKey, toError }: Pick<S3Context, 'client' | 'bucket' | 'fullKey' | 'toError'>,
  key: string,
): Promise<HeadObjectCommandOutput | undefined> {
  try {
    return await client.send(new HeadObjectCommand({ Bucket: bucket, Key: fullKey(key), ChecksumMode: 'ENABLED' }))
  } catch (error) {
    if (parseS3Error(error).status === 404) return undefined
    throw toError(error, 'check', key)
  }
}

export function toObjectInfo(key: string, found: HeadObjectCommandOutput): ObjectInfo {
  // A composite checksum (such as "…-3") is computed from the part checksums and not from the whole object.
  const crc32 =
    found.ChecksumType === 'COMPOSITE' || found.ChecksumCRC32?.includes('-') ? undefined : found.ChecksumCRC32
  const { ObjectLockRetainUntilDate: until, ObjectLockMode: mode } = found
  return {
    key,
    size: found.ContentLength ?? 0,
    modified: found.LastModified ?? new Date(0),
    ...(crc32 ? { crc32 } : {}),
    ...(until && mode ? { lock: { until, mode } } : {}),
    ...toStorageClassField(found.StorageClass),
    ...(isArchiveClass(found.StorageClass) ? { retrieve: parseRetrievalState(found.Restore) } : {}),
  }
}

/**
 * Returns the `storageClass` field of an object's metadata. STANDARD is omitted, because S3 reports it in listings but
 * not in HEAD responses.
 */
export const toStorageClassField = (storageClass: string | undefined): Pick<ObjectInfo, 'storageClass'> =>
  storageClass && storageClass !== 'STANDARD' ? { storageClass } : {}

const parseRetrievalState = (restoreHeader: string | undefined): NonNullable<ObjectInfo['retrieve']> =>
  restoreHeader === undefined ? 'none' : restoreHeader.includes('ongoing-request="false"') ? 'readable' : 'asked'

export function isLocked(found: HeadObjectCommandOutput): boolean {
  const until = found.ObjectLockRetainUntilDate
  return found.ObjectLockLegalHoldStatus === 'ON' || (until !== undefined && until > new Date())
}
