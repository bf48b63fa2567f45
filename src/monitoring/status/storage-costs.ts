/** Calculates what the deletion of a recovery point frees, and how large a repository will become. Performs no I/O. */
import {
  findWarmStandby,
  getMemberName,
  listReplicaTargets,
  listSourceRepositories,
  type ReplicaSettings,
} from '../../config/lookup.ts'
import { resolvePruningRules, resolveRetentionRules } from '../../config/merge-retention-settings.ts'
import type { Config, SourceConfig } from '../../config/schema.ts'
import { isDropped } from '../../config/discovery/server-sources.ts'
import { predictBackups, type ScheduledJob } from '../../core/retention/backup-period.ts'
import { formatBytes } from '../../core/format.ts'
import { kindOfSchedule } from '../../core/points/ids.ts'
import type { RepositoryUsage } from '../../core/retention/quota.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { isFallbackPoint } from '../../core/retention/replication-policy.ts'
import { projectRetainedBytes } from '../../core/retention/retained-size.ts'
import { selectKeptByRules } from '../../core/retention/retention-policy.ts'
import { listRunTimes, longestInterval, parseCalendar } from '../../core/time/schedule-calendar.ts'
import { listShrinkHolds } from '../../core/retention/shrink.ts'
import { findUnclearedFailures } from '../../core/points/verification-failures.ts'
import type { LocatedPoint, PointListing } from '../../history/list-points.ts'
import { CHECK_PARTS } from '../../contract/repository-check.ts'
import {
  type SourceTraffic,
  projectSourceTraffic,
  type ReadPattern,
  sumMonthlyTraffic,
} from '../../core/retention/monthly-traffic.ts'
import { getCapabilities } from '../../repository/stores/registry.ts'

const DAY_MS = 86_400_000

/** A recovery point with the space that its deletion frees. */
export type PointWithCost = LocatedPoint & {
  /**
   * The bytes that `point delete` and the next prune free in each repository that holds the recovery point: its own
   * stored bytes, and the bytes of the backups that are only kept for it. 0 if the deletion would be refused. Object
   * locks are not considered.
   */
  freedBytes: Record<string, number>
}

const sumStoredBytes = (points: Iterable<PointSummary>): number =>
  [...points].reduce((sum, { storedBytes }) => sum + storedBytes, 0)

/** Adds `freedBytes` to some of the recovery points of a listing. The figures always consider the whole listing. */
export function addFreedBytes(
  config: Config,
  byRepository: PointListing['byRepository'],
  shown: readonly LocatedPoint[],
): PointWithCost[] {
  const result = shown.map((point): PointWithCost => ({ ...point, freedBytes: {} }))
  const shownBySource = Map.groupBy(result, ({ source }) => source)
  for (const [repository, all] of byRepository)
    for (const [source, points] of Map.groupBy(all, ({ source }) => source)) {
      const wanted = shownBySource.get(source)
      if (!wanted) continue
      const byId = new Map(points.map((point) => [point.id, point]))
      const measure = createDeletionMeter(config.sources[source], repository, byId)
      for (const { id, freedBytes } of wanted) {
        const point = byId.get(id)
        if (point) freedBytes[repository] = measure(point)
      }
    }
  return result
}

/**
 * Formats `freedBytes` like `1.2 MB`, or like `1.2 MB, -` if the `repositories` differ, in their order. A dash means
 * nothing.
 */
export function formatFreedBytes({ freedBytes, repositories = Object.keys(freedBytes) }: PointWithCost): string {
  const sizes = repositories.map((name) => (freedBytes[name] ? formatBytes(freedBytes[name]) : '-'))
  return (new Set(sizes).size > 1 ? sizes : sizes.slice(0, 1)).join(', ')
}

/** Returns a function that calculates the freed bytes for a recovery point of one source in one repository. */
function createDeletionMeter(
  settings: SourceConfig | undefined,
  repository: string,
  byId: ReadonlyMap<string, PointSummary>,
) {
  const points = [...byId.values()]
  const verified = points.filter((point) => point.verified)
  const lastVerified = verified.length === 1 ? verified : []
  const refused = new Set([
    ...points.flatMap(({ parents }) => parents),
    ...[...points.filter(({ held }) => held), ...listShrinkHolds(points), ...lastVerified].map(({ id }) => id),
  ])

  // Nothing is pruned of a retired source, in a repository that the source no longer uses, or after a failed
  // verification.
  const now = new Date()
  const isPruned =
    settings && listSourceRepositories(settings).includes(repository) && findUnclearedFailures(points).length === 0
  const awaitingReturn = repository === settings?.repository ? [] : points.filter(isFallbackPoint).map(({ id }) => id)
  const rules = isPruned
    ? { ...resolvePruningRules(settings, repository, points, now).rules, awaitingReturn }
    : undefined
  const selectKept = (from: PointSummary[]) => (rules ? selectKeptByRules(from, rules, now) : from)
  const keptByRules = new Set(selectKept(points))
  const kept = withAncestors(keptByRules, byId)
  const uses = Map.groupBy(
    [...kept].flatMap(({ parents }) => parents),
    String,
  )
  const isOnlyKeptForOne = (id: string) => uses.get(id)?.length === 1 && !keptByRules.has(byId.get(id) as PointSummary)

  return (point: PointSummary): number => {
    if (refused.has(point.id)) return 0
    if (!point.parents.some(isOnlyKeptForOne)) return point.storedBytes

    // The rules are applied again, because a parent often takes the place of the deleted recovery point, such as the
    // last one of a month. Only the backups of the same full backup compete with the parents for that place, so the
    // other dependencies are left out.
    const ancestors = [...withAncestors([point], byId)].slice(1)
    const isCandidate = (other: PointSummary) =>
      keptByRules.has(other) || other.parents[0] === point.parents[0] || ancestors.includes(other)
    const keptAfter = withAncestors(selectKept(points.filter((other) => other !== point && isCandidate(other))), byId)
    return (
      point.storedBytes + sumStoredBytes(ancestors.filter((ancestor) => kept.has(ancestor) && !keptAfter.has(ancestor)))
    )
  }
}

