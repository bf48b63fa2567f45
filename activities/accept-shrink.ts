/** Records that a person accepted the shrink of a source. */
import type { Catalog } from '../src/catalog/catalog.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { isFutureDated, findNewestPoint } from '../src/core/points.ts'
import type { Hold } from '../src/core/records.ts'
import { acceptShrinkCommand, describeShrink, findSecondShrink, findShrinkHold, findUnacceptedShrink } from '../src/core/shrink.ts'

/**
 * Accepts the shrink (a sudden drop in the size of a source) that put the recovery point `id` on hold. Idempotent for the same `at`.
 *
 * The record is stored with the newest recovery point, which retention keeps until the next manifest repeats the acceptance.
 *
 * @param threshold - The source's `shrinkThreshold` as a fraction, or undefined if it is off.
 * @throws NOT_FOUND if no unaccepted shrink holds that recovery point.
 * @throws CONFIRM_MISMATCH if the source has shrunk again, and `id` is not the recovery point before that second loss.
 */
export async function acceptShrink(
  catalog: Catalog,
  request: Pick<Hold, 'source' | 'id' | 'actor' | 'reason' | 'at'>,
  threshold: number | undefined,
): Promise<void> {
  const { source, id, at } = request
  const all = await catalog.listPoints(source)
  // An acceptance that is dated in the future would cover every loss until then.
  const points = all.filter((point) => !isFutureDated(point, Date.parse(at)))
  const shrink = findUnacceptedShrink(all)
  const newest = findNewestPoint(points)
  const second = threshold === undefined ? undefined : findSecondShrink(points, threshold)
  if (newest && [shrink?.heldId, findShrinkHold(all)?.id, second?.heldId].includes(id)) {
    if (second && second.heldId !== id)
      throw new HoldfastError(
        'CONFIRM_MISMATCH',
        `Cannot accept the shrink of ${source}: there was a second loss. ${describeShrink(second)}`,
        {
          object: id,
          next: `if it was an accident: holdfast restore ${source} ${second.heldId}. To accept both: ${acceptShrinkCommand(source, second)}`,
        },
      )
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
