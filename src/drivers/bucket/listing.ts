/** Lists the objects and object versions of a bucket in key order, with workarounds for SeaweedFS. */
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../driver.ts'
import type { Bucket } from './client.ts'
import { compareKeys } from './entries.ts'
import { type Listed, pagesOf } from './pages.ts'
import { byFolder } from './seaweedfs.ts'

export { keyOf, type Listed, plainTag } from './pages.ts'

/** Selects the keys that start with `below + prefix`. Listings return them without `below`. */
export interface Place {
  below?: string
  prefix: string
}

/** Yields the current objects in key order. Keys whose current version is a delete marker are not included. */
export async function* list(bucket: Bucket, { below = '', prefix }: Place, context: DriverContext): AsyncGenerator<Listed> {
  let before: string | undefined
  let parts = 0
  for await (const page of pagesIn(bucket, below + prefix, context)) {
    for (const { key, ...facts } of page) {
      requireOrder(bucket, before, key)
      before = key
      parts += 1
      yield { ...facts, key: key.slice(below.length) }
    }
    context.onProgress({ phase: 'list', parts })
  }
}

/** Switches to the SeaweedFS workaround if the first response identifies the store as SeaweedFS. */
async function* pagesIn(bucket: Bucket, prefix: string, context: DriverContext): AsyncGenerator<Listed[]> {
  for await (const page of pagesOf(bucket, { prefix }, context)) {
    if (/seaweedfs/i.test(bucket.server)) return yield* byFolder(bucket, prefix, context, page)
    yield page.objects
  }
}

/**
 * Throws SOURCE_UNFIT if keys are not in byte order. Every comparison of a listing with an index relies on this order, and would treat a
 * misplaced key as deleted.
 */
export function requireOrder(bucket: Bucket, before: string | undefined, key: string): void {
  if (before === undefined || compareKeys(before, key) < 0) return
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot back up ${bucket.title}: it does not list its keys in byte order (${JSON.stringify(key)} comes after ${JSON.stringify(before)})`,
    {
      object: key,
      next: 'use a general purpose bucket, not a directory bucket; if it is SeaweedFS behind a proxy, let its header Server pass',
    },
  )
}
