/** Selects the default recovery point for a restore or an incremental backup, and decides which verification failures still count. */
import { type PointSummary, VERIFICATION_DEPTHS, type VerificationDepth } from './records.ts'

/** Comparator that sorts recovery points from newest to oldest. For equal times, the greater ID comes first. */
export function newestFirst(a: Pick<PointSummary, 'createdAt' | 'id'>, b: Pick<PointSummary, 'createdAt' | 'id'>): number {
  return Date.parse(b.createdAt) - Date.parse(a.createdAt) || (a.id < b.id ? 1 : -1)
}

/** Clocks of different machines may differ by this much before a time counts as wrong. */
const CLOCK_TOLERANCE_MS = 3_600_000

/**
 * True if the recovery point is dated more than an hour after `now` (epoch milliseconds). A clock was wrong, so its real age is unknown.
 */
export const isFutureDated = ({ createdAt }: Pick<PointSummary, 'createdAt'>, now: number): boolean =>
  Date.parse(createdAt) > now + CLOCK_TOLERANCE_MS

/**
 * Returns the newest recovery point. A safety backup is returned only if there is no other, because it contains the state that a restore
 * replaced.
 */
export function findNewestPoint(points: readonly PointSummary[]): PointSummary | undefined {
  const sorted = [...points].sort(newestFirst)
  return sorted.find(({ kind }) => kind !== 'pre_restore') ?? sorted[0]
}

/** A selected recovery point. */
export interface PointSelection {
  id: string
  /** Warnings for the operator who restores it. */
  warnings: string[]
}

/**
 * Selects the newest recovery point without a failed verification, or the newest if all failed. The warnings name the newer
 * ones that were skipped. Recovery points dated after `now` (epoch milliseconds) rank last, because their real age is unknown.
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

/** Returns the warnings for restoring a recovery point: a failed verification, or that it is a safety backup. */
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
 * Searches these recovery points and their dependencies. Each is visited once, because an incremental backup may list all its predecessors,
 * which makes the number of paths exponential.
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

/** Returns the base for an incremental backup: the newest recovery point, or undefined if it may be damaged. */
export function selectIncrementalBase(points: readonly PointSummary[]): PointSummary | undefined {
  return unlessSuspect(points.toSorted(newestFirst)[0], points)
}

/**
 * Returns the recovery point that a dump may share objects with: the newest without dependencies, or undefined if it may be damaged.
 * If each dump shared objects with its predecessor, they would form a chain, and retention could never prune any of them.
 */
export function selectDumpBase(points: readonly PointSummary[]): PointSummary | undefined {
  const standalone = points.filter(({ kind, parents }) => kind !== 'pre_restore' && parents.length === 0)
  return unlessSuspect(standalone.sort(newestFirst)[0], points)
}

/** Rejects the base if any recovery point since its oldest dependency failed verification, because a shared object may be the cause. */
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

/** True if `later` passed strictly after the failure, at the same or a greater depth. A shallower verification cannot clear a failure. */
export function clearsFailure(later: VerificationOutcome, failure: VerificationOutcome): boolean {
  return later.ok && getDepthRank(later) >= getDepthRank(failure) && Date.parse(later.at) > Date.parse(failure.at)
}

/**
 * Returns the recovery points of one source whose failed verification was not cleared by a later verification of any of its recovery
 * points. The source is unhealthy while there is one.
 */
export function findUnclearedFailures(points: readonly PointSummary[]): PointSummary[] {
  const verifications = points.flatMap(({ verification }) => verification ?? [])
  return points.filter(
    ({ verification }) => verification && !verification.ok && !verifications.some((later) => clearsFailure(later, verification)),
  )
}
