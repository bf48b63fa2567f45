/** Estimates the data loss and duration of a restore to a given time. Performs no I/O. */
import type { RecoveryWindows } from '../../core/wal/pitr-plan.ts'
import { newestFirst, choosePointAt } from '../../core/points/selection-rules.ts'
import { getDataTime, type PointSummary } from '../../core/records/schemas.ts'
import { isAbandonedPoint } from '../../core/points/forked-history.ts'

interface RecoveryPlan {
  /** The time that the restore reaches: the target time, or the creation time of an earlier recovery point. */
  restores_to: string
  /** The number of seconds between the restored state and the requested time. Writes in this interval are lost. */
  lost_seconds: number
  /** How long the last verified restore took. */
  restore_seconds?: number
  verified: boolean
  command: string
}

interface RecoveryPlanInput {
  source: string
  points: readonly PointSummary[]
  windows?: RecoveryWindows
  restoreSeconds?: number
}

/**
 * Plans a restore to `moment` (ISO 8601). Uses point-in-time recovery if the WAL covers that time. Otherwise uses the
 * recovery point that a restore to that time would choose. Returns undefined if neither exists.
 */
export function planRecoveryToTime(
  { source, points, windows, restoreSeconds }: RecoveryPlanInput,
  moment: string,
): RecoveryPlan | undefined {
  const at = Date.parse(moment)
  const before = points
    .filter((point) => !isAbandonedPoint(point) && Date.parse(point.createdAt) <= at)
    .toSorted(newestFirst)
  const time = restoreSeconds === undefined ? {} : { restore_seconds: restoreSeconds }
  if (isInWindow(windows, at)) {
    const exact = new Date(at).toISOString()
    const verified = before[0]?.verified === true
    return {
      restores_to: exact,
      lost_seconds: 0,
      ...time,
      verified,
      command: `holdfast restore ${source} --time ${exact}`,
    }
  }
  const choice = before.length > 0 ? choosePointAt(points, new Date(Math.min(at, Date.now())).toISOString()) : undefined
  const point = points.find(({ id }) => id === choice?.id)
  if (!point) return undefined
  const lost_seconds = (at - Date.parse(getDataTime(point))) / 1000
  return {
    restores_to: getDataTime(point),
    lost_seconds,
    ...time,
    verified: point.verified,
    command: `holdfast restore ${source} ${point.id}`,
  }
}

const isInWindow = (recoveryWindows: RecoveryWindows | undefined, at: number): boolean =>
  recoveryWindows?.windows.some(
    ({ isBackupOnly, from, to }) => !isBackupOnly && Date.parse(from.time) <= at && at <= Date.parse(to.time),
  ) === true
