/** Defines the observed state of sources, runs and the installation, from which health.ts derives the verdict. Performs no I/O. */
import { isFutureDated } from '../core/select-point.ts'
import type { PointSummary } from '../core/records.ts'
import type { RepositoryUsage } from '../core/quota.ts'
import type { CertificateExpiry } from './certificates.ts'
import { type GroupOverview, SWITCH_WORKFLOWS, type WaitingRun } from './failover-groups.ts'
import type { KeyCheckStatus } from './key-check.ts'
import type { ReplicaStatus } from './list-points.ts'
import type { QueueStatus } from './task-queues.ts'
import type { ScheduleStatus } from './schedule-health.ts'
import { computeObjectiveStatus, computeSourceStatus, countWalGaps, type ObjectiveInput, type SourceStatus } from './recovery-objectives.ts'
import type { RunListing } from '../temporal/runs/describe.ts'

/** The backup activity of one day. If several states apply, the precedence is `failed`, `verified`, `backup`, `none`. */
export type DayState = 'none' | 'backup' | 'verified' | 'failed'

/** A workflow, with its input, that the web UI suggests starting to fix a problem. */
export type Remedy =
  | { type: 'backup'; input: { source: string; verify?: 'full' } }
  | { type: 'verifyRestore'; input: { source: string; recoveryPoint: string } }

/** The observed state of one source, from which its health is computed. */
export interface SourceFacts extends SourceStatus {
  driver: string
  /** The configured maximum age of the newest recovery point, such as `25h`. */
  freshness?: string
  /** The source's own repository, followed by its replica repositories. */
  repositories?: string[]
  /** The state of each replica repository that answered. */
  replicas?: ReplicaStatus[]
  /** True if all repositories of the source are unreachable. The other fields are then meaningless. */
  isUnknown?: true
  /**
   * The name of the source's primary repository, if that repository is reachable but lacks the newest recovery point, which then exists
   * only in a replica.
   */
  notInPrimary?: string
  /** Number of items that the newest backup could not read, if any. */
  unavailable?: number
  /** IDs of recovery points that are dated in the future, if any. */
  futureDated?: string[]
  /** The workflow ID of a failed backup, unless a later backup has resolved the failure. */
  failedBackup?: string
  /** The newest verified recovery point, with its creation time. */
  verified?: { id: string; at: string }
  /** The creation time of the newest recovery point, verified or not. */
  newestAt?: string
  sizeBytes?: number
  /** The duration of the newest backup. */
  backupSeconds?: number
  /** The number of gaps in the archived WAL. Absent if the source archives none, or the archive could not be read. */
  walGaps?: number
  /** The sizes of the newest recovery points in bytes, oldest first. */
  sizes: number[]
  /** The backup activity on each of the last 91 days, oldest first. */
  days: DayState[]
  /** When the next backup is due. */
  next?: string
}

/** The observed state of the installation, from which its health is computed. `at` is the time when the collection began. */
export interface Observations {
  at: string
  sources: SourceFacts[]
  repositories: RepositoryUsage[]
  /** The error message of each unreachable repository, by name. */
  unreachable: Record<string, string>
  /** Repositories whose ID is missing or differs from the configuration. */
  mismatched?: { repository: string; message: string }[]
  groups: GroupOverview[]
  /** The workflow runs that are waiting for an operator's decision. */
  waiting: WaitingRun[]
  /** The most recent workflow runs, newest first. */
  runs: RunListing[]
  /** The failed and degraded runs of the last week that Temporal still retains. */
  failures: RunListing[]
  schedules: ScheduleStatus[]
  queues: QueueStatus[]
  /** The result of the last check that the keys can decrypt the backups of all sources. Absent if Temporal retains no such run. */
  keys?: KeyCheckStatus
  certificates: CertificateExpiry[]
  /** The repository records that are damaged or have an invalid signature. */
  problems: { key: string; code?: string; message: string }[]
  /** The error message if Temporal was unreachable. Runs and schedules are then unknown. */
  temporal?: string
  /** True if only the repositories were read and Temporal was not queried, as with `holdfast status --repo-only`. */
  isRepositoryOnly?: true
}

