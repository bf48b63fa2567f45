/** Records that a person accepted the shrink of a source. */
import type { Catalog } from '../src/catalog/catalog.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { newestOf } from '../src/core/points.ts'
import type { Hold } from '../src/core/records.ts'
import { acceptShrinkCommand, findShrinkHold, findUnacceptedShrink } from '../src/core/shrink.ts'

/**
 * Accepts the shrink that holds the recovery point `id`. Idempotent for the same `at`.
 *
 * The record is stored with the newest recovery point, which retention keeps until the next manifest repeats the acceptance.
 *
 * @throws NOT_FOUND if no unaccepted shrink holds that recovery point.
 */
export async function acceptShrink(catalog: Catalog, request: Pick<Hold, 'source' | 'id' | 'actor' | 'reason' | 'at'>): Promise<void> {
  const { source, id, at } = request
  const points = await catalog.listPoints(source)
  const shrink = findUnacceptedShrink(points)
  const newest = newestOf(points)
  if (newest && (shrink?.heldId === id || findShrinkHold(points)?.id === id)) {
    await catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...request, id: newest.id, held: false, acceptsShrink: id })
    return
  }
  for (const point of points.filter(({ shrinkAcceptedUpTo, createdAt }) => shrinkAcceptedUpTo === createdAt))
    if ((await catalog.holdsOf(source, point.id)).some((hold) => hold.acceptsShrink === id && hold.at === at)) return
  throw new HoldfastError('NOT_FOUND', `Cannot accept a shrink of ${source}: no unaccepted shrink holds ${id}`, {
    object: id,
    next: shrink ? acceptShrinkCommand(source, shrink) : 'holdfast status',
  })
}
