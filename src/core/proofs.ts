/** Which proof outweighs which: a shallow look says nothing of what a deeper one found broken. */
import { VERIFICATION_DEPTHS, type PointSummary, type VerificationDepth } from './records.ts'

/** The depth, time and result of one verification. */
export interface VerificationOutcome {
  depth: VerificationDepth
  at: string
  ok: boolean
}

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
  const verifications = points.flatMap(({ proof }) => proof ?? [])
  return points.filter(({ proof }) => proof && !proof.ok && !verifications.some((later) => clearsFailure(later, proof)))
}
