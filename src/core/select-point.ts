/** Selects the default recovery point for a restore or an incremental backup, and decides which verification failures still count. */
import { type PointSummary, VERIFICATION_DEPTHS, type VerificationDepth } from './records.ts'

/** Comparator that sorts recovery points from newest to oldest. For equal times, the greater ID comes first. */
export function newestFirst(a: Pick<PointSummary, 'createdAt' | 'id'>, b: Pick<PointSummary, 'createdAt' | 'id'>): number {
  return Date.parse(b.createdAt) - Date.parse(a.createdAt) || (a.id < b.id ? 1 : -1)
}

/** The tolerated difference between the clocks of two machines. A timestamp further in the future counts as wrong. */
const CLOCK_TOLERANCE_MS = 3_600_000

/**
 * Returns true if the recovery point is dated more than an hour after `now` (epoch milliseconds). Such a date comes from a wrong clock, so
 * the real age is unknown.
 */
export const isFutureDated = ({ createdAt }: Pick<PointSummary, 'createdAt'>, now: number): boolean =>
  Date.parse(createdAt) > now + CLOCK_TOLERANCE_MS

/**
 * Returns the newest recovery point. Skips the safety backups taken before restores unless no other recovery point exists, because they
 * contain data that was deliberately replaced.
 */
export function findNewestPoint(points: readonly PointSummary[]): PointSummary | undefined {
  const sorted = [...points].sort(newestFirst)
  return sorted.find(({ kind }) => kind !== 'pre_restore') ?? sorted[0]
}

/** A selected recovery point. */
export interface PointSelection {
  id: string
  /** Warnings for the operator who restores this recovery point. */
  warnings: string[]
}

/**
 * Selects the default recovery point for a restore: the newest that has not failed verification, or the newest if all have failed. The
 * warnings name the skipped recovery points. Recovery points dated after `now` (epoch milliseconds) rank last, because their real age is
 * unknown.
 */
export function selectDefaultPoint(points: readonly PointSummary[], now = Number.POSITIVE_INFINITY): PointSelection | undefined {
  const regular = points.filter(({ kind }) => kind !== 'pre_restore')
  const isFuture = (point: PointSummary) => isFutureDated(point, now)
  const sorted = (regular.length > 0 ? regular : points).toSorted((a, b) => Number(isFuture(a)) - Number(isFuture(b)) || newestFirst(a, b))
  const at = sorted.findIndex((point) => describeVerificationFailure(point, points) === undefined)
  const chosen = sorted[Math.max(at, 0)]
  if (!chosen) return undefined
  const skipped = sorted
    .slice(0, Math.max(at, 0))
    .map((point) => `${point.id} ${isFuture(chosen) ? '' : 'is newer, but '}was not used: ${describeVerificationFailure(point, points)}`)
  const future = sorted.find(isFuture)
  const wrongClock = future ? [`${future.id} is dated in the future. Check this machine's clock, and name a recovery point to be sure`] : []
  return { id: chosen.id, warnings: [...wrongClock, ...skipped, ...listPointWarnings(chosen, points)] }
}

/** Returns warnings about restoring a recovery point that failed verification, or that is the safety backup of an earlier restore. */
export function listPointWarnings(point: PointSummary, points: readonly PointSummary[]): string[] {
  const failure = describeVerificationFailure(point, points)
  return [
    ...(failure === undefined ? [] : [`${point.id}: ${failure}`]),
    ...(point.kind === 'pre_restore' ? [`${point.id} is the safety backup of a restore`] : []),
  ]
}

/**
 * Returns a message if the recovery point failed verification, or if it is unverified and a dependency failed. Otherwise returns undefined.
 */
export function describeVerificationFailure(
  { verification, verified, parents }: PointSummary,
  points: readonly PointSummary[],
): string | undefined {
  if (verification?.ok === false) return `its verification (${verification.depth}) FAILED`
  if (verified) return undefined
  const failed = findFailed(parents, points)
  return failed && `it needs ${failed.id}, whose verification FAILED`
}

/**
 * Returns the first recovery point that failed verification among `ids` and their dependencies. Visits each recovery point once, because an
 * incremental backup may list all its predecessors, which makes the number of paths exponential.
 */
function findFailed(ids: readonly string[], points: readonly PointSummary[]): PointSummary | undefined {
  if (ids.length === 0 || !points.some(({ verification }) => verification?.ok === false)) return undefined
  const byId = new Map(points.map((point) => [point.id, point]))
  const needed = new Set(ids)
  for (const id of needed) {
    const point = byId.get(id)
    if (point?.verification?.ok === false) return point
    if (point && !point.verified) for (const parent of point.parents) needed.add(parent)
  }
  return undefined
}

/** Returns the newest recovery point as the base for an incremental backup. Returns undefined if that recovery point may be damaged. */
export function selectIncrementalBase(points: readonly PointSummary[]): PointSummary | undefined {
  return unlessSuspect(points.toSorted(newestFirst)[0], points)
}

/**
 * Returns the recovery point whose stored objects a new dump may reuse: the newest recovery point without dependencies. Returns undefined
 * if that recovery point may be damaged. Always reusing the previous dump would form a chain of dependencies that retention could never
 * prune.
 */
export function selectDumpBase(points: readonly PointSummary[]): PointSummary | undefined {
  const standalone = points.filter(({ kind, parents }) => kind !== 'pre_restore' && parents.length === 0)
  return unlessSuspect(standalone.sort(newestFirst)[0], points)
}

/**
 * Returns the base recovery point unless it may be damaged. The base is suspect if any recovery point since its oldest dependency failed
 * verification, because a shared object may be the cause.
 */
function unlessSuspect(base: PointSummary | undefined, points: readonly PointSummary[]): PointSummary | undefined {
  const owners = points.filter(({ id }) => id === base?.id || base?.parents.includes(id))
  const since = Math.min(...owners.map(({ createdAt }) => Date.parse(createdAt)))
  return points.some(({ verification, createdAt }) => verification?.ok === false && Date.parse(createdAt) >= since) ? undefined : base
}

/** The depth, time and result of one verification. */
export type VerificationOutcome = NonNullable<PointSummary['verification']>

/** Returns the rank of a verification's depth, from 0 for `list` to 3 for `full`. */
export function getDepthRank({ depth }: { depth: VerificationDepth }): number {
  return VERIFICATION_DEPTHS.indexOf(depth)
}

/** Returns true if the verification `later` clears an earlier failure: it passed afterwards, at the same or a greater depth. */
export function clearsFailure(later: VerificationOutcome, failure: VerificationOutcome): boolean {
  return later.ok && getDepthRank(later) >= getDepthRank(failure) && Date.parse(later.at) > Date.parse(failure.at)
}

/**
 * Returns the recovery points of one source whose verification failure still counts. A failure is cleared when any recovery point of the
 * source later passes at the same or a greater depth. Until then, the source is unhealthy.
 */
export function findUnclearedFailures(points: readonly PointSummary[]): PointSummary[] {
  const verifications = points.flatMap(({ verification }) => verification ?? [])
  return points.filter(
    ({ verification }) => verification && !verification.ok && !verifications.some((later) => clearsFailure(later, verification)),
  )
}
