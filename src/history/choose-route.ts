/** Chooses between a recovery point and the WAL, for a requested time and by default. Performs no I/O. */
import type { ClusterChange, ReplayCause } from '../contract/wal-recovery.ts'
import { hasErrorCode } from '../core/errors.ts'
import { isAbandonedPoint } from '../core/points/forked-history.ts'
import { isRegularBackup } from '../core/points/ids.ts'
import { listRepairs } from '../core/points/repairs.ts'
import { choosePointAt, findNewestPoint } from '../core/points/selection-rules.ts'
import { getDataTime, type PointSummary } from '../core/records/schemas.ts'
import { getWindowEnd } from '../core/wal/pitr-plan.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'
import { findLastWindow, type HistoryWindow, isOfCluster, type RecoveryHistory } from './recovery-history.ts'

/** The way to a moment. It has a `window` if WAL is replayed. */
export interface RecoveryRoute {
  window?: HistoryWindow
  /** The last regular recovery point before the moment. Without `window`, it is restored. */
  point?: PointSummary
  /** The time (ISO 8601) up to which the result is known to have every write. */
  dataTime: string
  /** From `dataTime` to the moment. */
  lostSeconds: number
  /** True if a verification has restored the recovery point, or has replayed the WAL up to `dataTime`. */
  isVerified: boolean
  /** The estimated duration, if earlier runs show it. */
  seconds?: number
  /** Says why the WAL does not lead to the moment, if it should. */
  shortfall?: string
}

const END_REASONS: Record<HistoryWindow['endReason'], (end: string) => string> = {
  'last-commit': (end) => `its last stored commit is from ${end}`,
  gap: (end) => `it has a gap after ${end}`,
  damage: (end) => `it is damaged after ${end}`,
  replaced: (end) => `it ends at ${end}, on a timeline that another one has replaced`,
  drop: (end) => `the database was dropped, renamed or replaced after ${end}`,
  moved: (end) => `after ${end}, the dumps show that the database is on another cluster`,
}

const NO_WINDOW = 'no base backup of this database has its WAL'

/** Returns the reason why a window ends, as a clause about the WAL. */
export const describeWindowEnd = ({ endReason, to, replica }: HistoryWindow): string =>
  endReason === 'last-commit' && replica !== undefined
    ? `it was read from the replica ${replica}, which ends with the last replication, and may lack later commits`
    : END_REASONS[endReason](to.time)

/**
 * Returns the route that leads closest to `time` (ISO 8601) without passing it, or undefined if there is none.
 *
 * @param timeline - Considers only the history of this timeline, with its discarded commits.
 */
export function chooseRoute(history: RecoveryHistory, time: string, timeline?: number): RecoveryRoute | undefined {
  const at = Date.parse(time)
  const { points, windows } = timeline === undefined ? history : selectTimeline(history, timeline)
  const point = findPointBefore(points, at)
  const begun = windows.filter(({ from }) => Date.parse(from.time) <= at)
  const window = begun.findLast((candidate) => at <= getWindowEnd(candidate)) ?? findLastWindow(begun)
  const reach = (dataTime: number) => ({
    dataTime: new Date(dataTime).toISOString(),
    lostSeconds: (at - dataTime) / 1000,
  })

  const walTime = window ? Math.min(at, Date.parse(window.completeAt)) : 0
  const pointTime = point ? Date.parse(getDataTime(point)) : 0
  if (window && walTime >= pointTime) {
    const lastCommit = Math.min(at, getWindowEnd(window))
    return {
      ...{ window, point, ...reach(walTime), seconds: history.walSeconds },
      isVerified: history.replayed.some(
        ({ from, to }) => Date.parse(from) <= lastCommit && lastCommit <= Date.parse(to),
      ),
      shortfall: walTime < at ? describeWindowEnd(window) : undefined,
    }
  }
  if (!point) return undefined

  // It is normal that the oldest backups precede the WAL, and that the newest one follows the last commit.
  // A database that has replaced another, as in a restore in place, has no window until the server's next commit.
  const serverEnd = findLastWindow(history.server.windows)
  const isReplacement = window?.endReason === 'drop' && serverEnd && getWindowEnd(serverEnd) <= pointTime
  const isExpected = window ? (isReplacement ? serverEnd : window).endReason === 'last-commit' : windows.length > 0
  const reason = window ? describeWindowEnd(window) : NO_WINDOW
  const hasWal = history.walSource !== undefined || windows.length > 0
  const shortfall = history.problem ?? (hasWal && !isExpected ? reason : undefined)
  return { point, ...reach(pointTime), isVerified: point.verified, seconds: history.pointSeconds, shortfall }
}

function selectTimeline({ points, windows, abandonedWindows }: RecoveryHistory, timeline: number) {
  const isOwn = (window: HistoryWindow) => window.timeline === timeline
  const abandoned = abandonedWindows.filter(isOwn)
  return {
    points: points.filter(({ position }) => (position?.timeline ?? timeline) <= timeline),
    windows: [...windows.filter((window) => isOwn(window) && !abandoned.some(isSameRange(window))), ...abandoned],
  }
}

const isSameRange = (a: HistoryWindow) => (b: HistoryWindow) => a.systemId === b.systemId && a.to.wal === b.to.wal

/**
 * Returns a warning if the WAL of `window` at `time` (ISO 8601) may be that of a server which the database had left.
 * Only a later dump of that cluster proves that it was still there.
 */
