/**
 * A store in an S3 bucket. It relies on conditional writes and full-object checksums, which `holdfast doctor` tests.
 */
import { PassThrough, type Readable, Transform } from 'node:stream'
import {
  DeleteObjectCommand,
  GetObjectCommand,
  GetObjectLockConfigurationCommand,
  HeadObjectCommand,
  ListMultipartUploadsCommand,
  type ListMultipartUploadsCommandOutput,
  type ObjectLockRetentionMode,
  PutObjectCommand,
  PutObjectRetentionCommand,
} from '@aws-sdk/client-s3'
import { isSilenceCode } from '../../../util/network/circuit-breaker.ts'
import { readAllPages } from '../../../util/network/pages.ts'
import { createS3Listing } from './listing.ts'
import { incompleteListingError } from './pages.ts'
import { REPOSITORY_ID_KEY } from '../repository-id.ts'
import { createS3StorageClasses } from './storage-class.ts'
import {
  applyFeatureSettings,
  createS3Client,
  hasUnsignedParts,
  parseS3Error,
  type S3Options,
  toS3StoreError,
  toChecksumFields,
  ignoreNoUploads,
  headS3Object,
  toObjectInfo,
  isLocked,
  type S3Context,
} from './client.ts'
import { abortS3Upload, startS3Upload, toRequestBody } from './upload.ts'
import { createS3Versions, findHistory, RESTORED_FIELD, viewS3AsOf } from './versions.ts'
import { type ObjectInfo, type ObjectLockOperations, type PutOptions, type Store, validateObjectKey } from '../store.ts'
import { s3, type S3RepositoryConfig } from './config.ts'
import { hasCommandReference, listFileReferences, resolveSecret } from '../../../util/settings/secrets.ts'
import { errors } from '../../../core/errors.ts'

/** The minimum size that S3 requires of every part except the last. */
const MIN_PART_BYTES = 5 * 1024 * 1024

/** Opens the store of a configured repository. */
export const openBackend = async (config: S3RepositoryConfig) =>
  createS3Store({ ...config, credentials: await resolveCredentials(config) })

async function resolveCredentials({ bucket, accessKeyId, secretAccessKey }: S3RepositoryConfig) {
  if (!accessKeyId && !secretAccessKey) return undefined
  if (!accessKeyId || !secretAccessKey) {
    throw errors.configInvalid(
      `the repository with the bucket ${bucket} has only one of accessKeyId and secretAccessKey`,
      {
        object: bucket,
        next: 'set both; or set neither, to use the AWS environment variables',
      },
    )
  }
  const resolve = async () => ({
    accessKeyId: await resolveSecret(accessKeyId),
    secretAccessKey: await resolveSecret(secretAccessKey),
  })
  const credentials = await resolve()
  const canChange = (value: string) => hasCommandReference(value) || listFileReferences(value).length > 0
  if (![accessKeyId, secretAccessKey].some(canChange)) return credentials
  // The SDK asks for expired credentials again before each request, and `resolveSecret` decides when a command runs.
  return async () => ({ ...(await resolve()), expiration: new Date() })
}

