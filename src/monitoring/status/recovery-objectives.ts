/**
 * Computes the status of a source: its newest recovery points, their freshness, and whether it meets its recovery
 * objectives. Performs no I/O.
 */
import type { ObservedWindows } from '../../contract/recovery-windows.ts'
import { formatDuration, parseDurationSeconds } from '../../core/format.ts'
import { canBeBase } from '../../core/points/delta-policy.ts'
import { hasCompleteChain } from '../../core/points/missing-parents.ts'
import type { PageViolation } from '../../core/points/page-report.ts'
import type { RecoveryWindows } from '../../core/wal/pitr-plan.ts'
import { findNewestPoint, newestFirst, findNewestVerifiedOrApplied } from '../../core/points/selection-rules.ts'
import { findUnclearedFailures, isDamaged } from '../../core/points/verification-failures.ts'
import { getDataTime, type PointSummary, type Shrink, type TableShrink } from '../../core/records/schemas.ts'
import { findUnacceptedShrink, listOtherTableShrinks } from '../../core/retention/shrink.ts'
import { listTableChanges } from '../../core/retention/table-changes.ts'
import type { ListedTableChange } from '../../core/records/table-activity.ts'
import { estimateLoss } from '../../history/data-loss.ts'
import { buildHistory } from '../../history/recovery-history.ts'

/**
 * The status of one source. `newest` and `newestVerified` are the IDs of the newest and the newest verified recovery
 * point.
 */
export interface SourceStatus extends ObjectiveStatus {
  source: string
  points: number
  newest?: string
  ageHours?: number
  newestVerified?: string
  /**
   * The IDs of the recovery points that failed a verification. An ID is listed until the recovery point passes an
   * equally or more thorough verification.
   */
  failed?: string[]
  /** The entries of `failed` whose stored objects are damaged or missing. */
  damaged?: string[]
  /** A sudden drop in the size of the source, if an operator has not yet accepted it as intended. */
  shrink?: Shrink
  /** The tables that have lost most of their rows without an alarm. Each holds a recovery point. */
  tableShrinks?: TableShrink[]
  /** The unusual deletions and updates in tables. They do not affect the health of the source. */
  tableChanges?: ListedTableChange[]
  /** Set while skipping pages is turned off because a full backup found it unsafe. */
  pageViolation?: PageViolation
  /**
   * True if the newest recovery point is within the maximum age that the `freshness` setting allows. Absent without
   * that setting.
   */
  fresh?: boolean
  window?: RecoveryWindows
  windowProblem?: string
}

export function computeSourceStatus(
  source: string,
  all: readonly PointSummary[],
  freshness?: string,
  now = Date.now(),
): SourceStatus {
  const points = all.filter((point) => point.source === source).sort(newestFirst)
  const newest = findNewestPoint(points.filter(hasCompleteChain))
  const failures = findUnclearedFailures(points)
  const failed = failures.map(({ id }) => id)
  const damaged = failures.filter(isDamaged).map(({ id }) => id)
  const tableShrinks = listOtherTableShrinks(points)
  const tableChanges = listTableChanges(points)
  const age = newest && (now - Date.parse(getDataTime(newest))) / 1000
  return {
    source,
    points: points.length,
    newest: newest?.id,
    ageHours: age === undefined ? undefined : age / 3600,
    newestVerified: findNewestVerifiedOrApplied(points)?.id,
    failed: failed.length > 0 ? failed : undefined,
    damaged: damaged.length > 0 ? damaged : undefined,
    shrink: findUnacceptedShrink(points),
    tableShrinks: tableShrinks.length > 0 ? tableShrinks : undefined,
    tableChanges: tableChanges.length > 0 ? tableChanges : undefined,
    pageViolation: points.find(({ kind }) => canBeBase(kind))?.pages?.violation,
    fresh: freshness === undefined ? undefined : age !== undefined && age <= parseDurationSeconds(freshness),
  }
}