export function warnIfOtherCluster(
  history: RecoveryHistory,
  window: HistoryWindow | undefined,
  time: string,
): Warning[] {
  const { source, walSource, points, mismatch } = history
  const isOtherCluster = window
    ? window.endReason === 'moved' || (mismatch?.isLive && window.systemId !== mismatch.systemId)
    : mismatch !== undefined
  const systemId = window?.systemId ?? mismatch?.walSystemId
  const isProven = points.some(
    (point) => point.position?.systemId === systemId && Date.parse(getDataTime(point)) >= Date.parse(time),
  )
  const message = `This data comes from the cluster ${systemId}, whose WAL ${walSource} has, but ${source} is on another cluster. If it was not in ${systemId} at ${time}, this is the wrong server's data: restore a dump by its ID instead. To check walSource: holdfast doctor --only sources`
  return toWarnings('point-choice', isOtherCluster && !isProven ? message : undefined)
}

function findPointBefore(points: readonly PointSummary[], at: number): PointSummary | undefined {
  try {
    const { id } = choosePointAt(points, new Date(Math.min(at, Date.now())).toISOString())
    return points.find((point) => point.id === id)
  } catch (error) {
    if (hasErrorCode(error, 'TARGET_OUT_OF_RANGE', 'NOT_FOUND')) return undefined
    throw error
  }
}

/** The state of a database's server. With `unknown`, it answers but refuses the login, or was not asked. */
export interface LiveDatabase {
  state: 'exists' | 'missing' | 'unreachable' | 'unknown'
  systemId?: string
}

/**
 * Returns the change of cluster after which the default of a restore is unclear: the new cluster may continue the data,
 * as after `pg_upgrade`, or be empty by mistake. A restore in place, an accepted shrink or a takeover decides that.
 */
export function findClusterChange(
  { points, windows, walSource, takeoverAt }: RecoveryHistory,
  live: LiveDatabase = { state: 'unknown' },
): ClusterChange | undefined {
  const dumps = points.filter((point) => isRegularBackup(point) && !isAbandonedPoint(point))
  const newest = findNewestPoint(dumps)
  const systemId = (live.state === 'exists' ? live.systemId : undefined) ?? newest?.position?.systemId
  const earlier = findLastWindow(windows.filter((window) => (window.systemId ?? systemId) !== systemId))
  if (walSource === undefined || systemId === undefined || !earlier) return undefined

  const isLater = (time: string | undefined) => Date.parse(time ?? '') > getWindowEnd(earlier)
  const lastOfEarlier = findNewestPoint(dumps.filter((dump) => isOfCluster(dump, earlier.systemId)))
  const isDecided =
    isLater(takeoverAt) ||
    listRepairs(points).some(({ at, tables }) => isLater(at) && !tables) ||
    dumps.some(({ kind, createdAt, shrinkAcceptedUpTo }) =>
      isLater(kind === 'post_restore' ? createdAt : shrinkAcceptedUpTo),
    ) ||
    (newest?.takeover ?? 0) > (lastOfEarlier?.takeover ?? 0)
  const point = findNewestPoint(dumps.filter(({ position }) => position?.systemId === systemId))
  if (isDecided) return undefined
  const current = { systemId, id: point?.id, time: point && getDataTime(point) }
  return { earlier: { systemId: earlier.systemId, time: earlier.to.time }, current }
}

/** The route of a restore that names neither a time nor a recovery point. */
export type DefaultRoute =
  /** `newerWal` is set if the WAL has commits after the newest dump. Both times are ISO 8601. */
  | { kind: 'dump'; newerWal?: { dumpTime: string; lastCommit: string } }
  /** The database is gone, but its WAL cannot be used. */
  | { kind: 'fallback'; warning: string }
  /** `timeline` is set if the cause is `discarded`. */
  | { kind: 'wal'; cause: ReplayCause; timeline?: number }
  | { kind: 'ambiguous'; change: ClusterChange }

/**
 * Chooses the default route of a database with `walSource`. A database that is gone gets its last commit. For a
 * database that still exists, the last commit would repeat the mistake that the restore is to repair.
 */
export function chooseDefaultRoute(history: RecoveryHistory, live: LiveDatabase): DefaultRoute {
  const change = findClusterChange(history, live)
  if (change) return { kind: 'ambiguous', change }

  const { discardedTimeline: timeline, abandonedWindows } = history
  if (live.state === 'missing' && abandonedWindows.some((window) => window.timeline === timeline))
    return { kind: 'wal', cause: 'discarded', timeline }

  const last = findLastWindow(history.windows)
  const isSameCluster = (live.systemId ?? last?.systemId) === last?.systemId
  const isDropped = live.state === 'missing' ? isSameCluster : live.state !== 'exists' && last?.endReason === 'drop'
  if (isDropped || live.state === 'missing' || live.state === 'unreachable') {
    if (last && last.endReason !== 'moved') return { kind: 'wal', cause: isDropped ? 'dropped' : 'server-lost' }
    const reason = last ? describeWindowEnd(last) : (history.problem ?? NO_WINDOW)
    return { kind: 'fallback', warning: `The WAL of ${history.walSource} is not used: ${reason}` }
  }

  const dump = findNewestPoint(history.points)
  const isNewer = dump && last && !history.mismatch && getWindowEnd(last) > Date.parse(getDataTime(dump))
  return { kind: 'dump', newerWal: isNewer ? { dumpTime: getDataTime(dump), lastCommit: last.to.time } : undefined }
}
