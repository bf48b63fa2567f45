/** The one formula for what a source would lose. The status, its objectives and the loss of a site all use it. */
import { findNewestVerified } from '../core/points/selection-rules.ts'
import { getDataTime, type PointSummary } from '../core/records/schemas.ts'
import { findLastWindow, isOfCluster, type RecoveryHistory } from './recovery-history.ts'

/**
 * Returns the time (epoch milliseconds) up to which a replay from the base backup `base` has every write of a source.
 * Returns undefined if no WAL continues that backup, or if the source is a database on another cluster.
 */
export function findReplayEnd(history: RecoveryHistory, base: PointSummary): number | undefined {
  const { walSource, windows, server, mismatch } = history

  // A backup can replay neither the WAL of another cluster, nor that after a gap.
  const ends = server.windows
    .filter(({ systemId }) => isOfCluster(base, systemId))
    .filter(({ from }) => !server.isBroken || Date.parse(base.completedAt) >= Date.parse(from.time))
    .map(({ completeAt }) => Date.parse(completeAt))
  if (ends.length === 0) return undefined
  if (walSource === undefined) return Math.max(...ends)

  const last = findLastWindow(windows)
  if (!last || mismatch || !isOfCluster(base, last.systemId)) return undefined
  return Math.min(Math.max(...ends), Date.parse(last.completeAt))
}

/** Returns the seconds of writes between `end` and `now`. Both are epoch milliseconds. */
export const getLossSeconds = (end: number, now: number): number => Math.max(0, now - end) / 1000

/**
 * Returns the seconds of writes that a recovery of `point`, with the WAL after it, would lose if the source failed at
 * `now` (epoch milliseconds). For a database with `walSource`, see {@link estimateWalLoss} too.
 */
export function estimateLoss(history: RecoveryHistory, point: PointSummary, now: number): number {
  const replayEnd = history.walSource === undefined ? findReplayEnd(history, point) : undefined
  return getLossSeconds(Math.max(Date.parse(getDataTime(point)), replayEnd ?? 0), now)
}

/**
 * Returns the seconds of writes that a database would lose if it was recovered from the WAL of its server. Returns
 * undefined without a window, or without a verified base backup that leads to it.
 */
export function estimateWalLoss(history: RecoveryHistory, now: number): number | undefined {
  const { systemId } = findLastWindow(history.windows) ?? {}
  const base = findNewestVerified(history.bases.filter((point) => isOfCluster(point, systemId)))
  const end = base && findReplayEnd(history, base)
  return end === undefined ? undefined : getLossSeconds(end, now)
}