/** Returns the recovery points, followed by all that they depend on. */
function withAncestors(points: Iterable<PointSummary>, byId: ReadonlyMap<string, PointSummary>): Set<PointSummary> {
  const found = new Set(points)
  for (const { parents } of found) for (const parent of parents.flatMap((id) => byId.get(id) ?? [])) found.add(parent)
  return found
}

/**
 * Returns the usage of each repository of a listing, with its `projection` if at least one of its sources can be
 * projected. Other sources count with their present size, and so do the recovery points on hold.
 */
export function addProjections(
  config: Config,
  listing: Pick<PointListing, 'byRepository' | 'repositories'>,
): RepositoryUsage[] {
  const stored = new Map(
    [...listing.byRepository].map(([name, points]) => [name, Map.groupBy(points, ({ source }) => source)]),
  )
  const getPoints = (repository: string, source: string) => stored.get(repository)?.get(source) ?? []

  return listing.repositories.map((usage) => {
    const { repository, maxBytes = Number.POSITIVE_INFINITY } = usage
    const sources = Object.entries(config.sources).filter(([, settings]) =>
      listSourceRepositories(settings).includes(repository),
    )
    const unprojectedSources: string[] = []
    const traffic: SourceTraffic[] = []
    let bytes = usage.usedBytes
    for (const [source, settings] of sources) {
      const period = predictBackups(
        getPoints(settings.repository, source),
        listJobs(config, source, settings, repository),
        settings.deltas,
      )
      if (!period) {
        unprojectedSources.push(source)
        continue
      }
      const points = getPoints(repository, source)
      const onHold = withAncestors(
        points.filter(({ held }) => held),
        new Map(points.map((point) => [point.id, point])),
      )
      const replica = listReplicaTargets(settings).find(({ to }) => to === repository)
      const { autoVerify, schedules, verify } = settings
      const isRead =
        autoVerify || replica?.verify === 'read' || (schedules.verify ?? verify.restore ?? verify.read) !== undefined
      bytes += projectRetainedBytes(period, resolveRetentionRules(settings, repository), { ...replica, isRead })
      bytes += sumStoredBytes(onHold) - sumStoredBytes(points)
      traffic.push(projectSourceTraffic(period, describeReads(settings, replica)))
    }
    if (unprojectedSources.length === sources.length) return usage

    const { repositoryCheck, repositories } = config
    const check = repositoryCheck && { bytes: bytes / CHECK_PARTS, intervalMs: getIntervalMs(repositoryCheck.calendar) }
    const monthly = getCapabilities(repositories[repository]).isObjectStorage
      ? sumMonthlyTraffic(traffic, check)
      : undefined
    return { ...usage, projection: { bytes, exceedsMax: bytes > maxBytes, unprojectedSources, monthly } }
  })
}

/** Returns the mean time between the runs of a calendar. */
function getIntervalMs(text: string): number {
  const calendar = parseCalendar(text)
  if (calendar.dayOfMonth) return longestInterval(calendar) * 1000
  const week = Array.from({ length: 7 }, (_, day) => listRunTimes(calendar, day * DAY_MS)).flat()
  return (7 * DAY_MS) / week.length
}

/** Describes the reads of a source's backups in its own repository, or in the repository of `replica`. */
function describeReads(settings: SourceConfig, replica: ReplicaSettings | undefined): ReadPattern {
  if (replica) {
    const readBackMs = Math.max(DAY_MS, replica.schedule ? getIntervalMs(replica.schedule.calendar) : 0)
    return replica.verify === 'read' ? { chainReadsMs: [readBackMs], copies: 1 } : { chainReadsMs: [], copies: 0 }
  }
  const { autoVerify, schedules, verify } = settings
  const calendars = [schedules.verify?.calendar, verify.restore, verify.read].filter((text) => text !== undefined)
  return {
    chainReadsMs: [...calendars.map(getIntervalMs), ...(autoVerify ? [0] : [])],
    copies: listReplicaTargets(settings).length + (findWarmStandby(settings) ? 1 : 0),
  }
}

/** Returns the schedules that determine which backups of a source a repository holds. */
function listJobs(config: Config, source: string, settings: SourceConfig, repository: string): ScheduledJob[] {
  if (isDropped(config, source)) return []
  const sets = Object.values(config.sets).filter(({ sources }) =>
    sources.some((member) => getMemberName(member) === source),
  )
  const jobs: (readonly [ScheduledJob['job'] | undefined, string | undefined])[] = [
    ...Object.entries(settings.schedules).map(([name, { calendar }]) => [kindOfSchedule(name), calendar] as const),
    ...sets.map(({ schedule }) => ['scheduled', schedule?.calendar] as const),
    ['verify', settings.schedules.verify?.calendar],
    ['verify', settings.verify.restore],
    ['replicate', listReplicaTargets(settings).find(({ to }) => to === repository)?.schedule?.calendar],
  ]
  return jobs.flatMap(([job, calendar]) => (job && calendar ? { job, calendar: parseCalendar(calendar) } : []))
}