/** The number of days in the backup history of a source. */
export const HISTORY_DAYS = 91
const SIZE_HISTORY_LENGTH = 20
const DAY_MS = 86_400_000

export interface SourceFactsInput extends Omit<ObjectiveInput, 'verified'>, Pick<SourceFacts, 'driver' | 'freshness' | 'next'> {
  /** The recovery points of this source, newest first. */
  points: readonly PointSummary[]
  runs: readonly RunListing[]
}

export function buildSourceFacts(source: string, input: SourceFactsInput): SourceFacts {
  const { driver, freshness, points, runs, next, wal, now } = input
  const [newest] = points
  const verified = points.find(({ verified }) => verified)
  const sourceRuns = runs.filter(({ subject }) => subject === source)
  const futureDated = points.filter((point) => isFutureDated(point, now)).map(({ id }) => id)
  const recentPoints = points.slice(0, SIZE_HISTORY_LENGTH).reverse()
  return {
    ...computeSourceStatus(source, points, freshness, now),
    ...computeObjectiveStatus({ ...input, verified }),
    driver,
    freshness,
    failedBackup: findUnresolvedBackupFailure(sourceRuns, points.slice(futureDated.length)),
    unavailable: newest?.unavailable || undefined,
    futureDated: futureDated.length > 0 ? futureDated : undefined,
    verified: verified && { id: verified.id, at: verified.createdAt },
    ...(newest && { newestAt: newest.createdAt, sizeBytes: newest.sizeBytes, backupSeconds: getBackupSeconds(newest) }),
    ...(wal && { walGaps: countWalGaps(wal), window: { windows: wal.windows, gaps: wal.gaps } }),
    sizes: recentPoints.map(({ sizeBytes }) => sizeBytes),
    days: buildDayHistory(points, sourceRuns, now),
    next,
  }
}

const getBackupSeconds = ({ createdAt, completedAt }: PointSummary): number => (Date.parse(completedAt) - Date.parse(createdAt)) / 1000

/**
 * Returns the workflow ID of a failed backup that should still be reported, if any.
 *
 * A failure is normally no longer reported once a later backup has completed. The failure of a scheduled backup is still reported if all
 * later backups are incremental, differential or pre-restore backups, until the same schedule runs again. Cancelled runs are ignored.
 */
function findUnresolvedBackupFailure(runs: readonly RunListing[], points: readonly PointSummary[]): string | undefined {
  const getEndTime = ({ endedAt = '' }: RunListing) => Date.parse(endedAt)
  const pointsAfter = (run: RunListing) => points.filter(({ completedAt }) => Date.parse(completedAt) > getEndTime(run))
  const ended = runs
    .filter(({ type, outcome }) => type === 'backup' && ['success', 'degraded', 'failed'].includes(outcome))
    .toSorted((a, b) => getEndTime(b) - getEndTime(a))
  const [last] = ended
  if (last?.outcome === 'failed' && pointsAfter(last).length === 0) return last.workflowId
  const lastOfSchedules = [...Map.groupBy(ended, getRunSeriesKey).values()].flatMap(([run]) => (run && !isManualRun(run) ? [run] : []))
  return lastOfSchedules.find((run) => {
    const later = pointsAfter(run)
    return run.outcome === 'failed' && later.length > 0 && later.every(({ kind }) => PARTIAL_BACKUP_KINDS.includes(kind))
  })?.workflowId
}

const PARTIAL_BACKUP_KINDS: readonly PointSummary['kind'][] = ['incremental', 'differential', 'pre_restore']

/** Returns the backup activity of each day in the history, oldest first. Days begin at midnight in the local time zone. */
function buildDayHistory(points: readonly PointSummary[], runs: readonly RunListing[], now: number): DayState[] {
  const days = Array.from({ length: HISTORY_DAYS }, (): DayState => 'none')
  const mark = (at: string, state: DayState) => {
    const index = HISTORY_DAYS - 1 - Math.floor((startOfDay(now) - startOfDay(Date.parse(at))) / DAY_MS + 0.5)
    const before = days[index]
    if (before !== undefined && DAY_STATE_PRECEDENCE.indexOf(state) > DAY_STATE_PRECEDENCE.indexOf(before)) days[index] = state
  }
  for (const { createdAt, verified, verification } of points)
    mark(createdAt, verification?.ok === false ? 'failed' : verified ? 'verified' : 'backup')
  for (const { type, outcome, startedAt } of runs) if (type === 'backup' && outcome === 'failed') mark(startedAt, 'failed')
  return days
}

