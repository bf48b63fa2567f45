/** Which proof outweighs which: a shallow look says nothing of what a deeper one found broken. */
import { PROOF_DEPTHS, type PointSummary, type ProofDepth } from './records.ts'

/** The depth, time and result of one verification. */
export interface Verdict {
  depth: ProofDepth
  at: string
  ok: boolean
}

/** Returns the rank of a verification's depth, from 0 for `list` to 3 for `full`. */
export function depthOf({ depth }: { depth: ProofDepth }): number {
  return PROOF_DEPTHS.indexOf(depth)
}

/** True if `later` passed strictly after the failure, at the same or a greater depth. A shallower verification cannot clear a failure. */
export function clears(later: Verdict, failure: Verdict): boolean {
  return later.ok && depthOf(later) >= depthOf(failure) && Date.parse(later.at) > Date.parse(failure.at)
}

/**
 * Returns the recovery points of one source whose failed verification was not cleared by a later verification of any of its recovery
 * points. The source is unhealthy while there is one.
 */
export function standingFailures(points: readonly PointSummary[]): PointSummary[] {
  const proofs = points.flatMap(({ proof }) => proof ?? [])
  return points.filter(({ proof }) => proof && !proof.ok && !proofs.some((later) => clears(later, proof)))
}
