/** Predicts the backups that the schedules of a source will take, with their chains and stored sizes. */
import { canBeBase, type DeltaSettings, INTERVAL_TOLERANCE } from '../points/delta-policy.ts'
import { parseDurationMs } from '../format.ts'
import { getRequestedMethod, type PointKind } from '../points/ids.ts'
import type { PointSummary } from '../records/schemas.ts'
import { type Calendar, listRunTimes, longestInterval } from '../time/schedule-calendar.ts'
import { newestFirst } from '../points/selection-rules.ts'

const DAY_MS = 86_400_000

/** A calendar, and the job that it starts: a backup of a kind, a test restore, or a replication. */
export interface ScheduledJob {
  calendar: Calendar
  job: PointKind | 'verify' | 'replicate'
}

export interface PredictedBackup {
  /** Epoch milliseconds. */
  at: number
  kind: PointKind
  storedBytes: number
  /** The index of the backup that it directly builds on. Undefined for a full backup. */
  parent?: number
  /** The stored bytes of this delta and of the deltas that it needs. 0 for a full backup. */
  chainBytes: number
  /** Set if it is the newest backup when that job runs. */
  verify?: true
  replicate?: true
}

/**
 * The backups from one full backup up to a later one, oldest first. The projection assumes that they repeat every
 * `lengthMs`.
 */
export interface BackupPeriod {
  backups: PredictedBackup[]
  lengthMs: number
}

/** A source whose next full backup is further away has no steady state that is worth the calculation. */
const MAX_PERIOD_MS = 800 * DAY_MS
const MAX_PERIOD_BACKUPS = 50_000
/** How long after its due time a scheduled backup is assumed to start at most. */
const START_DELAY_MS = 600_000

/**
 * Predicts one period of backups at the present size of a source. It follows the rules of `planDelta`, which is too
 * slow to call for every backup. Calendars are read as UTC.
 *
 * @param points - The recovery points in the source's own repository.
 * @returns Undefined without a backup schedule, without regular full backups, or if the recovery points do not show the
 *   sizes yet.
 */
export function predictBackups(
  points: readonly PointSummary[],
  jobs: ScheduledJob[],
  deltas: DeltaSettings,
): BackupPeriod | undefined {
  const history = points.filter(({ kind }) => canBeBase(kind)).sort(newestFirst)
  const full = history.find(({ parents }) => parents.length === 0)
  const kinds = jobs.flatMap(({ job }) => (job === 'verify' || job === 'replicate' ? [] : job))
  if (!full || kinds.length === 0) return undefined

  // Without a chunk index, only the engine's own incremental backups build on others, and only a schedule ends their
  // chain.
  const hasChains = deltas.enabled && full.indexKeyId !== undefined
  const fullKinds = kinds.filter((kind) => isAlwaysFull(kind, history, hasChains))
  if (!hasChains && fullKinds.length === 0) return undefined

  // The period covers every calendar at least once.
  const minLengthMs = Math.max(
    7 * DAY_MS,
    ...jobs.map(({ calendar }) => (calendar.dayOfMonth ? longestInterval(calendar) * 1000 : 0)),
  )
  const fullEveryMs = parseDurationMs(deltas.fullEvery) * INTERVAL_TOLERANCE
  const maxChainBytes = (full.storedBytes * Number.parseInt(deltas.maxSize, 10)) / 100
  const estimateDelta = createDeltaEstimator(history)
  const backups: PredictedBackup[] = []
  let fullIndex = 0
  const from = Date.parse(full.createdAt) - START_DELAY_MS
  for (const { at, job } of listRuns(jobs, from, from + MAX_PERIOD_MS)) {
    const previous = backups.at(-1)
    if (job === 'verify' || job === 'replicate') {
      if (previous) previous[job] = true
      continue
    }
    if (!previous && fullKinds.length > 0 && !fullKinds.includes(job)) continue

    const number = backups.length - fullIndex
    const parent = fullIndex + (job === 'differential' ? 0 : hasChains ? number & (number - 1) : number - 1)
    const base = backups[parent]
    const isExpired = at - (backups[fullIndex]?.at ?? at) >= fullEveryMs
    const isLarge = number > 1 && Math.max(previous?.storedBytes ?? 0, base?.chainBytes ?? 0) > maxChainBytes
    if (!base || fullKinds.includes(job) || (hasChains && (isExpired || isLarge))) {
      const lengthMs = at - (backups[0]?.at ?? at)
      if (lengthMs >= minLengthMs) return { backups, lengthMs }
      fullIndex = backups.push({ at, kind: job, storedBytes: full.storedBytes, chainBytes: 0 }) - 1
      continue
    }

    const estimate = estimateDelta(at - base.at)
    if (estimate === undefined || backups.length >= MAX_PERIOD_BACKUPS) return undefined
    const storedBytes = Math.min(estimate, full.storedBytes)
    backups.push({ at, kind: job, storedBytes, parent, chainBytes: base.chainBytes + storedBytes })
  }
  return undefined
}