const DAY_STATE_PRECEDENCE: readonly DayState[] = ['none', 'backup', 'verified', 'failed']
/** Returns the newest finished backup run of a source. `runs` must be sorted newest first. */
export const findLastBackupRun = (runs: readonly RunListing[], source: string): RunListing | undefined =>
  runs.find(({ type, subject, endedAt }) => type === 'backup' && subject === source && endedAt !== undefined)

const startOfDay = (at: number): number => new Date(at).setHours(0, 0, 0, 0)

/** Workflow types whose failures are reported in the state of their source or failover group. */
const SEPARATELY_REPORTED_TYPES = ['backup', 'evaluateReadiness', ...SWITCH_WORKFLOWS]
/** The time for which a failed manual run is reported: one day. */
const MANUAL_FAILURE_TTL_MS = 86_400_000

/**
 * Returns the failed runs that still need to be reported. A failure is no longer reported after a newer run of the same job has finished
 * (see `getRunSeriesKey`).
 */
export function failedRuns({ runs, sources, keys, at }: Pick<Observations, 'runs' | 'sources' | 'keys' | 'at'>): RunListing[] {
  const unverifiable = new Set(sources.flatMap(({ source, failed }) => (failed ? [source] : [])))
  // A parent workflow reports the failures of its children. A scheduled backup is the exception: it only ends as degraded, which would go
  // unnoticed.
  const reporting = new Set(runs.filter((run) => run.type !== 'backup' || isManualRun(run)).map(({ workflowId }) => workflowId))
  const visitedKeys = new Set<string>()
  const found: RunListing[] = []
  for (const run of runs) {
    const { type, subject, workflowId, endedAt, outcome } = run
    if (endedAt === undefined || outcome === 'cancelled' || outcome === 'skipped' || SEPARATELY_REPORTED_TYPES.includes(type)) continue
    if (reporting.has(workflowId.slice(0, workflowId.lastIndexOf('/')))) continue
    if (visitedKeys.has(getRunSeriesKey(run)) || visitedKeys.has(manualRunKey(run))) continue
    visitedKeys.add(getRunSeriesKey(run))
    // health.ts reports failed verifications and key checks as separate problems.
    const hasOwnReason = workflowId === keys?.workflowId || (type === 'verifyRestore' && subject !== undefined && unverifiable.has(subject))
    // A replication run reports each failed recovery point or WAL archive as a warning, even if it replicated nothing.
    const isIncompleteReplication = type === 'replicate' && outcome === 'degraded' && !isManualRun(run)
    if ((outcome !== 'failed' && !isIncompleteReplication) || hasOwnReason) continue
    if (!isManualRun(run) || Date.parse(at) - Date.parse(endedAt) < MANUAL_FAILURE_TTL_MS) found.push(run)
  }
  return found
}

/**
 * Matches the timestamp that Temporal appends to the workflow ID of a scheduled run. In the ID of a backup's child workflow, a fixed suffix
 * follows the timestamp.
 */
const SCHEDULED_TIME_SUFFIX = /(?<=[^/])-\d{4}-\d\d-\d\dT[\d:.]+Z(?=$|(\/[^/]+)?\/(verification|retention|replicas\/[^/]+)$)/
/** Returns true if a run was started manually. Returns false for scheduled runs and for the child workflows of scheduled backups. */
export const isManualRun = ({ workflowId }: RunListing): boolean => !SCHEDULED_TIME_SUFFIX.test(workflowId)
const manualRunKey = ({ type, subject = 'all' }: RunListing): string => `${type}/${subject}`
/**
 * Returns a key that groups repeated runs of the same job. Scheduled runs are grouped by schedule. Manual runs are grouped by workflow type
 * and by source or failover group.
 */
export const getRunSeriesKey = (run: RunListing): string =>
  isManualRun(run) ? manualRunKey(run) : run.workflowId.replace(SCHEDULED_TIME_SUFFIX, '')