export function createS3Store(options: S3Options): Store {
  const context = createS3Context(options)
  const { client, bucket, name, fullKey, toError } = context
  const at = (key: string) => ({ Bucket: bucket, Key: fullKey(key) })
  const relative = (key: string) => key.slice(fullKey('').length)

  const learned: BucketFacts = { enforcesCreateOnly: options.conditionalWrites === 'emulated' ? false : undefined }
  const locks = createLockOperations(context, learned)
  const versions = createS3Versions(context, options, locks)
  const store: Store = {
    name,
    capabilities: s3.capabilities,
    minPartBytes: MIN_PART_BYTES,
    head: context.head,
    ...createS3Listing(context),

    async get(key, { signal, start, versionId: VersionId } = {}) {
      try {
        const Range = start ? `bytes=${start}-` : undefined
        const { Body, ContentLength } = await client.send(new GetObjectCommand({ ...at(key), Range, VersionId }), {
          abortSignal: signal,
        })
        return enforceContentLength(Body as Readable, ContentLength, (error) =>
          signal?.aborted ? signal.reason : toError(error, 'read', key),
        )
      } catch (error) {
        // 416 means that a resumed download started at the end of the object, so no bytes remain.
        if (parseS3Error(error).status === 416) return new PassThrough().end()
        throw toError(error, 'read', key)
      }
    },

    put: (key, body, putOptions) => putObject(context, learned, key, body, putOptions),
    startUpload: (key) => startS3Upload(context, key),

    async *pendingUploads(prefix) {
      const pages = readAllPages<ListMultipartUploadsCommandOutput, { KeyMarker?: string; UploadIdMarker?: string }>({
        first: {},
        request: (marker) =>
          client
            .send(new ListMultipartUploadsCommand({ Bucket: bucket, Prefix: fullKey(prefix), ...marker }))
            .catch(ignoreNoUploads)
            .catch((error: unknown) => {
              throw toError(error, 'list the uploads of', prefix)
            }),
        getNext({ IsTruncated, NextKeyMarker, NextUploadIdMarker, Uploads }) {
          const last = Uploads?.at(-1)
          return IsTruncated
            ? { KeyMarker: NextKeyMarker || last?.Key, UploadIdMarker: NextUploadIdMarker || last?.UploadId }
            : undefined
        },
        createError: incompleteListingError(name, `the uploads of ${prefix}`),
      })
      for await (const page of pages) {
        // SeaweedFS 4.18 omits the start time. Treat such an upload as new, because it may still be running and must
        // not be swept.
        for (const { Key = '', UploadId = '', Initiated } of page.Uploads ?? [])
          yield { key: relative(Key), id: UploadId, started: Initiated ?? new Date() }
      }
    },

    abortUpload: ({ key, id }) => abortS3Upload(context, key, id),
    delete: (key, { isExpected } = { isExpected: false }) =>
      isExpected && learned.isVersioned === false
        ? deleteUnversioned(context, learned, key)
        : deleteCurrentVersion(context, key),
    locks,
    versions,
    classes: createS3StorageClasses(context, options.copyPartBytes),
    peer: {
      key: `${options.endpoint ?? options.region} ${name}`,
      probe: (signal) => probeBucket(options, at(REPOSITORY_ID_KEY), signal),
    },
    close: () => client.destroy(),
  }
  return options.asOf ? viewS3AsOf(store, context, versions, options.asOf) : store
}

/**
 * Returns true if the server answers a HEAD request. Uses a new client, because all connections of the store may be
 * busy or dead.
 */
function probeBucket(
  options: S3Options,
  object: { Bucket: string; Key: string },
  abortSignal: AbortSignal,
): Promise<boolean> {
  // The SDK keeps the timer of a connection timeout after an abort, which would delay the exit:
  // findings/smithy-connect-timer.sh.
  const client = createS3Client(options, 0)
  return client
    .send(new HeadObjectCommand(object), { abortSignal })
    .then(
      () => true,
      (error: unknown) => !isSilenceCode(parseS3Error(error).network),
    )
    .finally(() => client.destroy())
}

function createS3Context(options: S3Options): S3Context {
  const client = createS3Client(options)
  const prefix = options.prefix.replace(/^\/+|\/+$/g, '')
  const fullKey = (key: string) => (prefix ? `${prefix}/${key}` : key)
  const name = `s3://${options.bucket}${prefix ? `/${prefix}` : ''}`
  applyFeatureSettings(client, options, name)
  const toError: S3Context['toError'] = (error, action, key) =>
    toS3StoreError(error, { name, hasConfiguredKey: options.credentials !== undefined }, action, key)
  const head = async (key: string): Promise<ObjectInfo | undefined> => {
    const found = await headS3Object({ client, bucket: options.bucket, fullKey, toError }, key)
    return found && toObjectInfo(key, found)
  }
  const { bucket, storageClass } = options
  const checksCreateOnly = options.conditionalWrites !== 'native'
  return {
    client,
    bucket,
    storageClass,
    hasUnsignedParts: hasUnsignedParts(options),
    checksCreateOnly,
    name,
    fullKey,
    head,
    toError,
  }
}

