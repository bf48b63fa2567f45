/** What a listing shows of a point, from its records. */
import { clearsFailure, getDepthRank, type VerificationOutcome } from '../core/proofs.ts'
import type { Hold, Manifest, PointSummary, VerificationRecord } from '../core/records.ts'

/** Returns true if a person has put the recovery point on hold. `holds` are its records, oldest first. */
export const hasManualHold = (holds: readonly Hold[]): boolean => holds.findLast(({ acceptsShrink }) => !acceptsShrink)?.held ?? false

/** Builds the listing entry of a recovery point. `proofs` and `holds` must be sorted oldest first. */
export function summarizePoint(manifest: Manifest, proofs: VerificationRecord[], holds: Hold[]): PointSummary {
  const {
    source,
    id,
    kind,
    driver,
    createdAt,
    completedAt,
    sizeBytes,
    storedBytes,
    fileCount,
    tags,
    description,
    schemaVersion,
    parents,
    reference,
  } = manifest
  const proof = combineVerifications(proofs)
  const { counts, shrink } = manifest
  const shrinkAcceptedUpTo = holds.some(({ acceptsShrink }) => acceptsShrink) ? createdAt : manifest.shrinkAcceptedUpTo
  const { omissions = [] } = manifest
  const omitted = omissions.reduce((sum, { count }) => sum + count, 0)
  const unavailable = omissions.reduce((sum, { cause, count }) => sum + (cause === 'unavailable' ? count : 0), 0)
  return {
    source,
    id,
    kind,
    driver,
    createdAt,
    completedAt,
    sizeBytes,
    storedBytes,
    fileCount,
    tags,
    parents,
    ...(description === undefined ? {} : { description }),
    ...(schemaVersion === undefined ? {} : { schemaVersion }),
    ...(reference === undefined ? {} : { label: reference.label }),
    ...(omitted > 0 && { omitted }),
    ...(unavailable > 0 && { unavailable }),
    ...(counts && { counts }),
    ...(shrink && { shrink }),
    ...(shrinkAcceptedUpTo !== undefined && { shrinkAcceptedUpTo }),
    held: hasManualHold(holds),
    ...(proof === undefined ? {} : { proof }),
    good: proof?.ok === true && (proof.depth === 'restore' || proof.depth === 'full'),
    signers: [...new Set([manifest, ...proofs, ...holds].flatMap(({ signature }) => signature?.keyId ?? []))].sort(),
  }
}

/**
 * Combines the verifications of a recovery point into one result, ignoring those without checks.
 *
 * A failure counts until a later verification passes at the same or a greater depth. If failures remain, the result has their greatest
 * depth and newest time. Otherwise, it is the deepest pass since the last failure.
 */
function combineVerifications(proofs: VerificationRecord[]): PointSummary['proof'] {
  const all = proofs
    .filter(({ assertions }) => assertions.length > 0)
    .map(({ depth, completedAt, ok }) => ({ depth, at: completedAt, ok }))
    .sort(compareByTime)
  const unresolved = all.filter((one) => !one.ok && !all.some((later) => clearsFailure(later, one)))
  const newest = unresolved.at(-1)
  if (newest) return { ...selectDeepest(unresolved), at: newest.at }
  const passed = all.slice(all.findLastIndex(({ ok }) => !ok) + 1)
  return passed.length > 0 ? selectDeepest(passed) : undefined
}

function selectDeepest(verdicts: VerificationOutcome[]): VerificationOutcome {
  return verdicts.reduce((best, one) => (getDepthRank(one) >= getDepthRank(best) ? one : best))
}

function compareByTime(a: VerificationOutcome, b: VerificationOutcome): number {
  return Date.parse(a.at) - Date.parse(b.at)
}
