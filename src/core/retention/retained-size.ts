/** Calculates how much space retention keeps of backups that repeat for ever. */
import type { BackupPeriod, PredictedBackup } from './backup-period.ts'
import { parseDurationMs } from '../format.ts'
import type { PointKind } from '../points/ids.ts'
import type { KeepRules, RetentionRules } from './retention-policy.ts'

const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** The size goes up and down between full backups, so it is calculated at this many times of a period. */
const SAMPLES = 7

const startOfDay = (at: number) => Math.floor(at / DAY_MS) * DAY_MS

/** The count rules of retention-policy.ts, each with the start of the bucket that contains a time. */
const COUNT_RULES = [
  ['keepLast', (at: number) => at],
  ['keepLast', startOfDay],
  ['hourly', (at: number) => Math.floor(at / HOUR_MS) * HOUR_MS],
  ['daily', startOfDay],
  ['weekly', (at: number) => startOfDay(at) - ((new Date(at).getUTCDay() + 6) % 7) * DAY_MS],
  ['monthly', (at: number) => new Date(startOfDay(at)).setUTCDate(1)],
  ['yearly', (at: number) => new Date(startOfDay(at)).setUTCMonth(0, 1)],
] as const

interface RetainedSizeOptions {
  /** True if verifications read the backups. Otherwise retention keeps a recovery point of the previous chain. */
  isRead: boolean
  /** With `newest`, the backups that a replica repository receives. See the setting `replicas`. */
  kinds?: readonly PointKind[]
  newest?: number
}

/**
 * A backup in any repetition of the period. `position` counts all backups, and is negative before the predicted period.
 */
type Occurrence = { at: number; position: number }

/** The backups of a period that a rule counts, with their positions, oldest first. */
type Series = Occurrence[]

/**
 * Returns the most bytes that a repository holds after pruning, once every rule has all the backups that it asks for.
 * It follows the rules of `planRetention`, but visits only the backups that are kept, so years of frequent backups cost
 * no more time than weeks.
 */
export function projectRetainedBytes(
  period: BackupPeriod,
  rules: RetentionRules,
  options: RetainedSizeOptions,
): number {
  const { backups, lengthMs } = period
  const all = backups.map(({ at }, position) => ({ at, position }))
  const getBackup = ({ position }: Occurrence) => backups[position] as PredictedBackup

  // A replication on a schedule may take only the newest backups.
  const { kinds, newest = all.length } = options
  const eligible = all.filter((backup) => kinds?.includes(getBackup(backup).kind) ?? true)
  const runs = newest < eligible.length ? all.filter((backup) => getBackup(backup).replicate) : []
  const taken = new Set(runs.flatMap(({ at }) => eligible.filter((backup) => backup.at <= at).slice(-newest)))
  const received = runs.length > 0 ? [...taken] : eligible

  const groups = [...Map.groupBy(received, (backup) => rules.kinds?.[getBackup(backup).kind] ?? rules)].map(
    ([groupRules, series]) => ({
      rules: groupRules as KeepRules,
      withinMs: parseDurationMs(groupRules.keepWithin ?? '0s'),
      series,
      verified: series.filter((backup) => getBackup(backup).verify),
    }),
  )
  const keepAllMs = received.length < all.length ? 0 : Math.min(...groups.map(({ withinMs }) => withinMs))
  const needsSecondChain = !options.isRead && backups.some(({ parent }) => parent !== undefined)
  const timeline = createTimeline(period)

  const measure = (now: Occurrence) => {
    // All backups after `edge` are kept, and are summed without a visit. The first of them needs every earlier backup
    // that any of them needs.
    const edge = timeline.findLatest(all, now.at - keepAllMs) ?? now
    const kept = new Set<number>()
    const keep = (position: number | undefined) => {
      for (let next = position; next !== undefined && !kept.has(next); next = timeline.getParent(next)) kept.add(next)
    }
    if (edge.position < now.position) keep(edge.position + 1)
    if (rules.pitrWindow) keep(timeline.findLatest(received, now.at - parseDurationMs(rules.pitrWindow))?.position)

    if (needsSecondChain)
      for (const until of [now.at, startOfDay(now.at) - 1])
        keep(timeline.findFull(timeline.findLatest(all, until)?.position ?? 0) - 1)

    for (const group of groups) {
      for (const { at, position } of timeline.walk(group.series, edge.at)) {
        if (at < now.at - group.withinMs) break
        keep(position)
      }

      // Retention counts all backups and the verified ones, each with and without the current day's backups.
      for (const series of [group.series, group.verified])
        for (const until of [now.at, startOfDay(now.at) - 1])
          for (const [rule, startOf] of COUNT_RULES)
            for (const { position } of timeline.walk(series, until, startOf, group.rules[rule] ?? 0)) keep(position)
    }

    let bytes = timeline.sumUpTo(now.position) - timeline.sumUpTo(edge.position)
    for (const position of kept)
      if (position <= edge.position) bytes += timeline.sumUpTo(position) - timeline.sumUpTo(position - 1)
    return bytes
  }
  const times = Array.from({ length: SAMPLES }, (_, index) => (all[0]?.at ?? 0) + (index * lengthMs) / SAMPLES)

  // On the first day of a month or year, those rules keep one more backup.
  times.push(Date.UTC(new Date(times[0] ?? 0).getUTCFullYear() + 1, 0, 2) - 1)
  return Math.round(Math.max(...times.map((time) => measure(timeline.findLatest(all, time) as Occurrence))))
}

/** Returns lookups in the endless repetition of a period. */
function createTimeline({ backups, lengthMs }: BackupPeriod) {
  const start = backups[0]?.at ?? 0
  const getRound = (position: number) => Math.floor(position / backups.length)
  const getIndex = (position: number) => position - getRound(position) * backups.length
  let periodBytes = 0
  const sums = backups.map(({ storedBytes }) => (periodBytes += storedBytes))

  /** Returns the newest backup of a series at or before a time. Undefined if the series is empty. */
  function findLatest(series: Series, time: number): Occurrence | undefined {
    const round = Math.floor((time - (series[0]?.at ?? start)) / lengthMs)
    let low = 0
    for (let high = series.length; high - low > 1; ) {
      const middle = (low + high) >> 1
      if ((series[middle] as Occurrence).at + round * lengthMs <= time) low = middle
      else high = middle
    }
    const found = series[low]
    return found && { at: found.at + round * lengthMs, position: found.position + round * backups.length }
  }

  return {
    findLatest,

    /**
     * Yields the newest backup of each bucket, going back from a time. By default, each backup is a bucket, and the
     * number of buckets is unlimited.
     */
    *walk(series: Series, time: number, startOf = (at: number) => at, buckets = Number.POSITIVE_INFINITY) {
      for (let count = 0, until = time; count < buckets; count++) {
        const found = findLatest(series, until)
        if (!found) return
        yield found
        until = startOf(found.at) - 1
      }
    },

    findFull: (position: number): number =>
      getRound(position) * backups.length +
      backups.findLastIndex(({ parent }, index) => parent === undefined && index <= getIndex(position)),

    getParent(position: number): number | undefined {
      const parent = backups[getIndex(position)]?.parent
      return parent === undefined ? undefined : parent + getRound(position) * backups.length
    },

    /** Returns the running total of stored bytes. Only the difference between two positions has a meaning. */
    sumUpTo: (position: number): number => getRound(position) * periodBytes + (sums[getIndex(position)] ?? 0),
  }
}