function createLockOperations(context: S3Context, learned: BucketFacts): ObjectLockOperations {
  const { client, bucket: Bucket, fullKey, toError } = context
  return {
    async isLocked(key) {
      const found = learned.isVersioned !== false && (await headS3Object(context, key))
      return Boolean(found && isLocked(found))
    },
    async getDefault() {
      const found = await client.send(new GetObjectLockConfigurationCommand({ Bucket })).catch((error: unknown) => {
        if (parseS3Error(error).status !== 404) throw toError(error, 'read', 'the object lock configuration')
      })
      const { Mode: mode, Days = 0, Years = 0 } = found?.ObjectLockConfiguration?.Rule?.DefaultRetention ?? {}
      return mode && { mode, days: Days + Years * 366 }
    },
    async set(key, { until, mode }) {
      const Retention = { RetainUntilDate: until, Mode: mode as ObjectLockRetentionMode }
      await client
        .send(new PutObjectRetentionCommand({ Bucket, Key: fullKey(key), Retention }))
        .catch((error: unknown) => {
          throw toError(error, 'extend the object lock of', key)
        })
    },
  }
}

/**
 * Properties of a bucket that were observed in its responses, and that make some requests unnecessary. Undefined while
 * unknown.
 */
interface BucketFacts {
  /** True if the server refuses to overwrite an object when a request has `If-None-Match`. */
  enforcesCreateOnly?: boolean
  isVersioned?: boolean
}

async function putObject(
  context: S3Context,
  learned: BucketFacts,
  key: string,
  body: Buffer,
  { ifAbsent, isTemporary }: PutOptions,
) {
  validateObjectKey(key)
  const content = {
    Key: context.fullKey(key),
    ContentLength: body.length,
    ...toChecksumFields(body),
    ...(ifAbsent && { IfNoneMatch: '*' }),
  }
  const send = () =>
    context.client.send(
      new PutObjectCommand({ Bucket: context.bucket, Body: toRequestBody(context, body), ...content }),
    )
  // The checks before and after the write emulate create-only writes on stores that ignore `If-None-Match`, such as
  // Garage 2.2. Two writers that pass the first check at the same moment can still both succeed.
  const isEmulated = ifAbsent && context.checksCreateOnly && !learned.enforcesCreateOnly
  try {
    if (isEmulated && (await headWithoutChecksum(context, key))) return 'exists'
    const { ETag, VersionId } = await send()
    learned.isVersioned ||= VersionId !== undefined
    if (isEmulated && (await isOverwritten(context, key, body, ETag))) return 'exists'
    if (isEmulated && isTemporary && learned.enforcesCreateOnly === undefined) {
      learned.enforcesCreateOnly = await isRepetitionRefused(send)
      // Deleting the object later would uncover its first version. Garage 2.2 ignores the version ID here, and removes
      // the object.
      if (learned.enforcesCreateOnly === false && VersionId) {
        await sendDelete(context, key, VersionId).catch(() => {})
        if (!(await headWithoutChecksum(context, key))) await send()
      }
    }
    return 'created'
  } catch (error) {
    if (ifAbsent && parseS3Error(error).status === 412) return 'exists'
    throw context.toError(error, 'write', key)
  }
}

/**
 * Repeats a successful create-only write, and returns true if the server refuses it. Returns undefined after any other
 * error.
 */
const isRepetitionRefused = (send: () => Promise<unknown>): Promise<boolean | undefined> =>
  send().then(
    () => false,
    (error: unknown) => (parseS3Error(error).status === 412 ? true : undefined),
  )

const sendDelete = ({ client, bucket, fullKey }: S3Context, key: string, VersionId?: string) =>
  client.send(new DeleteObjectCommand({ Bucket: bucket, Key: fullKey(key), VersionId }))

