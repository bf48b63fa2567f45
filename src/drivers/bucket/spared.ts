import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext, RestoreChoice } from '../driver.ts'
import { type Origin, withBucket } from './client.ts'
import { destinationOf } from './into.ts'
import { list } from './listing.ts'
import { takesOf } from './selection.ts'

/** Matches the keys of a Holdfast repository, under any prefix. */
const OF_POINTS = /(^|\/)holdfast\/v1\//

/**
 * Throws INPUT_INVALID if `into` is a Holdfast repository or the source's `copyTo` bucket. A confirmation cannot override this. Mode
 * `empty` is exempt, because it replaces nothing.
 */
export async function requireNoPoints(origin: Origin, choice: RestoreChoice, context: DriverContext): Promise<void> {
  const { origin: there, below, mode } = destinationOf(origin, choice)
  if (choice.into === undefined || mode === 'empty') return
  const { bucket: name, endpoint, copyTo } = origin.config
  if (copyTo && copyTo.bucket === there.config.bucket && (copyTo.endpoint ?? endpoint) === endpoint)
    throw spared(
      copyTo.bucket,
      `Cannot restore into ${copyTo.bucket}: recovery points of ${origin.wiring.source} have their data there (copyTo)`,
      name,
    )
  const takes = takesOf(origin.config, choice.parts)
  await withBucket(there, async (bucket) => {
    for await (const { key } of list(bucket, { below, prefix: there.config.prefix }, context))
      if (takes(key) && OF_POINTS.test(below + key))
        throw spared(
          below + key,
          `Cannot restore into ${bucket.title}: it is a repository of Holdfast, with ${JSON.stringify(below + key)}`,
          name,
        )
  })
}

const spared = (object: string, why: string, own: string) =>
  new HoldfastError('INPUT_INVALID', why, {
    object,
    next: `restore into another bucket, or into an empty prefix: --mode empty --into ${own}/restored/`,
  })
