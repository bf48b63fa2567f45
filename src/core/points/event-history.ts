/**
 * Decides which backups of an event store lead to an event in its current history. After a restore in place, older
 * backups can have events that were removed, or other events under the same numbers.
 */
import { getDataTime, type PointSummary } from '../records/schemas.ts'
import { toWarnings, type Warning } from '../warnings.ts'
import { listRepairs } from './repairs.ts'

/**
 * Returns the reason why the log of a recovery point, cut after the event `sequence`, may differ from the current log.
 * Returns undefined if it is a part of the current history.
 *
 * @param points - All recovery points of the source, with their forks and repairs.
 */
export function findOtherHistory(
  point: PointSummary,
  points: readonly PointSummary[],
  sequence: number,
): string | undefined {
  const state = point.fork?.state
  if (state === 'abandoned') return 'it is on an abandoned timeline'
  if (state === 'unapplied') return 'it may be of another server'

  // Unlike regular backups, safety backups and recovered dumps get no mark from a restore.
  const time = Date.parse(point.kind === 'recovered' ? getDataTime(point) : point.createdAt)
  for (const { at, replacesAfter, rewoundTo } of listRepairs(points)) {
    if (replacesAfter === undefined || time >= Date.parse(at)) continue
    if (rewoundTo !== undefined && sequence > rewoundTo)
      return `the rewind at ${at} removed its events after ${rewoundTo}`
    if (time > Date.parse(replacesAfter)) return `the restore at ${at} replaced its data`
  }
  return undefined
}

/** Returns a warning if a recovery point that the user has named would bring another history of the log back. */
export function warnOfOtherHistory(id: string, points: readonly PointSummary[], sequence: number): Warning[] {
  const point = points.find((candidate) => candidate.id === id)
  const reason = point && findOtherHistory(point, points, sequence)
  return toWarnings(
    'forked-history',
    reason &&
      `${id} is outside the current history, because ${reason}. Removed events can come back, and live events before ${sequence} can be lost`,
  )
}
