/**
 * Decides which recovery points to keep and which to prune. Planning has no side effects, so a dry run matches a real
 * run.
 */
import { parseDurationSeconds } from '../format.ts'
import { isRegularBackup, IMPORTED_TAG, type PointKind } from '../points/ids.ts'
import { hasCompleteChain } from '../points/missing-parents.ts'
import { indexPoints, listDependents } from '../points/point-index.ts'
import { isFutureDated, newestFirst } from '../points/selection-rules.ts'
import { describeVerificationFailure, getDepthRank } from '../points/verification-failures.ts'
import type { PointSummary } from '../records/schemas.ts'
import { findDeclineReference, findShrinkHold, listShrinkHolds } from './shrink.ts'
import { getBranchKey, isAbandonedPoint } from '../points/forked-history.ts'
import { listPointsForStandby } from '../warm-standby.ts'

/** Count and age rules for keeping recovery points. An absent rule keeps nothing. */
export interface KeepRules {
  keepLast?: number
  /** Keep all recovery points younger than this duration, such as `30d`. */
  keepWithin?: string
  hourly?: number
  daily?: number
  weekly?: number
  monthly?: number
  yearly?: number
  /** True if `keepLast` is a default and was not configured. */
  byDefault?: boolean
}

/** The effective retention rules of a source in one repository. */
export interface RetentionRules extends KeepRules {
  /**
   * Separate rules for individual kinds of recovery points. Each listed kind is counted on its own and ignores the
   * general rules.
   */
  kinds?: Partial<Record<PointKind, KeepRules>>
  /**
   * The period that point-in-time recovery must cover, such as `7d`. Retention keeps the newest recovery point from
   * before this period, or the oldest recovery point if none is that old.
   */
  pitrWindow?: string
  /**
   * If true, keeps the largest recent backup if the source has become smaller since. Comparing later backups with the
   * kept backup reveals a gradual loss of data.
   */
  keepDeclineReference?: boolean
  /** If true, keeps the recovery points that a warm standby needs. */
  hasWarmStandby?: boolean
  /** IDs of the recovery points in a replica repository that the source's own repository has yet to receive. */
  awaitingReturn?: readonly string[]
  /** If true, keeps every recovery point to which an age rule applies. See backup-gap.ts. */
  isAgeSuspended?: boolean
}

interface RetentionPlan {
  keep: { source: string; id: string; reasons: string[] }[]
  /**
   * The recovery points to delete, newest first. In this order, an interrupted run never deletes a parent before its
   * dependents.
   */
  delete: { source: string; id: string; reason: string }[]
}

/** Retention period of the safety backup that is taken before a restore in place. */
export const SAFETY_BACKUP_DAYS = 7

/** If it is unknown which history is current, each is counted on its own for this long after its last backup. */
const RIVAL_HISTORY_DAYS = 30

interface RetentionOutcome {
  delete: readonly unknown[]
  locked: readonly unknown[]
  withDependents?: readonly unknown[]
  failed?: readonly unknown[]
  suspended?: string
  archive?: { unhealthy?: true }
  walArchives?: readonly { unhealthy?: true; locked?: string }[]
  transitioned?: { mismatched?: unknown }
}

/**
 * Returns true if a retention run needs an operator's attention, for any of these reasons:
 * - A failed verification prevented all deletions.
 * - Deletion by age is suspended after a gap in the backups.
 * - Archived WAL could not be pruned.
 * - A stored object does not match its backup's manifest.
 * - An expired recovery point was kept because another backup depends on it.
 * - Object locks prevented every planned deletion.
 */
export const isRetentionDegraded = (outcome: RetentionOutcome): boolean =>
  outcome.failed !== undefined ||
  outcome.suspended !== undefined ||
  outcome.archive?.unhealthy === true ||
  (outcome.walArchives ?? []).some(({ unhealthy, locked }) => unhealthy === true || locked !== undefined) ||
  outcome.withDependents !== undefined ||
  outcome.transitioned?.mismatched !== undefined ||
  (outcome.locked.length > 0 && outcome.locked.length === outcome.delete.length)

type KeepReasons = Map<PointSummary, string[]>

/**
 * Decides which recovery points of each source to keep and which to delete. Deletes nothing if `healthy` is false,
 * which means that a verification failed. Otherwise keeps:
 * - The recovery points that `rules` select.
 * - The newest recovery point, and the newest verified one (verified means that a test restore succeeded).
 * - One recovery point that does not need the base of the newest one, until that base has been read back.
 * - The recovery points that a hold protects from deletion.
 * - All backups that a kept recovery point depends on.
 *
 * A count rule such as `daily: 7` is applied twice: to all recovery points, and to the verified ones only. Backups of
 * the current day (UTC) and imports never displace another recovery point of an earlier day, and backups on request
 * never displace scheduled ones, because taking a backup needs fewer rights than deleting one. Recovery points on an
 * abandoned timeline or with a missing parent displace no others, and expire no sooner for it.
 */