/** The potential data loss and restore time of a source, with its objectives. */
interface ObjectiveStatus {
  /**
   * The potential data loss if the source failed now, in seconds of writes. Absent if no recovery point is verified.
   */
  lossSeconds?: number
  /**
   * Like `lossSeconds`, for the recovery point that a restore takes by default, verified or not. Objectives use
   * `lossSeconds`.
   */
  defaultLossSeconds?: number
  /** The time that the test restore of the newest verified recovery point took, including its checks. */
  restoreSeconds?: number
  /** The estimated time to promote the warm standby, if the source has an up-to-date standby. */
  promotionSeconds?: number
  /** The configured recovery point objective. `rtoSeconds` is the recovery time objective. */
  rpoSeconds?: number
  rtoSeconds?: number
}

export interface ObjectiveInput {
  objectives?: { rpo?: string; rto?: string }
  verified: PointSummary | undefined
  /** The recovery point that a restore takes by default. */
  chosen?: PointSummary
  restoreSeconds?: number
  /** All recovery points of the source. Their verifications may have proven damage in the WAL. */
  points?: readonly PointSummary[]
  wal?: ObservedWindows
  now: number
}

export function computeObjectiveStatus({
  objectives,
  verified,
  chosen,
  restoreSeconds,
  points = [],
  wal,
  now,
}: ObjectiveInput): ObjectiveStatus {
  const { rpo, rto } = objectives ?? {}
  const history = buildHistory({ source: '', points, wal })
  return {
    lossSeconds: verified && estimateLoss(history, verified, now),
    defaultLossSeconds: chosen && estimateLoss(history, chosen, now),
    restoreSeconds,
    rpoSeconds: rpo === undefined ? undefined : parseDurationSeconds(rpo),
    rtoSeconds: rto === undefined ? undefined : parseDurationSeconds(rto),
  }
}

/**
 * Formats the loss of a default restore, like `2 min`, or `2 min, or 1 day from a verified backup` if the two differ.
 */
export function formatPotentialLoss({ lossSeconds, defaultLossSeconds = lossSeconds }: ObjectiveStatus): string {
  if (defaultLossSeconds === undefined) return 'unknown'
  const loss = formatDuration(defaultLossSeconds)
  if (lossSeconds === undefined) return `${loss}, not verified`
  return formatDuration(lossSeconds) === loss
    ? loss
    : `${loss}, or ${formatDuration(lossSeconds)} from a verified backup`
}

/** Counts the gaps in the archived WAL, excluding gaps that were created by pruning. */
export const countWalGaps = ({ gaps }: Pick<RecoveryWindows, 'gaps'>): number =>
  gaps.filter(({ expired }) => !expired).length

/** Returns true if the potential data loss exceeds the recovery point objective. */
export const missesRpo = ({ lossSeconds = 0, rpoSeconds = Number.POSITIVE_INFINITY }: ObjectiveStatus): boolean =>
  lossSeconds > rpoSeconds
/** Returns true if the last verified restore took longer than the recovery time objective, and so would a promotion. */
export const missesRto = ({
  restoreSeconds = 0,
  promotionSeconds = restoreSeconds,
  rtoSeconds = Number.POSITIVE_INFINITY,
}: ObjectiveStatus): boolean => Math.min(restoreSeconds, promotionSeconds) > rtoSeconds

/**
 * Returns a message if the source misses its recovery point objective or recovery time objective. The message contains
 * no measured value, because each change of the text would trigger another notification.
 */
export function describeMissedObjective(status: ObjectiveStatus): string | undefined {
  if (missesRpo(status)) return `Potential data loss exceeds the objective of ${formatDuration(status.rpoSeconds ?? 0)}`
  if (missesRto(status))
    return `A restore takes longer than the objective of ${formatDuration(status.rtoSeconds ?? 0)} allows`
  return undefined
}
