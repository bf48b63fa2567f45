/**
 * Resolves and validates the destination of a restore into a bucket: the source bucket or another one in the same store, with an optional
 * prefix.
 */
import { errors } from '../../core/errors.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type BucketAccess, withBucket } from './client.ts'
import type { ObjectIndexEntry } from './object-index.ts'
import { listObjects } from './listing.ts'
import { createRestoreFilter } from './selection.ts'

export interface BucketDestination {
  origin: BucketAccess
  /** Prefix that is added to every key. */
  below: string
  mode: NonNullable<DriverRestoreOptions['mode']>
}

/** The S3 limit. */
const MAX_KEY_BYTES = 1024

/** Parses `into` as `bucket` or `bucket/prefix/`, and applies the default mode. Bucket names cannot contain a slash. */
export function resolveDestination(origin: BucketAccess, { into, mode, parts }: DriverRestoreOptions): BucketDestination {
  // A partial restore keeps the other objects, and a full restore deletes them. Another destination must be empty by default, because the
  // safety backup does not cover it.
  const defaultMode = into !== undefined ? 'empty' : parts ? 'upsert' : 'replace'
  const [name = '', ...rest] = (into ?? origin.config.bucket).split('/')
  if (name.length < 3)
    throw errors.inputInvalid(`Cannot restore into ${JSON.stringify(into)}: it is not the name of a bucket`, {
      object: 'into',
      next: `give a bucket, or a bucket and a prefix: ${origin.config.bucket}/restored/`,
    })
  return {
    origin: { ...origin, config: { ...origin.config, bucket: name } },
    below: rest.join('/'),
    mode: mode ?? defaultMode,
  }
}

/**
 * Returns the location whose fingerprint the operator must confirm. This is the destination, except in mode `empty`, which replaces nothing
 * and uses the source bucket.
 */
export function getConfirmationTarget(origin: BucketAccess, choice: DriverRestoreOptions): Pick<BucketDestination, 'origin' | 'below'> {
  const { origin: destination, below, mode } = resolveDestination(origin, choice)
  return choice.into === undefined || mode === 'empty' ? { origin, below: '' } : { origin: destination, below }
}

export function requireValidKeyLength({ below }: BucketDestination, { key }: Pick<ObjectIndexEntry, 'key'>): void {
  if (Buffer.byteLength(below) + Buffer.byteLength(key) <= MAX_KEY_BYTES) return
  throw errors.inputInvalid(
    `Cannot restore ${JSON.stringify(key)} below ${JSON.stringify(below)}: its key would be longer than ${MAX_KEY_BYTES} bytes`,
    { object: key, next: 'choose a shorter prefix with --into, or another bucket' },
  )
}

/** Matches the keys of a Holdfast repository, under any prefix. */
const REPOSITORY_KEY = /(^|\/)holdfast\/v1\//

/**
 * Throws INPUT_INVALID if `into` is a Holdfast repository or the source's `copyTo` bucket. A confirmation cannot override this. Mode
 * `empty` is exempt, because it replaces nothing.
 */
export async function requireUnprotectedDestination(
  origin: BucketAccess,
  choice: DriverRestoreOptions,
  context: DriverContext,
): Promise<void> {
  const { origin: destination, below, mode } = resolveDestination(origin, choice)
  if (choice.into === undefined || mode === 'empty') return
  const { bucket: name, endpoint, copyTo } = origin.config
  if (copyTo && copyTo.bucket === destination.config.bucket && (copyTo.endpoint ?? endpoint) === endpoint)
    throw protectedBucketError(
      copyTo.bucket,
      `Cannot restore into ${copyTo.bucket}: recovery points of ${origin.wiring.source} have their data there (copyTo)`,
      name,
    )
  const takes = createRestoreFilter(origin.config, choice.parts)
  await withBucket(destination, async (bucket) => {
    for await (const { key } of listObjects(bucket, { below, prefix: destination.config.prefix }, context))
      if (takes(key) && REPOSITORY_KEY.test(below + key))
        throw protectedBucketError(
          below + key,
          `Cannot restore into ${bucket.title}: it is a repository of Holdfast, with ${JSON.stringify(below + key)}`,
          name,
        )
  })
}

const protectedBucketError = (object: string, why: string, sourceBucket: string) =>
  errors.inputInvalid(why, {
    object,
    next: `restore into another bucket, or into an empty prefix: --mode empty --into ${sourceBucket}/restored/`,
  })