export function planRetention(
  points: readonly PointSummary[],
  rules: RetentionRules,
  now: Date,
  { healthy }: { healthy: boolean },
): RetentionPlan {
  const plan: RetentionPlan = { keep: [], delete: [] }
  for (const source of [...new Set(points.map((point) => point.source))].sort()) {
    const sourcePoints = points.filter((point) => point.source === source).sort(newestFirst)
    const kept = healthy
      ? collectKeepReasons(sourcePoints, rules, now)
      : new Map(sourcePoints.map((point) => [point, ['a verification failed: nothing is deleted']]))
    for (const point of sourcePoints) {
      const reasons = kept.get(point)
      if (reasons) plan.keep.push({ source, id: point.id, reasons })
      else plan.delete.push({ source, id: point.id, reason: reasonToDelete(point) })
    }
  }
  return plan
}

/**
 * Returns the recovery points of one healthy source that {@link planRetention} keeps for a reason other than a
 * dependency.
 */
export const selectKeptByRules = (
  points: readonly PointSummary[],
  rules: RetentionRules,
  now: Date,
): PointSummary[] => [
  ...collectKeepReasons(points.toSorted(newestFirst), rules, now, { withDependencies: false }).keys(),
]

function collectKeepReasons(
  all: PointSummary[],
  rules: RetentionRules,
  now: Date,
  { withDependencies = true } = {},
): KeepReasons {
  const kept: KeepReasons = new Map()
  const keep = (point: PointSummary | undefined, reason: string) => {
    if (point && !kept.get(point)?.includes(reason)) kept.set(point, [...(kept.get(point) ?? []), reason])
  }
  // Future-dated recovery points must not count as the newest. Otherwise every new backup would be pruned immediately.
  for (const point of all) if (isFutureDated(point, now.getTime())) keep(point, 'dated in the future')
  const points = all.filter((point) => !kept.has(point))
  const histories = listHistories(points, now)
  if (!points.every(hasCompleteChain))
    for (const [history, complete] of listHistories(points.filter(hasCompleteChain), now))
      histories.push([` with a complete chain${history}`, complete])
  for (const [history, inHistory] of histories)
    for (const [subset, counted] of listCountedSubsets(inHistory, now)) {
      const suffix = subset + history
      const reasons = [...selectByRules(counted, rules, now)].filter(([point]) => point && !(suffix && kept.has(point)))
      for (const [point, reason] of reasons) keep(point, reason + suffix)
    }
  const shrinkHold = findShrinkHold(all)
  keep(shrinkHold, 'held until the shrink of the source is accepted')
  const tableHolds = listShrinkHolds(all).filter((point) => point !== shrinkHold)
  for (const point of tableHolds) keep(point, 'held because a table shrank or changed unusually')
  for (const point of points) if (point.held && point !== shrinkHold && !tableHolds.includes(point)) keep(point, 'held')
  const awaitingReturn = new Set(rules.awaitingReturn)
  for (const point of points)
    if (awaitingReturn.has(point.id)) keep(point, "not yet copied to the source's own repository")
  for (const point of points)
    if (!isRegularBackup(point) && ageSeconds(point.createdAt, now) <= SAFETY_BACKUP_DAYS * 86_400)
      keep(point, `${nameIrregular(point)} of the last ${SAFETY_BACKUP_DAYS} days`)
  if (rules.isAgeSuspended)
    for (const point of points) if (!kept.has(point) && hasAgeRule(point, rules)) keep(point, 'deletion by age waits')
  if (withDependencies) keepDependencies(all, kept, keep)
  return kept
}

const nameIrregular = ({ kind }: PointSummary) => (kind === 'recovered' ? 'dump from WAL' : 'safety backup')

const hasAgeRule = ({ kind }: PointSummary, rules: RetentionRules): boolean =>
  !isRegularBackup({ kind }) ||
  rules.pitrWindow !== undefined ||
  (rules.kinds?.[kind] ?? rules).keepWithin !== undefined

/**
 * Returns all recovery points, and the recovery points of each history that may be the current one, with the suffix for
 * their reasons. The rules apply to each list, so a mark can only add to the recovery points that are kept.
 */
