/**
 * Detects an unusually long time without a backup. A clock that jumped ahead and a long stop look alike: all recovery
 * points seem to have expired at once, and nothing has replaced them.
 */
import { IMPORTED_TAG } from '../points/ids.ts'
import type { BackupGap, PointSummary } from '../records/schemas.ts'
import { isFutureDated, newestFirst } from '../points/selection-rules.ts'

const DAY_MS = 86_400_000
/** The days with a backup that close a gap. Many backups at once must not shorten the wait. */
const DAYS_TO_CLOSE = 7

const getDay = ({ createdAt }: Pick<PointSummary, 'createdAt'>): number => Math.floor(Date.parse(createdAt) / DAY_MS)

/** Returns the recovery points of one source that show when it was backed up, newest first. */
export const listDatedBackups = (points: readonly PointSummary[], now: number): PointSummary[] =>
  points
    .filter((point) => point.kind !== 'recovered' && !point.tags.includes(IMPORTED_TAG) && !isFutureDated(point, now))
    .sort(newestFirst)

/**
 * Returns the open gap of a source, if any: a time without a backup of more than two days and more than twice the usual
 * interval.
 *
 * @param now - Epoch milliseconds.
 * @param intervalSeconds - The usual time between backups. Defaults to the longest interval between the last days with
 *   a backup.
 */
export function findOpenGap(
  points: readonly PointSummary[],
  now: number,
  intervalSeconds?: number,
): BackupGap | undefined {
  const backups = listDatedBackups(points, now)
  const [newest] = backups
  if (!newest) return undefined
  const days = [...new Set(backups.map(getDay))].slice(0, DAYS_TO_CLOSE)
  const observedMs = Math.max(0, ...days.slice(1).map((day, index) => (days[index] ?? day) - day)) * DAY_MS
  const limitMs = 2 * Math.max(DAY_MS, intervalSeconds ? intervalSeconds * 1000 : observedMs)
  const { createdAt, gapAcceptedAt, gap } = newest
  const isAccepted = gapAcceptedAt && !isFutureDated({ createdAt: gapAcceptedAt }, now)
  const since = isAccepted ? gapAcceptedAt : createdAt
  if (now - Date.parse(since) > limitMs) return { since, backupDays: 0 }
  return isAccepted ? undefined : gap
}

/** Returns the gap to record in the manifest of a backup from `createdAt`. See {@link findOpenGap}. */
export function advanceGap(
  points: readonly PointSummary[],
  createdAt: string,
  intervalSeconds?: number,
): BackupGap | undefined {
  const now = Date.parse(createdAt)
  const gap = findOpenGap(points, now, intervalSeconds)
  if (!gap) return undefined
  const isNewDay = !listDatedBackups(points, now).some((point) => getDay(point) === getDay({ createdAt }))
  const backupDays = gap.backupDays + Number(isNewDay)
  return backupDays < DAYS_TO_CLOSE ? { ...gap, backupDays } : undefined
}

/** Explains why deletion by age waits, and how it resumes. `repository` is the name of a replica repository. */
export const describeGap = (source: string, { since, backupDays }: BackupGap, repository?: string): string =>
  `deletion by age waits, because ${source} had no backup for a long time after ${since}, or the clock has jumped. ` +
  `It resumes after backups on ${DAYS_TO_CLOSE - backupDays} more days. ` +
  `If the clock is right, resume it now: holdfast accept gap ${source}${repository ? ` --repository ${repository}` : ''}`
