/**
 * Computes the status of a source: its newest recovery points, their freshness, and whether it meets its recovery objectives. Performs no
 * I/O.
 */
import { formatDuration, parseDurationSeconds } from '../core/format.ts'
import type { RecoveryWindows } from '../core/pitr-plan.ts'
import { findUnclearedFailures, newestFirst } from '../core/select-point.ts'
import type { PointSummary, Shrink } from '../core/records.ts'
import { findUnacceptedShrink } from '../core/shrink.ts'

/** The status of one source. `newest` and `newestVerified` are the IDs of the newest and the newest verified recovery point. */
export interface SourceStatus extends ObjectiveStatus {
  source: string
  points: number
  newest?: string
  ageHours?: number
  newestVerified?: string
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
  const good = points.find((point) => point.verified)
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const shrink = findUnacceptedShrink(points)
  const age = newest && (now - Date.parse(newest.createdAt)) / 1000
  return {
    source,
    points: points.length,
    ...(newest && { newest: newest.id }),
    ...(age !== undefined && { ageHours: age / 3600 }),
    ...(good && { newestVerified: good.id }),
    ...(failed.length > 0 && { failed }),
    ...(shrink && { shrink }),
    ...(freshness !== undefined && { fresh: age !== undefined && age <= parseDurationSeconds(freshness) }),
  }
}

/** The recovery windows of a source's archived WAL. `lookedAt` is the time of the inspection in epoch milliseconds. */
export interface ObservedWindows extends RecoveryWindows {
  lookedAt: number
}

/** The potential data loss and restore time of a source, with its objectives. */
export interface ObjectiveStatus {
  /** The most data that a failure would lose now. Absent if no recovery point is verified. */
  lossSeconds?: number
  /** The duration of the restore and checks of the newest verified recovery point. */
  restoreSeconds?: number
  /** The configured recovery point objective. `rtoSeconds` is the recovery time objective. */
  rpoSeconds?: number
  rtoSeconds?: number
}

interface ObjectiveInput {
  objectives?: { rpo?: string | undefined; rto?: string | undefined } | undefined
  verified: PointSummary | undefined
  restoreSeconds?: number | undefined
  log?: ObservedWindows | undefined
  now: number
}

export function computeObjectiveStatus({
  objectives: { rpo, rto } = {},
  verified,
  restoreSeconds,
  log,
  now,
}: ObjectiveInput): ObjectiveStatus {
  return {
    ...(verified && { lossSeconds: estimateLossSeconds(verified, log, now) }),
    ...(restoreSeconds !== undefined && { restoreSeconds }),
    ...(rpo !== undefined && { rpoSeconds: parseDurationSeconds(rpo) }),
    ...(rto !== undefined && { rtoSeconds: parseDurationSeconds(rto) }),
  }
}

/** The WAL lag is measured at the time of the last inspection, because listing the archive on every call is too expensive. */
function estimateLossSeconds(verified: PointSummary, log: ObservedWindows | undefined, now: number): number {
  const sincePoint = (now - Date.parse(verified.createdAt)) / 1000
  const ends = (log?.windows ?? []).filter(({ alone }) => !alone).toSorted((a, b) => Date.parse(b.to.time) - Date.parse(a.to.time))
  const [last] = ends
  if (!log || !last) return sincePoint
  const isUnbroken = countWalGaps(log) === 0 || Date.parse(verified.completedAt) >= Date.parse(last.from.time)
  return isUnbroken ? Math.min(sincePoint, Math.max(0, (log.lookedAt - Date.parse(last.to.time)) / 1000)) : sincePoint
}

/** Counts the gaps in the WAL that retention did not cause. */
export const countWalGaps = ({ gaps }: Pick<RecoveryWindows, 'gaps'>): number => gaps.filter(({ expired }) => !expired).length

/** Returns true if the potential data loss exceeds the recovery point objective. */
export const missesRpo = ({ lossSeconds = 0, rpoSeconds = Number.POSITIVE_INFINITY }: ObjectiveStatus): boolean => lossSeconds > rpoSeconds
/** Returns true if the last verified restore took longer than the recovery time objective. */
export const missesRto = ({ restoreSeconds = 0, rtoSeconds = Number.POSITIVE_INFINITY }: ObjectiveStatus): boolean =>
  restoreSeconds > rtoSeconds

/**
 * Describes the missed objective, if any. The text omits the growing measured value, because every change of the text triggers a
 * notification.
 */
export function describeMissedObjective(status: ObjectiveStatus): string | undefined {
  if (missesRpo(status)) return `More would be lost now than the objective of ${formatDuration(status.rpoSeconds ?? 0)} allows`
  if (missesRto(status)) return `A restore takes longer than the objective of ${formatDuration(status.rtoSeconds ?? 0)} allows`
  return undefined
}