function listHistories(points: PointSummary[], now: Date): [suffix: string, points: PointSummary[]][] {
  if (points.every(({ fork }) => !fork)) return [['', points]]
  const getRival = ({ fork, position }: PointSummary) =>
    fork?.state === 'undecided' && position ? getBranchKey(position) : undefined
  const rivals = [...new Set(points.flatMap((point) => getRival(point) ?? []))]
  const candidates = [
    points.filter(({ fork }) => !fork),
    ...rivals.map((rival) => points.filter((point) => !point.fork || getRival(point) === rival)),
  ]
  const isRecent = ([newest]: PointSummary[]) =>
    newest && ageSeconds(newest.createdAt, now) <= RIVAL_HISTORY_DAYS * 86_400
  const histories = [points.filter((point) => !isAbandonedPoint(point)), ...candidates.filter(isRecent)]
  return [['', points], ...histories.map((history): [string, PointSummary[]] => [' in its history', history])]
}

/** Returns the distinct subsets of recovery points to which the rules apply, each with the suffix for its reasons. */
function listCountedSubsets(points: PointSummary[], now: Date): [suffix: string, points: PointSummary[]][] {
  const today = utcDay(now.toISOString())
  const earlier = points.filter(({ createdAt }) => utcDay(createdAt) < today)
  const subsets = Object.entries(COUNTED_ORIGINS).flatMap(([origin, hasOrigin]): [string, PointSummary[]][] => [
    [origin && ` ${origin}`, points.filter(hasOrigin)],
    [` before today${origin && `, ${origin}`}`, earlier.filter(hasOrigin)],
  ])
  return subsets.filter(([suffix, subset]) => suffix === '' || subset.length < points.length)
}

/**
 * Selects the recovery points that others must not displace. The kind `scheduled` also covers backups from a scheduler
 * such as cron.
 */
const COUNTED_ORIGINS: Record<string, (point: PointSummary) => boolean> = {
  '': () => true,
  'without imports': ({ tags }) => !tags.includes(IMPORTED_TAG),
  'without backups on request': ({ isScheduled }) => isScheduled === true,
  'of the kind scheduled': ({ kind }) => kind === 'scheduled',
}

/** Applies the rules for which one recovery point can displace another. */
function* selectByRules(
  points: PointSummary[],
  rules: RetentionRules,
  now: Date,
): Iterable<[PointSummary | undefined, string]> {
  const regular = points.filter(isRegularBackup)
  yield [regular[0], 'newest']
  yield [regular.find((point) => point.verified) ?? points.find((point) => point.verified), 'newest verified']
  yield [selectIndependentPoint(regular), 'the newer base backup has not been read back by a verification']
  if (rules.keepDeclineReference)
    yield [findDeclineReference(points), 'largest recent backup, and the source is smaller now']
  if (rules.hasWarmStandby)
    for (const point of listPointsForStandby(regular, now.getTime())) yield [point, 'needed by the warm standby']
  if (rules.pitrWindow)
    for (const point of selectWindowBases(points, rules.pitrWindow, now))
      yield [point, `needed for the ${rules.pitrWindow} point-in-time recovery window`]
  for (const { label, group, rules: groupRules } of groupByRules(regular, rules))
    for (const [point, name] of applyKeepRules(group, groupRules, now)) yield [point, label + name]
}

/**
 * Returns the newest usable recovery point that shares no backup with the newest one, unless a verification has read
 * their base. One damaged object of a base can ruin all its deltas, however many are kept. `points` must be sorted
 * newest first.
 */
function selectIndependentPoint(points: PointSummary[]): PointSummary | undefined {
  const [newest] = points
  // A full backup without a chunk index gets no deltas.
  if (!newest || (newest.parents.length === 0 && !newest.indexKeyId)) return undefined
  const needed = new Set([newest.id, ...newest.parents])
  const isRelated = ({ id, parents }: PointSummary) => [id, ...parents].some((used) => needed.has(used))
  const isUsable = (point: PointSummary) => describeVerificationFailure(point, points) === undefined
  const wasRead = ({ verification }: PointSummary) =>
    verification && getDepthRank(verification) >= getDepthRank({ depth: 'read' })
  if (points.some((point) => isRelated(point) && wasRead(point) && isUsable(point))) return undefined
  return points.find((point) => !isRelated(point) && isUsable(point))
}

/**
 * Returns the base backups to keep so that point-in-time recovery can reach any time in the last `window`, such as
 * `7d`.
 *
 * Selects the newest backup from before the window, or the oldest backup if all are within the window. Prefers backups
 * without a failed verification. May return two backups if the first choice depends on a damaged backup.
 */
