/** What an engine's points that are of one moment cannot give. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { ReplayStopTarget } from '../driver.ts'

const SELECT_BY_ID_HINT = 'choose the recovery point by its id'

/**
 * Rejects a point-in-time target for a recovery point that has no log to replay.
 *
 * @param what - The kind of backup, for the message, such as `a snapshot`.
 * @throws TARGET_OUT_OF_RANGE if `to` is set and is not `latest`.
 */
export function rejectPointInTimeTarget(
  what: string,
  { source, id }: Manifest,
  to: ReplayStopTarget | undefined,
  next = SELECT_BY_ID_HINT,
): void {
  if (!to || to.latest) return
  throw new HoldfastError('TARGET_OUT_OF_RANGE', `Cannot replay to a point in time: ${what} holds a single moment`, {
    object: `${source}/${id}`,
    next,
  })
}
