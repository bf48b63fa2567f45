/**
 * Keeps the objects that a new recovery point shares with earlier ones under object lock for as long as the new
 * recovery point.
 */
import { HoldfastError } from '../../core/errors.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { ObjectLock, Store } from '../stores/store.ts'
import { listOwnerIds, manifestKey, rotationsPrefix, listOwnObjects } from './layout.ts'

const DAY_MS = 86_400_000
/**
 * Covers the time until the new manifest is written, and the difference between the clocks of the worker and the store.
 */
const MARGIN_MS = 3_600_000

const LOCK_PERMISSIONS_HINT =
  'Allow s3:GetBucketObjectLockConfiguration, s3:GetObjectRetention and s3:PutObjectRetention'

/** A call of `extendLocks` covers the objects that are written within this time. */
export const LOCK_EXTENSION_VALID_MS = MARGIN_MS / 2

/** Objects of published recovery points of one source. */
interface SharedObjects {
  source: string
  keys: readonly string[]
}

/**
 * Extends the locks of shared objects beyond the lock that the bucket applies to an object written now. Includes the
 * manifests and key rotation records of the recovery points that store them. Idempotent, and never shortens a lock.
 * Makes one request to a bucket without a default retention.
 *
 * @returns The reason and advice if the store refuses. Some locks may have been extended then.
 * @throws A retryable store error.
 */
export async function extendLocks(store: Store, { source, keys }: SharedObjects): Promise<string | undefined> {
  const { locks } = store
  if (!locks || keys[0] === undefined) return undefined
  let isLocked = false
  try {
    const retention = await locks.getDefault()
    if (!retention) return undefined
    isLocked = true
    // Rounding up to midnight saves the other backups of the same day from extending the locks again.
    const until = new Date((Math.ceil((Date.now() + MARGIN_MS) / DAY_MS) + retention.days) * DAY_MS)
    const owners = listOwnerIds(keys)
    const rotations = await mapConcurrently(owners, (id) => listOwnObjects(store, rotationsPrefix(source, id)))
    const records = [...owners.map((id) => manifestKey(source, id)), ...rotations.flat().map(({ key }) => key)]
    await mapConcurrently([...records, ...keys], async (key) => {
      const { lock } = (await store.head(key)) ?? {}
      if (!lock || lock.until < until)
        await locks.set(key, { until, mode: isActive(lock) ? lock.mode : retention.mode })
    })
    return undefined
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.retryable) throw error
    const advice = store.capabilities.canExtendLocks
      ? LOCK_PERMISSIONS_HINT
      : 'Take only full backups in this repository'
    isLocked ||= error.details?.['isLocked'] === true
    // Many stores and policies without object lock also refuse the request for its configuration.
    return isLocked || isActive((await store.head(keys[0]))?.lock) ? `${error.message}. ${advice}` : undefined
  }
}

const isActive = (lock?: ObjectLock): lock is ObjectLock => lock !== undefined && lock.until > new Date()

/** Describes a refusal of `extendLocks` for a recovery point that is published nevertheless. */
export const describeShortLock = (id: string, refusal: string): string =>
  `the object lock of the base of ${id} ends too early: ${refusal}`
