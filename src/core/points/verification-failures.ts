/**
 * Decides which recovery points count as failed after a verification, and when a later verification clears the failure.
 */
import { indexPoints } from './point-index.ts'
import type { PointSummary, VerificationCheck } from '../records/schemas.ts'
import { isRestoreDepth, VERIFICATION_DEPTHS, type VerificationDepth } from './verification-depths.ts'
import type { VerificationRecord } from '../records/verification-record.ts'

/**
 * Returns a message if the recovery point failed verification, if a dependency is missing, or if it is unverified and
 * a dependency failed. Otherwise returns undefined.
 */
export function describeVerificationFailure(
  { verification, verified, parents, missingParent }: PointSummary,
  points: readonly PointSummary[],
): string | undefined {
  if (missingParent) return `it needs ${missingParent}, which is missing from its repository`
  if (verification?.ok === false) return `its verification (${verification.depth}) FAILED`
  if (verified) return undefined
  const failed = findFailed(parents, points)
  return failed && `it needs ${failed.id}, whose verification FAILED`
}

/** Caches whether a list has a failed recovery point, because callers ask about each of its members. */
const listsWithFailures = new WeakMap<readonly PointSummary[], boolean>()

/**
 * Returns the first recovery point that failed verification among `ids` and their dependencies. Visits each recovery
 * point once, because an incremental backup may list all its predecessors, which makes the number of paths exponential.
 */
function findFailed(ids: readonly string[], points: readonly PointSummary[]): PointSummary | undefined {
  if (ids.length === 0) return undefined
  const hasFailure = listsWithFailures.get(points) ?? points.some(({ verification }) => verification?.ok === false)
  listsWithFailures.set(points, hasFailure)
  if (!hasFailure) return undefined
  const byId = indexPoints(points)
  const needed = new Set(ids)
  for (const id of needed) {
    const point = byId.get(id)
    if (point?.verification?.ok === false) return point
    if (point && !point.verified) for (const parent of point.parents) needed.add(parent)
  }
  return undefined
}

/** Returns a warning if a recovery point has records that only a newer version can read. */
export const describeNewerRecords = ({ id, hasNewerRecords }: PointSummary): string | undefined =>
  hasNewerRecords &&
  `${id} has records of a newer version, so this version cannot tell whether it is verified. Upgrade Holdfast`

/** The depth, time and result of one verification. */
export type VerificationOutcome = NonNullable<PointSummary['verification']>

/** Returns the rank of a verification's depth, from 0 for `list` to 3 for `full`. */
export function getDepthRank({ depth }: { depth: VerificationDepth }): number {
  return VERIFICATION_DEPTHS.indexOf(depth)
}

/**
 * Returns true if the verification `later` clears an earlier failure: it passed afterwards, at the same or a greater
 * depth.
 */
export function clearsFailure(later: VerificationOutcome, failure: VerificationOutcome): boolean {
  return later.ok && getDepthRank(later) >= getDepthRank(failure) && Date.parse(later.at) > Date.parse(failure.at)
}

/**
 * Returns the recovery points of one source whose verification failure still counts. A failure is cleared when any
 * recovery point of the source later passes at the same or a greater depth. Until then, the source is unhealthy.
 */
export function findUnclearedFailures(points: readonly PointSummary[]): PointSummary[] {
  const verifications = points.flatMap(({ verification }) => verification ?? [])
  return points.filter(
    ({ verification }) =>
      verification && !verification.ok && !verifications.some((later) => clearsFailure(later, verification)),
  )
}

/**
 * Returns true if a recovery point failed a verification that only lists or reads its stored objects. Such a failure
 * means that objects are missing or corrupt in this repository, so a copy in another repository may be intact.
 */
export const isDamaged = ({ verification }: PointSummary): boolean =>
  verification?.ok === false && !isRestoreDepth(verification.depth)

/** The ID of the check which says that all objects of a damaged recovery point have their signed digests again. */
export const REPAIRED_CHECK = 'repaired'

/**
 * Returns the records, oldest first, as if repaired damage had never occurred. After a repair, the objects again match
 * the objects that earlier verifications tested, so those results count again. A failed test restore is never omitted.
 */
export function omitRepairedFailures(records: readonly VerificationRecord[]): VerificationRecord[] {
  const isRepair = ({ checks }: VerificationRecord) => checks.some(({ id }) => id === REPAIRED_CHECK)
  const lastRepair = records.findLastIndex(isRepair)
  return records.filter(
    (record, at) => !isRepair(record) && (at > lastRepair || record.ok || isRestoreDepth(record.depth)),
  )
}

/** Returns a note for each check that could not run, like `extension pgq (not checked): …`. */
export const describeSkippedChecks = (checks: readonly VerificationCheck[]): string[] =>
  checks.filter(({ isSkipped }) => isSkipped).map(({ name, actual }) => `${name}: ${actual}`)
