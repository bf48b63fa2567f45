/** Orders recovery points by age, and selects one by `latest`, `random` or id, or as the default for a restore. */
import { getDataTime, type PointSummary } from '../records/schemas.ts'
import { describeVerificationFailure, describeNewerRecords } from './verification-failures.ts'
import { errors } from '../errors.ts'
import { describeFork, isAbandonedPoint } from './forked-history.ts'
import { formatTimeSpan } from '../format.ts'
import { findReplacedPoints, warnIfLacksRepair } from './repairs.ts'
import { dedupeWarnings, toWarnings, type Warning } from '../warnings.ts'
import { isRegularBackup } from './ids.ts'
import { hasCompleteChain } from './missing-parents.ts'

/** Comparator that sorts recovery points from newest to oldest. For equal times, the greater ID comes first. */
export function newestFirst(
  a: Pick<PointSummary, 'createdAt' | 'id'>,
  b: Pick<PointSummary, 'createdAt' | 'id'>,
): number {
  return Date.parse(b.createdAt) - Date.parse(a.createdAt) || (a.id < b.id ? 1 : -1)
}

/** The tolerated difference between the clocks of two machines. A timestamp further in the future counts as wrong. */
const CLOCK_TOLERANCE_MS = 3_600_000

/**
 * Returns true if the recovery point is dated more than an hour after `now` (epoch milliseconds). Such a date comes
 * from a wrong clock, so the real age is unknown.
 */
export const isFutureDated = ({ createdAt }: Pick<PointSummary, 'createdAt'>, now: number): boolean =>
  Date.parse(createdAt) > now + CLOCK_TOLERANCE_MS

/**
 * Returns the newest recovery point. Skips the safety backups taken before restores unless no other recovery point
 * exists, because they contain data that was deliberately replaced. Never returns a recovery point on an abandoned
 * timeline.
 */
export function findNewestPoint(points: readonly PointSummary[]): PointSummary | undefined {
  const sorted = points.filter((point) => !isAbandonedPoint(point)).sort(newestFirst)
  return sorted.find(isRegularBackup) ?? sorted[0]
}

/** Returns the newest verified recovery point that is not a safety backup. */
export const findNewestVerified = (points: readonly PointSummary[]): PointSummary | undefined =>
  findNewestPoint(points.filter((point) => point.verified && isRegularBackup(point)))

/**
 * Like {@link findNewestVerified}, but a recovery point that a warm standby has applied counts too. Only for the status
 * and the RPO.
 */
export const findNewestVerifiedOrApplied = (points: readonly PointSummary[]): PointSummary | undefined =>
  findNewestPoint(
    points.filter(
      (point) =>
        isRegularBackup(point) &&
        (point.verified || (point.applied?.isVerified && !describeVerificationFailure(point, points))),
    ),
  )

/** Returns true if a request leaves the choice of the recovery point to Holdfast. */
export const isPointAlias = (requested: string): boolean => requested === 'latest' || requested === 'random'

/** A selected recovery point. */
export interface PointSelection {
  id: string
  /** Warnings for the operator who restores this recovery point. */
  warnings: Warning[]
}

/**
 * Selects the default recovery point for a restore: the newest that has not failed verification, or if all have failed,
 * the newest whose parents exist. The warnings name the skipped recovery points. Recovery points dated after `now` (epoch milliseconds)
 * rank last, because their real age is unknown. Never selects a safety backup, or a recovery point on an abandoned
 * timeline.
 *
 * A newer unverified recovery point is preferred to an older verified one, which would silently lose all writes between
 * the two. See {@link describeUnverifiedChoice}.
 */
export function selectDefaultPoint(
  points: readonly PointSummary[],
  now = Number.POSITIVE_INFINITY,
): PointSelection | undefined {
  const { regular = [], abandoned = [] } = Object.groupBy(points.filter(isRegularBackup), (point) =>
    isAbandonedPoint(point) ? 'abandoned' : 'regular',
  )
  const isFuture = (point: PointSummary) => isFutureDated(point, now)
  const sorted = regular.toSorted((a, b) => Number(isFuture(a)) - Number(isFuture(b)) || newestFirst(a, b))
  const intact = sorted.findIndex((point) => describeVerificationFailure(point, points) === undefined)
  const at = intact >= 0 ? intact : sorted.findIndex(hasCompleteChain)
  const chosen = sorted[Math.max(at, 0)]
  if (!chosen) return undefined
  const skipped = sorted
    .slice(0, Math.max(at, 0))
    .map(
      (point) =>
        `${point.id} ${isFuture(chosen) ? '' : 'is newer, but '}was not used: ${describeVerificationFailure(point, points)}`,
    )
  const future = sorted.find(isFuture)
  const wrongClock = future
    ? [`${future.id} is dated in the future. Check this machine's clock, and specify a recovery point`]
    : []
  const [forked] = abandoned.filter((point) => newestFirst(point, chosen) < 0).sort(newestFirst)
  if (forked?.fork?.state === 'replaced')
    skipped.push(`${forked.id} is newer, but was not used: the restore in place at ${forked.fork.at} replaced its data`)
  else if (forked?.unappliedConfig)
    skipped.push(`${forked.id} is newer, but was not used: a worker took it with an unapplied configuration`)
  else if (forked)
    skipped.push(
      `${forked.id} is newer, but was not used: it is on the abandoned timeline ${forked.position?.timeline}`,
    )
  return {
    id: chosen.id,
    warnings: [...toWarnings('point-choice', ...wrongClock, ...skipped), ...listPointWarnings(chosen, points)],
  }
}

