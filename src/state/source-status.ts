/**
 * Computes the status of a source: its newest recovery points, their freshness, and whether it meets its recovery objectives. Performs no
 * I/O.
 */
import { parseDurationSeconds } from '../core/duration.ts'
import type { RecoveryWindows } from '../core/planning.ts'
import { newestFirst } from '../core/points.ts'
import { findUnclearedFailures } from '../core/proofs.ts'
import type { PointSummary, Shrink } from '../core/records.ts'
import { findUnacceptedShrink } from '../core/shrink.ts'
import type { ObjectiveStatus } from './objectives.ts'

/** The status of one source. `newest` and `newestGood` are the IDs of the newest and the newest verified recovery point. */
export interface SourceStatus extends ObjectiveStatus {
  source: string
  points: number
  newest?: string
  ageHours?: number
  newestGood?: string
  /** IDs of recovery points whose failed verification no later verification has cleared. */
  failed?: string[]
  /** A sudden drop in size that an operator has not accepted yet. */
  shrink?: Shrink
  /** Absent if the source has no `freshness` setting. */
  fresh?: boolean
  window?: RecoveryWindows
  windowProblem?: string
}

export function computeSourceStatus(source: string, all: readonly PointSummary[], freshness?: string, now = Date.now()): SourceStatus {
  const points = all.filter((point) => point.source === source).sort(newestFirst)
  const newest = points[0]
  const good = points.find((point) => point.good)
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const shrink = findUnacceptedShrink(points)
  const age = newest && (now - Date.parse(newest.createdAt)) / 1000
  return {
    source,
    points: points.length,
    ...(newest && { newest: newest.id }),
    ...(age !== undefined && { ageHours: age / 3600 }),
    ...(good && { newestGood: good.id }),
    ...(failed.length > 0 && { failed }),
    ...(shrink && { shrink }),
    ...(freshness !== undefined && { fresh: age !== undefined && age <= parseDurationSeconds(freshness) }),
  }
}
