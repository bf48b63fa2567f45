import type { RestoreDiff, PointReadContext, DriverRestoreOptions } from '../driver.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { type BucketClient, isMissingBucket, type BucketAccess, withBucket } from './client.ts'
import { parseIndex, type BucketObjectInfo } from './entries.ts'
import { readIndex } from './indexed.ts'
import { resolveDestination } from './into.ts'
import { type ListedBucketObject, listObjects } from './listing.ts'
import { createRequestedKeys, recordedSelection, createKeyFilter } from './selection.ts'
import { mergeJoin } from './side-by-side.ts'

const MAX_LISTED_CHANGES = 20

/** Reports what a restore would change, by comparing the index with the current listing. Does not read any object. */
export async function diffBucket(
  origin: BucketAccess,
  manifest: Manifest,
  choice: DriverRestoreOptions,
  { context, source }: PointReadContext,
): Promise<RestoreDiff> {
  const { config } = origin
  const { mode } = resolveDestination(origin, choice)
  // Matches are tracked separately, because a requested key must exist in the recovery point. A match in the live bucket does not count.
  const [selected, ofPoint, ofBucket] = [createKeyFilter(config), createRequestedKeys(choice.parts), createRequestedKeys(choice.parts)]
  const recorded = recordedSelection(manifest)
  const target = `the live bucket ${config.bucket} (only keys, sizes and ETags were compared, not metadata and tags)`
  const difference: RestoreDiff = { target, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
  return withBucket(origin, async (bucket) => {
    const index = parseIndex<BucketObjectInfo>(await readIndex({ manifest, source, context }))
    const rows = mergeJoin({ entry: index, listed: listLiveObjects(bucket, config.prefix, context) })
    for await (const { key, entry, listed } of rows) {
      if (!selected(key) || !recorded(key) || !(entry ? ofPoint : ofBucket).takes(key)) continue
      const { change, why } = classifyChange(entry, listed)
      if (change === 'removed' && mode !== 'replace') continue
      difference[change] += 1
      if (change !== 'same' && difference.changes.length < MAX_LISTED_CHANGES)
        difference.changes.push({ change, name: formatKey(key), ...(why !== undefined && { why }) })
    }
    ofPoint.requireAll()
    return difference
  })
}

/**
 * Lists the live bucket. A missing bucket is reported as SOURCE_UNFIT, because NOT_FOUND would suggest that the recovery point is missing
 * and cause a fallback to another repository.
 */
async function* listLiveObjects(
  bucket: BucketClient,
  prefix: string,
  context: PointReadContext['context'],
): AsyncGenerator<ListedBucketObject> {
  try {
    yield* listObjects(bucket, { prefix }, context)
  } catch (error) {
    if (!(error instanceof HoldfastError) || !isMissingBucket(error)) throw error
    throw new HoldfastError('SOURCE_UNFIT', error.message, { object: error.object, cause: error, next: error.next })
  }
}

type ObjectChange = { change: 'added' | 'changed' | 'removed' | 'same'; why?: string }

function classifyChange(entry: BucketObjectInfo | undefined, listed: ListedBucketObject | undefined): ObjectChange {
  if (!entry) return { change: 'removed' }
  if (!listed) return { change: 'added' }
  if (entry.size !== listed.size) return { change: 'changed', why: `${listed.size} bytes instead of ${entry.size}` }
  return entry.etag === listed.etag ? { change: 'same' } : { change: 'changed', why: 'another ETag' }
}

/** Quotes a key that contains control characters, which a terminal would interpret. */
const formatKey = (key: string): string => (/\p{Cc}/u.test(key) ? JSON.stringify(key) : key)