/**
 * Returns the backups of one source as they were at `time` (ISO 8601): without the later ones, and without the later
 * repairs.
 */
function listPointsAt(points: readonly PointSummary[], time: string, toleranceMs: number): PointSummary[] {
  if (isFutureDated({ createdAt: time }, Date.now()))
    throw errors.targetOutOfRange(`Cannot restore the state at ${time}: that time is in the future`, {
      object: time,
      next: 'check the time and its offset from UTC',
    })
  const isPast = (at: string) => Date.parse(at) <= Date.parse(time) + toleranceMs
  const known = points.map((point) => ({ ...point, repairs: point.repairs?.filter(({ at }) => isPast(at)) }))
  const replaced = findReplacedPoints(known)
  return known
    .map((point) => ({
      ...point,
      fork: replaced.get(point) ?? (point.fork?.state === 'replaced' ? undefined : point.fork),
    }))
    .filter((point) => isRegularBackup(point) && isPast(getDataTime(point)))
}

/**
 * Selects the newest usable backup at or before `time` (ISO 8601), for a source whose later writes cannot be replayed.
 *
 * @param requested - `latest`, the ID that an earlier call returned, or the ID of a dump that was recovered from WAL.
 * @throws TARGET_OUT_OF_RANGE if no backup is that old, or if the time is in the future.
 * @throws INPUT_INVALID if `requested` is another recovery point.
 */
export function choosePointAt(
  points: readonly PointSummary[],
  time: string,
  requested = 'latest',
): PointSelection & { note: string } {
  const recovered = points.find(({ id, kind }) => id === requested && kind === 'recovered')
  if (recovered && Date.parse(getDataTime(recovered)) <= Date.parse(time)) {
    const note = `${requested} is the database as of ${getDataTime(recovered)}, recovered from the WAL of its server`
    return { id: requested, warnings: listPointWarnings(recovered, points), note }
  }

  // Holdfast prints the time of a backup in whole seconds, and that text must select the same backup.
  const named = points.find(({ id }) => id === requested)
  const isExact = time.includes('.') || (named && Date.parse(getDataTime(named)) <= Date.parse(time))
  const earlier = listPointsAt(points, time, isExact ? 0 : 999)
  requireDefaultPoint(earlier)
  const choice = selectDefaultPoint(earlier)
  const point = points.find(({ id }) => id === choice?.id)
  if (!choice || !point) {
    const oldest = points.filter(isRegularBackup).sort(newestFirst).at(-1)
    throw errors.targetOutOfRange(
      `There is no backup at or before ${time}${oldest ? `. The oldest is from ${oldest.createdAt}` : ''}`,
      {
        object: time,
        next: `choose a later time, or a recovery point: holdfast point list ${points[0]?.source}`,
      },
    )
  }
  if (requested !== 'latest' && requested !== point.id)
    throw errors.inputInvalid(
      `Cannot restore ${requested} to ${time}: without WAL, a time only selects a backup, which is ${point.id}`,
      {
        object: requested,
        next: 'name either the time or the recovery point',
      },
    )
  const ageMs = Date.parse(time) - Date.parse(getDataTime(point))
  const relation = ageMs < 0 ? 'began in the second' : 'is the newest backup at or before'
  const distance =
    ageMs < 1000
      ? `It has the data as of ${getDataTime(point)}`
      : `It lacks the writes of the ${formatTimeSpan(getDataTime(point), time)} in between`
  const warnings = dedupeWarnings([...choice.warnings, ...listPointWarnings(point, points)])
  return {
    id: point.id,
    warnings,
    note: `${point.id} ${relation} ${time}. ${distance}`,
  }
}