/**
 * Returns true if the backups of a kind never build on others. Some drivers store deltas only on request, which the
 * history shows.
 */
function isAlwaysFull(kind: PointKind, history: readonly PointSummary[], hasChains: boolean): boolean {
  const method = getRequestedMethod(kind)
  if (method === 'full' || (!method && !hasChains)) return true
  const recent = history.filter((point) => point.kind === kind).slice(0, 3)
  return recent.length >= 2 && recent.every(({ parents }) => parents.length === 0)
}

/** Yields the runs of all jobs between two times in epoch milliseconds, oldest first. */
function* listRuns(jobs: ScheduledJob[], from: number, to: number) {
  for (let day = from - (from % DAY_MS); day < to; day += DAY_MS) {
    const runs = jobs.flatMap(({ calendar, job }) => listRunTimes(calendar, day).map((at) => ({ at, job })))
    yield* runs.filter(({ at }) => at >= from).sort((a, b) => a.at - b.at)
  }
}

/** The number of deltas of similar span from which a size is taken. */
const RECENT_DELTAS = 9
/** How far beyond the longest observed span a size is extrapolated. */
const MAX_EXTRAPOLATION = 32
/** Spans that differ by less than this factor show no trend. */
const SIMILAR_SPAN = 1.5

/**
 * Returns a function that estimates the stored bytes of a delta from its span: the milliseconds since the backup that
 * it builds on. The size grows with the span for appends and scattered changes, and is constant if the same data is
 * rewritten, so the function interpolates between the recent deltas. It returns undefined if they cover too little
 * time.
 *
 * @param history - Newest first.
 */
function createDeltaEstimator(history: readonly PointSummary[]): (span: number) => number | undefined {
  const times = new Map(history.map(({ id, createdAt }) => [id, Date.parse(createdAt)]))
  const samples = history.flatMap(({ createdAt, parents, storedBytes: bytes }) => {
    const span = Date.parse(createdAt) - (times.get(parents.at(-1) ?? '') ?? Number.NaN)
    return span > 0 ? { span, bytes } : []
  })

  // The median ignores a single bulk load.
  const groups = Map.groupBy(samples, ({ span }) => Math.round(Math.log2(span)))
  const medians = [...groups.values()].flatMap((group) => {
    const recent = group.slice(0, RECENT_DELTAS).sort((a, b) => a.bytes - b.bytes)
    return recent[(recent.length - 1) >> 1] ?? []
  })
  medians.sort((a, b) => a.span - b.span)

  return (span) => {
    const upper = medians.find((sample) => sample.span >= span) ?? medians.at(-1)
    if (!upper || span > upper.span * MAX_EXTRAPOLATION) return undefined
    const lower = medians.findLast((sample) => sample.span * SIMILAR_SPAN <= upper.span)
    if (!lower) return span <= upper.span * SIMILAR_SPAN ? upper.bytes : undefined
    const estimate = upper.bytes + ((upper.bytes - lower.bytes) * (span - upper.span)) / (upper.span - lower.span)
    return Math.max(estimate, Math.min(lower.bytes, upper.bytes))
  }
}