function selectWindowBases(points: readonly PointSummary[], window: string, now: Date): Set<PointSummary> {
  const isOlder = (point: PointSummary) => ageSeconds(point.completedAt, now) >= parseDurationSeconds(window)
  const isUsable = (point: PointSummary) => describeVerificationFailure(point, points) === undefined
  const older = points.filter((point) => isRegularBackup(point) && isOlder(point))
  const newest = older.find(({ verification }) => verification?.ok !== false) ?? older[0]
  const base =
    older.find(isUsable) ??
    points.find((point) => isOlder(point) && isUsable(point)) ??
    points.findLast(isUsable) ??
    points.at(-1)
  return new Set([newest, base].filter((point) => point !== undefined))
}

/**
 * Groups recovery points by the rules that apply. Each kind with its own rules forms a group, and all other kinds share
 * one group.
 */
function groupByRules(points: PointSummary[], { kinds = {}, ...general }: RetentionRules) {
  const byKind = Object.entries(kinds).map(([kind, rules]) => ({
    label: `${kind}: `,
    group: points.filter((point) => point.kind === kind),
    rules,
  }))
  return [{ label: '', group: points.filter(({ kind }) => kinds[kind] === undefined), rules: general }, ...byKind]
}

function* applyKeepRules(points: PointSummary[], rules: KeepRules, now: Date): Iterable<[PointSummary, string]> {
  const { keepWithin } = rules
  if (keepWithin !== undefined)
    for (const point of points)
      if (ageSeconds(point.createdAt, now) <= parseDurationSeconds(keepWithin)) yield [point, `within ${keepWithin}`]
  // Count rules include recovery points that failed verification, because such a backup may still be the only copy of
  // some data.
  const countedGroups = [points, points.filter(({ verified }) => verified)]
  for (const { rule, bucketOf } of COUNT_RULES) {
    const count = rules[rule]
    if (!count) continue
    const name = rule === 'keepLast' ? `last ${count}${rules.byDefault ? ' by default' : ''}` : `${rule} ${count}`
    for (const counted of countedGroups)
      for (const [newest] of [...Map.groupBy(counted, bucketOf).values()].slice(0, count))
        if (newest) yield [newest, name]
  }
}

/**
 * The retention rules that take a count. For example, `daily: 7` keeps the newest recovery point of each of the last 7
 * days with a backup. `keepLast` also counts days, so that the many backups of one day cannot displace all earlier days
 * on the next day.
 */
const COUNT_RULES = [
  { rule: 'keepLast', bucketOf: ({ id }: PointSummary) => id },
  { rule: 'keepLast', bucketOf: ({ createdAt }: PointSummary) => utcDay(createdAt) },
  { rule: 'hourly', bucketOf: ({ createdAt }: PointSummary) => utcHour(createdAt) },
  { rule: 'daily', bucketOf: ({ createdAt }: PointSummary) => utcDay(createdAt) },
  { rule: 'weekly', bucketOf: ({ createdAt }: PointSummary) => utcWeekStart(createdAt) },
  { rule: 'monthly', bucketOf: ({ createdAt }: PointSummary) => utcDay(createdAt).slice(0, 7) },
  { rule: 'yearly', bucketOf: ({ createdAt }: PointSummary) => utcDay(createdAt).slice(0, 4) },
] as const

function keepDependencies(
  points: PointSummary[],
  kept: KeepReasons,
  keep: (point: PointSummary | undefined, reason: string) => void,
): void {
  const byId = indexPoints(points)
  const needed = new Set(kept.keys())
  for (const point of needed)
    for (const id of point.parents) {
      const parent = byId.get(id)
      if (parent) needed.add(parent)
    }

  // One reason names all dependents, because the number of pairs grows with the square of a chain's length.
  for (const [id, [newest, ...others]] of listDependents(points.filter((point) => needed.has(point))))
    keep(byId.get(id), `needed by ${newest}${others.length > 0 ? ` and ${others.length} more` : ''}`)
}

function reasonToDelete(point: PointSummary): string {
  if (!isRegularBackup(point)) return `${nameIrregular(point)} older than ${SAFETY_BACKUP_DAYS} days`
  return point.verification?.ok === false ? 'its verification failed, and no rule keeps it' : 'no rule keeps it'
}

const ageSeconds = (time: string, now: Date): number => (now.getTime() - Date.parse(time)) / 1000

/** Most times are in UTC already, and their conversion would be the largest cost of a plan. */
const toUtc = (time: string): string => (time.endsWith('Z') ? time : new Date(time).toISOString())

const utcHour = (time: string): string => toUtc(time).slice(0, 13)

const utcDay = (time: string): string => toUtc(time).slice(0, 10)

function utcWeekStart(createdAt: string): string {
  const at = new Date(createdAt)
  at.setUTCDate(at.getUTCDate() - ((at.getUTCDay() + 6) % 7))
  return utcDay(at.toISOString())
}
