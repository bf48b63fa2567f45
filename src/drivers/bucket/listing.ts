/** Lists the objects and object versions of a bucket in key order, with workarounds for SeaweedFS. */
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../driver.ts'
import type { BucketClient } from './client.ts'
import { compareKeys } from './entries.ts'
import { type ListedBucketObject, listPages } from './pages.ts'
import { listSeaweedFs } from './seaweedfs.ts'

export { decodeKey, type ListedBucketObject, unquoteEtag } from './pages.ts'

/** Selects the keys that start with `below + prefix`. Listings return them without `below`. */
export interface KeyRange {
  below?: string
  prefix: string
}

/** Yields the current objects in key order. Keys whose current version is a delete marker are not included. */
export async function* listObjects(
  bucket: BucketClient,
  { below = '', prefix }: KeyRange,
  context: DriverContext,
): AsyncGenerator<ListedBucketObject> {
  let previousKey: string | undefined
  let parts = 0
  for await (const page of listSortedPages(bucket, below + prefix, context)) {
    for (const { key, ...facts } of page) {
      requireKeyOrder(bucket, previousKey, key)
      previousKey = key
      parts += 1
      yield { ...facts, key: key.slice(below.length) }
    }
    context.onProgress({ phase: 'list', parts })
  }
}

/** Switches to the SeaweedFS workaround if the first response identifies the store as SeaweedFS. */
async function* listSortedPages(bucket: BucketClient, prefix: string, context: DriverContext): AsyncGenerator<ListedBucketObject[]> {
  for await (const page of listPages(bucket, { prefix }, context)) {
    if (/seaweedfs/i.test(bucket.server)) return yield* listSeaweedFs(bucket, prefix, context, page)
    yield page.objects
  }
}

/**
 * Throws SOURCE_UNFIT if keys are not in byte order. Every comparison of a listing with an index relies on this order, and would treat a
 * misplaced key as deleted.
 */
export function requireKeyOrder(bucket: BucketClient, previousKey: string | undefined, key: string): void {
  if (previousKey === undefined || compareKeys(previousKey, key) < 0) return
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot back up ${bucket.title}: it does not list its keys in byte order (${JSON.stringify(key)} comes after ${JSON.stringify(previousKey)})`,
    {
      object: key,
      next: 'use a general purpose bucket, not a directory bucket; if it is SeaweedFS behind a proxy, let its header Server pass',
    },
  )
}
