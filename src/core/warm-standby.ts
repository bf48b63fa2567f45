/** Decides which recovery point a warm standby should have, and which ones retention keeps for it. */
import { isAbandonedPoint } from './forked-history.ts'
import type { PointSummary, Shrink } from './records.ts'
import { isFutureDated, newestFirst } from './select-point.ts'
import { findUnacceptedShrink } from './shrink.ts'
import { describeVerificationFailure } from './verification-failures.ts'

/** Returns the backups that a standby applies by itself, newest first. `shrink` holds back all backups since the source shrank. */
export function listApplicablePoints(points: readonly PointSummary[], now: number): { points: PointSummary[]; shrink?: Shrink } {
  const shrink = findUnacceptedShrink(points)
  const isApplicable = (point: PointSummary) =>
    // An imported dump has no digests, and a safety backup has data that was replaced on purpose.
    !['imported', 'pre_restore'].includes(point.kind) &&
    !isAbandonedPoint(point) &&
    !isFutureDated(point, now) &&
    describeVerificationFailure(point, points) === undefined &&
    !(shrink && Date.parse(point.createdAt) >= Date.parse(shrink.at))
  return { points: points.filter(isApplicable).sort(newestFirst), shrink }
}

/**
 * Selects the recovery point that a standby should apply, or returns undefined if it should keep `current`. It goes back only if `current`
 * is listed and must not be used, for example after a failed verification. A listing without `current` may be outdated or tampered with.
 */
export function selectStandbyPoint(
  points: readonly PointSummary[],
  current: Pick<PointSummary, 'id' | 'createdAt'> | undefined,
  now: number,
) {
  const [newest] = listApplicablePoints(points, now).points
  if (!newest || !current || points.some(({ id }) => id === current.id)) return newest
  return newestFirst(newest, current) < 0 ? newest : undefined
}

/** Limits the backups that are kept for a standby that has stopped working. */
const MAX_WAIT_MS = 86_400_000

/**
 * Returns the recovery point that the standby applied last, because the next difference is computed from it, and the later ones of the
 * last day, one of which it may be loading. `points` must be sorted newest first.
 */
export function listPointsForStandby(points: readonly PointSummary[], now: number): PointSummary[] {
  const [last] = points.filter(({ applied }) => applied).sort((a, b) => Date.parse(b.applied?.at ?? '') - Date.parse(a.applied?.at ?? ''))
  const later = last ? points.slice(0, points.indexOf(last)) : points
  return [...(last ? [last] : []), ...later.filter(({ createdAt }) => now - Date.parse(createdAt) < MAX_WAIT_MS)]
}