/** Returns the newest verified recovery point, if the selected recovery point `id` is newer and not verified. */
export function findVerifiedAlternative(id: string, points: readonly PointSummary[]): PointSummary | undefined {
  const chosen = points.find((point) => point.id === id)
  const verified = findNewestVerified(points)
  return chosen && verified && !chosen.verified && newestFirst(chosen, verified) < 0 ? verified : undefined
}

/** Returns the note that the selected recovery point `id` is newer than the newest verified one, if it is. */
export function describeUnverifiedChoice(id: string, points: readonly PointSummary[]): string | undefined {
  const verified = findVerifiedAlternative(id, points)
  return (
    verified &&
    `${id} was not verified when it was selected. The newest verified recovery point was ${verified.id}, which lacks the writes since then`
  )
}

/** Throws NOT_FOUND if all backups of a source, apart from safety backups, are on abandoned timelines. */
function refuseOnlyAbandoned(points: readonly PointSummary[]): void {
  const regular = points.filter(isRegularBackup).sort(newestFirst)
  const [newest] = regular
  if (!newest || !regular.every(isAbandonedPoint)) return
  throw errors.notFound(`${newest.source} has no recovery point in its current history: ${describeFork(newest)}`, {
    object: 'latest',
    next: `back up the current primary: holdfast backup ${newest.source}. To use the abandoned data, name its recovery point: ${newest.id}`,
  })
}

/** Throws NOT_FOUND if each backup that a restore could take by default needs a missing one. */
function refuseOnlyIncomplete(points: readonly PointSummary[]): void {
  const candidates = points.filter((point) => isRegularBackup(point) && !isAbandonedPoint(point))
  const newest = findNewestPoint(candidates)
  if (!newest || candidates.some(hasCompleteChain)) return
  const { source, id, missingParent } = newest
  throw errors.notFound(`${source} has no complete backup to restore: ${id} needs ${missingParent}, which is missing`, {
    object: missingParent,
    next: `look for a copy of the missing records: holdfast audit verify. To see all recovery points: holdfast point list ${source}`,
  })
}

/**
 * Throws NOT_FOUND if a source has only safety backups, backups on abandoned timelines and backups with a missing
 * parent, which are restored only if the user names them.
 */
export function requireDefaultPoint(points: readonly PointSummary[]): void {
  refuseOnlyAbandoned(points)
  refuseOnlyIncomplete(points)
  const newest = findNewestPoint(points)
  if (!newest || isRegularBackup(newest)) return
  throw errors.notFound(`${newest.source} has only safety backups, which hold data that a restore replaced`, {
    object: 'latest',
    next: `to use the newest safety backup, name it as the recovery point: ${newest.id}`,
  })
}

/**
 * Returns warnings about restoring a recovery point that failed verification, is outside the current history, or is a
 * safety backup.
 */
export function listPointWarnings(point: PointSummary, points: readonly PointSummary[]): Warning[] {
  const failure = describeVerificationFailure(point, points)
  return [
    ...toWarnings('verification-failed', failure && `${point.id}: ${failure}`),
    ...toWarnings('repository-unreadable', describeNewerRecords(point)),
    ...(point.kind === 'pre_restore'
      ? toWarnings('point-choice', `${point.id} is the safety backup of a restore`)
      : toWarnings('forked-history', describeFork(point))),
  ]
}

/**
 * Selects a recovery point by `latest`, `random` or id.
 *
 * @throws NOT_FOUND if none matches.
 */
export function choosePoint(points: PointSummary[], source: string, requested: string): PointSelection {
  const sorted = points.toSorted(newestFirst)
  if (isPointAlias(requested)) refuseOnlyAbandoned(points)
  const current = sorted.filter((point) => !isAbandonedPoint(point))
  const pool = current.some(hasCompleteChain) ? current.filter(hasCompleteChain) : current
  const id = requested === 'random' ? pool[Math.floor(Math.random() * pool.length)]?.id : requested
  const chosen = requested === 'latest' ? findNewestPoint(points) : sorted.find((point) => point.id === id)
  if (chosen) return { id: chosen.id, warnings: listPointWarnings(chosen, points) }
  throw errors.notFound(
    sorted.length === 0
      ? `${source} has no recovery point`
      : `${source} has no recovery point "${requested}"; its newest is ${sorted[0]?.id}`,
    { object: requested, next: sorted.length === 0 ? `holdfast backup ${source}` : `holdfast point list ${source}` },
  )
}

/** Like {@link choosePoint}, for a restore. Also warns if the recovery point is the newest, but lacks a repair. */
export function chooseNamedPoint(points: PointSummary[], source: string, requested: string): PointSelection {
  const { id, warnings } = choosePoint(points, source, requested)
  const newest = findNewestPoint(points)
  return { id, warnings: newest?.id === id ? [...warnings, ...warnIfLacksRepair(newest, points)] : warnings }
}
