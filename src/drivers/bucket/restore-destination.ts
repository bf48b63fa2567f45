/**
 * Resolves and validates the destination of a restore into a bucket: the source bucket or another one in the same
 * store, with an optional prefix.
 */
import { GetBucketAclCommand } from '@aws-sdk/client-s3'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { LiveTarget } from '../../driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { type BucketClient, type BucketJob, type BucketLocation, withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { listDestination } from './listing.ts'
import type { BucketRestoreJob } from './object-index.ts'
import { createRestoreFilter } from './selection.ts'
import { selectsParts } from '../../driver-kit/requested-paths.ts'

interface BucketDestination extends Required<BucketLocation> {
  mode: NonNullable<DriverRestoreOptions['mode']>
}

/**
 * Resolves the destination and the mode of a bucket restore. The option `into` has the form `bucket` or
 * `bucket/prefix/`.
 */
export function resolveDestination(
  config: BucketSourceConfig,
  { into, mode, ...options }: DriverRestoreOptions,
): BucketDestination {
  // A partial restore keeps the other objects, and a full restore deletes them.
  if (into === undefined) return { config, keyPrefix: '', mode: mode ?? (selectsParts(options) ? 'upsert' : 'replace') }
  const [bucket = '', ...rest] = into.split('/')
  if (bucket.length < 3)
    throw errors.inputInvalid(`Cannot restore into ${JSON.stringify(into)}: it is not the name of a bucket`, {
      object: 'into',
      next: `give a bucket, or a bucket and a prefix: ${config.bucket}/restored/`,
    })
  // Another destination must be empty by default, because the safety backup does not cover it.
  return { config: { ...config, bucket }, keyPrefix: rest.join('/'), mode: mode ?? 'empty' }
}

/**
 * Returns the bucket fingerprint (host, name, prefix and owner) that the operator must confirm before a restore. The
 * fingerprint describes the bucket to overwrite. Mode `empty` overwrites nothing, and uses the fingerprint of the
 * source bucket.
 */
export function identifyDestination(job: BucketJob, options: DriverRestoreOptions): Promise<LiveTarget> {
  const destination = resolveDestination(job.config, options)
  return withBucket(
    job,
    destination.mode === 'empty' ? job : destination,
    async ({ name, config, keyPrefix, send }) => {
      const { Owner } = await send('read the owner of', name, new GetBucketAclCommand({ Bucket: name })).catch(
        (error: unknown) => {
          // The backups of a deleted bucket can still be restored to another bucket.
          if (hasErrorCode(error, 'NOT_FOUND')) return { Owner: { ID: 'absent' } }
          throw error
        },
      )
      const host = config.endpoint ? new URL(config.endpoint).host : config.region
      return {
        fingerprint: `s3://${host}/${name}/${keyPrefix}${config.prefix}#${Owner?.ID ?? 'unknown'}`,
        name: `the live bucket ${name}${keyPrefix && ` below ${keyPrefix}`}`,
        condition: 'this is the bucket to replace',
      }
    },
  )
}

/** The maximum length of an object key in S3. */
const MAX_KEY_BYTES = 1024

export function requireValidKeyLength({ keyPrefix }: BucketDestination, key: string): void {
  if (Buffer.byteLength(keyPrefix + key) <= MAX_KEY_BYTES) return
  throw errors.inputInvalid(
    `Cannot restore ${JSON.stringify(key)} below ${JSON.stringify(keyPrefix)}: its key would be longer than ${MAX_KEY_BYTES} bytes`,
    { object: key, next: 'choose a shorter prefix with --into, or another bucket' },
  )
}

/** Matches the keys of a Holdfast repository, under any prefix. */
const REPOSITORY_KEY = /(^|\/)holdfast\/v1\//

/**
 * Checks that the destination bucket is safe to restore into. Do not call this on a retry: the objects restored so far
 * would fail the check.
 *
 * @throws SOURCE_UNFIT if the mode is `empty` and the destination already has objects in the key range to restore.
 * @throws INPUT_INVALID if the restore would overwrite backups: `into` names a Holdfast repository or the source's
 *   `copyTo` bucket.
 */
export async function checkDestination(job: BucketRestoreJob): Promise<void> {
  const { config, options } = job
  const { copyTo, endpoint } = config
  const destination = resolveDestination(config, options)
  const mustBeEmpty = destination.mode === 'empty'
  if (!mustBeEmpty && options.into === undefined) return
  const next = `restore into another bucket, or into an empty prefix: --mode empty --into ${config.bucket}/restored/`
  if (!mustBeEmpty && copyTo?.bucket === destination.config.bucket && (copyTo.endpoint ?? endpoint) === endpoint)
    throw errors.inputInvalid(
      `Cannot restore into ${copyTo.bucket}: it is the copyTo bucket that holds the backups of ${job.source}`,
      {
        object: copyTo.bucket,
        next,
      },
    )
  // A bucket that is not the source's own is refused even if the restore would spare its repository.
  const isSelected = createRestoreFilter(
    options.into === undefined ? job : { ...job, ownStorage: undefined },
    destination,
  )
  await withBucket(job, destination, async (bucket) => {
    for await (const { key } of listDestination(bucket)) {
      if (!isSelected(key)) continue
      if (mustBeEmpty) throw notEmptyError(bucket, key)
      const object = bucket.keyPrefix + key
      if (!REPOSITORY_KEY.test(object)) continue
      const message = `Cannot restore into ${bucket.title}: it is a Holdfast repository, and contains ${JSON.stringify(object)}`
      throw errors.inputInvalid(message, { object, next })
    }
  })
}

export const notEmptyError = ({ title, keyPrefix }: BucketClient, key: string) =>
  errors.sourceUnfit(`Cannot restore into ${title}: it is not empty, and contains ${JSON.stringify(keyPrefix + key)}`, {
    object: keyPrefix + key,
    next: 'add --mode upsert or --mode replace, or choose another destination with --into',
  })