/** Deletes an object with one request. A bucket without versioning has no object lock, and needs no version ID. */
async function deleteUnversioned(
  context: S3Context,
  learned: BucketFacts,
  key: string,
): Promise<'deleted' | 'absent' | 'locked'> {
  try {
    const { DeleteMarker, VersionId } = await sendDelete(context, key)
    if (!DeleteMarker || !VersionId) return 'deleted'
    // Versioning was enabled after the last write, so the request has only hidden the object.
    learned.isVersioned = true
    await sendDelete(context, key, VersionId)
  } catch (error) {
    if (parseS3Error(error).status !== 404) throw context.toError(error, 'delete', key)
  }
  return deleteCurrentVersion(context, key)
}

/** Returns a stream that fails if the body's length differs from the announced Content-Length. */
function enforceContentLength(
  body: Readable,
  announced: number | undefined,
  toError: (error: unknown) => unknown,
): Readable {
  let received = 0
  const checked = new Transform({
    highWaterMark: 1024 * 1024,
    transform(chunk: Buffer, _encoding, done) {
      received += chunk.length
      done(null, chunk)
    },
    flush(done) {
      const isTruncated = announced !== undefined && received !== announced
      done(
        isTruncated
          ? (toError(new Error(`the connection ended after ${received} of ${announced} bytes`)) as Error)
          : null,
      )
    },
  })
  body.once('error', (error) => checked.destroy(toError(error) as Error))
  checked.once('close', () => body.destroy())
  return body.pipe(checked)
}

/**
 * Deletes the current version of an object by its version ID. Without the ID, a versioned bucket would add a delete
 * marker and keep the data.
 */
async function deleteCurrentVersion(context: S3Context, key: string): Promise<'deleted' | 'absent' | 'locked'> {
  const found = await headS3Object(context, key)
  if (!found) return 'absent'
  if (isLocked(found)) return 'locked'
  try {
    // Oldest first, so that an interruption never uncovers an attacker's version.
    const history = found.Metadata?.[RESTORED_FIELD] ? await findHistory(createS3Versions(context), key) : undefined
    for (const { id, isCurrent } of history ? [...history.versions, ...history.markers].reverse() : [])
      if (!isCurrent) await sendDelete(context, key, id)
    await sendDelete(context, key, found.VersionId)
    return 'deleted'
  } catch (error) {
    // A HEAD response omits the lock without `s3:GetObjectRetention`, and versitygw omits a lock that comes from the
    // bucket's default.
    if (/(protected|forbidden) by object lock/i.test(parseS3Error(error).message)) return 'locked'
    const current = await headS3Object(context, key)
    if (current && isLocked(current)) return 'locked'
    throw context.toError(error, 'delete', key)
  }
}

/**
 * Checks whether a concurrent writer has overwritten an object that this process just uploaded. `body` and `etag` are
 * from that upload.
 */
async function isOverwritten(
  context: S3Context,
  key: string,
  body: Buffer,
  etag: string | undefined,
): Promise<boolean> {
  const found = await headWithoutChecksum(context, key)
  if (!found || (etag !== undefined && found.ETag === etag)) return false
  // Proxies can change the form of an ETag, so compare the content to be sure.
  const { Body } = await context.client.send(
    new GetObjectCommand({ Bucket: context.bucket, Key: context.fullKey(key) }),
  )
  return !body.equals((await Body?.transformToByteArray()) ?? Buffer.alloc(0))
}

/**
 * Sends a HEAD request without the checksum header. Some stores reject that header, and a HEAD response has no body to
 * explain the error.
 */
function headWithoutChecksum({ client, bucket, fullKey, toError }: S3Context, key: string) {
  return client.send(new HeadObjectCommand({ Bucket: bucket, Key: fullKey(key) })).catch((error: unknown) => {
    if (parseS3Error(error).status === 404) return undefined
    throw toError(error, 'write', key)
  })
}
