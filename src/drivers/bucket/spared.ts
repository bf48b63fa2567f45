import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext, DriverRestoreOptions } from '../driver.ts'
import { type BucketAccess, withBucket } from './client.ts'
import { resolveDestination } from './into.ts'
import { listObjects } from './listing.ts'
import { createRestoreFilter } from './selection.ts'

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
  new HoldfastError('INPUT_INVALID', why, {
    object,
    next: `restore into another bucket, or into an empty prefix: --mode empty --into ${sourceBucket}/restored/`,
  })
