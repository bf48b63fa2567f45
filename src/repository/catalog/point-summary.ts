/**
 * Summarizes the records of a recovery point, and decides whether it counts as verified. See also `SUMMARY_VERSION` in
 * list.ts.
 */
import {
  clearsFailure,
  getDepthRank,
  omitRepairedFailures,
  type VerificationOutcome,
} from '../../core/points/verification-failures.ts'
import {
  type Hold,
  isRestoreDepth,
  type Manifest,
  type Omission,
  type PointSummary,
} from '../../core/records/schemas.ts'
import { SKIPPED_PAGES_CHECK } from '../../core/points/page-report.ts'
import { selectHoldingShrinks } from '../../core/retention/table-shrinks.ts'
import { hasManualHold } from './annotations.ts'
import { listRestoreNeeds } from '../../core/points/restore-needs.ts'
import type { VerificationRecord } from '../../core/records/verification-record.ts'
import { selectListedChanges } from '../../core/retention/table-changes.ts'
import { combineWalReplays } from '../../core/wal/wal-replay.ts'

/**
 * Matches the ID of a run that a schedule started, and of its children. Temporal appends the due time. The API cannot
 * choose such an ID.
 */
const SCHEDULED_RUN_ID = /^\w+\/[^/]+\/\w+-\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ(\/|$)/

/** Builds the listing entry of a recovery point. `verifications` and `holds` must be sorted oldest first. */
export function summarizePoint(manifest: Manifest, verifications: VerificationRecord[], holds: Hold[]): PointSummary {
  const { omissions = [] } = manifest
  const { pages, position, rival } = manifest.consistency
  const sightings = [rival, ...holds.map(({ sighting }) => sighting)].filter((sighting) => sighting !== undefined)
  const repairs = [...(manifest.repairs ?? []), ...holds.flatMap(({ repair }) => repair ?? [])]
  const tableShrinks = selectHoldingShrinks(manifest.tableWatch?.shrinks ?? [])
  const tableChanges = selectListedChanges(manifest.tableWatch, tableShrinks)
  const verification = combineVerifications(omitRepairedFailures(verifications).filter(({ method }) => !method))
  const applied = verifications.findLast(({ method }) => method)
  return {
    source: manifest.source,
    id: manifest.id,
    kind: manifest.kind,
    driver: manifest.driver,
    createdAt: manifest.createdAt,
    completedAt: manifest.completedAt,
    dataTime: manifest.consistency.dataTime,
    sizeBytes: manifest.sizeBytes,
    storedBytes: manifest.storedBytes,
    fileCount: manifest.fileCount,
    tags: manifest.tags,
    parents: manifest.parents,
    deltaNumber: manifest.deltaNumber,
    takeover: manifest.takeover,
    unappliedConfig: manifest.unappliedConfig,
    isScheduled: SCHEDULED_RUN_ID.test(manifest.workflowId) || undefined,
    indexKeyId: manifest.chunkIndex && manifest.signature?.keyId,
    pages: pages && { skippedPages: pages.skippedPages, isOutdated: pages.isOutdated, violation: pages.violation },
    description: manifest.description,
    schemaVersion: manifest.schemaVersion,
    position,
    databases: manifest.consistency.databaseOids,
    sightings: sightings.length > 0 ? sightings : undefined,
    needs: listRestoreNeeds(manifest),
    label: manifest.reference?.label,
    omitted: countOmitted(omissions),
    unavailable: countOmitted(omissions.filter(({ cause }) => cause === 'unavailable')),
    counts: manifest.counts,
    isEmpty: (manifest.content && Object.keys(manifest.content.tables).length === 0) || undefined,
    shrink: manifest.shrink,
    shrinkAcceptedUpTo: holds.some(({ acceptsShrink }) => acceptsShrink)
      ? manifest.createdAt
      : manifest.shrinkAcceptedUpTo,
    tableShrinks: tableShrinks.length > 0 ? tableShrinks : undefined,
    tableChanges: tableChanges.length > 0 ? tableChanges : undefined,
    repairs: repairs.length > 0 ? repairs : undefined,
    gap: manifest.gap,
    gapAcceptedAt: holds.findLast(({ acceptsGap }) => acceptsGap)?.at,
    promotion: holds.findLast(({ promotion }) => promotion)?.promotion,
    held: hasManualHold(holds),
    verification,
    verified: verification?.ok === true && isRestoreDepth(verification.depth),
    walReplay: combineWalReplays(verifications.flatMap(({ walReplay }) => walReplay ?? [])),
    applied: applied && {
      at: applied.completedAt,
      isVerified: applied.schemaVerifiedIn !== undefined && verification?.ok !== false,
    },
    signers: [
      ...new Set([manifest, ...verifications, ...holds].flatMap(({ signature }) => signature?.keyId ?? [])),
    ].sort(),
  }
}

const countOmitted = (omissions: Omission[]) =>
  omissions.length > 0 ? omissions.reduce((sum, { count }) => sum + count, 0) : undefined

/**
 * Reduces the verifications of a recovery point to one result. Verifications that ran no checks are ignored.
 *
 * A failure stays unresolved until a later verification of at least the same depth (thoroughness) passes. The result is
 * the deepest unresolved failure, dated at the latest one. Without unresolved failures, the result is the deepest
 * success since the last failure.
 */
function combineVerifications(verifications: VerificationRecord[]): PointSummary['verification'] {
  const mark = verifications.find(({ checks }) => checks.some(({ id, ok }) => id === SKIPPED_PAGES_CHECK && !ok))
  if (mark) return { depth: mark.depth, at: mark.completedAt, ok: false }
  const all = verifications
    .filter(({ checks }) => checks.length > 0)
    .map(({ depth, completedAt, ok }) => ({ depth, at: completedAt, ok }))
    .sort((a, b) => Date.parse(a.at) - Date.parse(b.at))
  const unresolved = all.filter((outcome) => !outcome.ok && !all.some((later) => clearsFailure(later, outcome)))
  const newest = unresolved.at(-1)
  if (newest) return { ...selectDeepest(unresolved), at: newest.at }
  const passed = all.slice(all.findLastIndex(({ ok }) => !ok) + 1)
  return passed.length > 0 ? selectDeepest(passed) : undefined
}

const selectDeepest = (outcomes: VerificationOutcome[]): VerificationOutcome =>
  outcomes.reduce((deepest, outcome) => (getDepthRank(outcome) >= getDepthRank(deepest) ? outcome : deepest))
