/** Decides which recovery point a warm standby should have, and which ones retention keeps for it. */
import { hasCompleteChain } from './points/missing-parents.ts'
import { isAbandonedPoint } from './points/forked-history.ts'
import type { PointSummary, Shrink } from './records/schemas.ts'
import { isFutureDated, newestFirst } from './points/selection-rules.ts'
import { findUnacceptedShrink } from './retention/shrink.ts'
import { describeVerificationFailure, isDamaged } from './points/verification-failures.ts'
import { isRegularBackup } from './points/ids.ts'

/**
 * Returns the backups that a standby applies by itself, newest first. `shrink` holds back all backups since the source
 * shrank.
 */
export function listApplicablePoints(
  points: readonly PointSummary[],
  now: number,
): { points: PointSummary[]; shrink?: Shrink } {
  const shrink = findUnacceptedShrink(points)
  const isApplicable = (point: PointSummary) =>
    // An imported dump has no digests, and a safety backup has data that was replaced on purpose.
    point.kind !== 'imported' &&
    isRegularBackup(point) &&
    !isAbandonedPoint(point) &&
    !isFutureDated(point, now) &&
    describeVerificationFailure(point, points) === undefined &&
    !(shrink && Date.parse(point.createdAt) >= Date.parse(shrink.at))
  return { points: points.filter(isApplicable).sort(newestFirst), shrink }
}

/**
 * Removes the failures that say something only about the stored objects of one repository, and nothing about the data.
 */
const ignoreDamage = (points: readonly PointSummary[]): PointSummary[] =>
  points.map((point) => ({ ...point, missingParent: undefined, ...(isDamaged(point) && { verification: undefined }) }))

/**
 * Returns a test for the recovery points of one listing. It is true if a recovery point counts as failed only because
 * stored objects are missing or corrupt. The objects can belong to a recovery point that it depends on.
 */
export function createDamageTest(points: readonly PointSummary[]): (point: PointSummary) => boolean {
  if (!points.some(isDamaged) && points.every(hasCompleteChain)) return () => false
  const undamaged = ignoreDamage(points)
  return (point) =>
    describeVerificationFailure(point, points) !== undefined &&
    ignoreDamage([point]).every((cleared) => describeVerificationFailure(cleared, undamaged) === undefined)
}

/**
 * Merges the listings of a source's repositories.
 *
 * @param listings - In the order of preference.
 * @returns One item for each ID: the first copy that is not damaged, or the first copy if all are damaged.
 */
export function mergeListings<Point extends PointSummary>(listings: readonly (readonly Point[])[]): Point[] {
  const damaged = new Set(listings.flatMap((points) => points.filter(createDamageTest(points))))
  const byId = Map.groupBy(listings.flat(), ({ id }) => id)
  return Array.from(byId.values(), (copies) => copies.find((copy) => !damaged.has(copy)) ?? (copies[0] as Point))
}

/**
 * Selects the recovery point that a standby should apply, or returns undefined if it should keep `current`.
 *
 * The standby goes back only if `current` is listed and its data must not be used, for example after a failed test
 * restore. It does not go back if the stored objects of `current` are damaged, because it may then be the last good
 * copy. The standby also keeps its state if `current` is missing from the listing, which may be outdated or tampered
 * with.
 */
export function selectStandbyPoint(
  points: readonly PointSummary[],
  current: Pick<PointSummary, 'id' | 'createdAt'> | undefined,
  now: number,
) {
  const [newest] = listApplicablePoints(points, now).points
  if (!newest || !current || newest.id === current.id || newestFirst(newest, current) < 0) return newest

  const isCurrent = ({ id }: PointSummary) => id === current.id
  const isRejected = points.some(isCurrent) && !listApplicablePoints(ignoreDamage(points), now).points.some(isCurrent)
  return isRejected ? newest : undefined
}

/** Limits the backups that are kept for a standby that has stopped working. */
const MAX_WAIT_MS = 86_400_000

/**
 * Returns the recovery point that the standby applied last, because the next difference is computed from it, and the
 * later ones of the last day, one of which it may be loading. `points` must be sorted newest first.
 */
export function listPointsForStandby(points: readonly PointSummary[], now: number): PointSummary[] {
  const [last] = points
    .filter(({ applied }) => applied)
    .sort((a, b) => Date.parse(b.applied?.at ?? '') - Date.parse(a.applied?.at ?? ''))
  const later = last ? points.slice(0, points.indexOf(last)) : points
  return [...(last ? [last] : []), ...later.filter(({ createdAt }) => now - Date.parse(createdAt) < MAX_WAIT_MS)]
}
