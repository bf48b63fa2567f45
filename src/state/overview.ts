/** The observed state of sources and of the installation, from which health.ts derives the verdict. Pure. */
import { isFutureDated } from '../core/points.ts'
import type { PointSummary } from '../core/records.ts'
import type { RepositoryFill } from '../core/repository-fill.ts'
import type { CertificateSeen } from './certificates.ts'
import { isByHand, placeOf } from './failed-runs.ts'
import type { GroupOverview, Waiting } from './groups.ts'
import type { Verdict } from './health.ts'
import type { KeyCheckSeen } from './key-check.ts'
import { gapsOf, type LogSeen, standingOf } from './objectives.ts'
import type { CopiesStatus } from './points.ts'
import type { QueueSeen } from './queues.ts'
import type { ScheduleSeen } from './schedules.ts'
import { type SourceStatus, statusOf } from './source-status.ts'

/** What happened on a day, the worst of it counts. */
export type DayState = 'none' | 'backup' | 'verified' | 'failed'

/** What a button starts. */
export type Remedy =
  | { type: 'backup'; input: { source: string; verify?: 'full' } }
  | { type: 'verifyRestore'; input: { source: string; recoveryPoint: string } }

/** What was observed of one source. */
export interface SourceFacts extends SourceStatus {
  driver: string
  /** The configured maximum age of the newest recovery point, such as `25h`. */
  freshness?: string
  /** The repository of the source, then those of its replicas. */
  repositories?: string[]
  /** The state of each replica repository that answered. */
  copies?: CopiesStatus[]
  /** Its repositories do not answer, so that nothing else here says anything. */
  isUnknown?: true
  /** Name of the source's repository, if it answered and lacks the newest recovery point. */
  notInPrimary?: string
  /** Number of items that the newest backup could not read, if any. */
  unavailable?: number
  /** IDs of recovery points that are dated in the future, if any. */
  futureDated?: string[]
  /** Workflow ID of a failed backup that no later backup made up for. */
  failedBackup?: string
  /** The newest recovery point whose restore was verified; `at` is the moment that it leads back to. */
  verified?: { id: string; at: string }
  /** Of the newest recovery point, verified or not. */
  newestAt?: string
  sizeBytes?: number
  /** How long it took to take it. */
  backupSeconds?: number
  /** Holes in its archived log; absent where it has none, or nobody could look. */
  logGaps?: number
  /** Of the newest recovery points, oldest first. */
  sizes: number[]
  /** The last 91 days, today last. */
  days: DayState[]
  /** When the next backup is due. */
  next?: string
}

export type SourceOverview = SourceFacts & Verdict

/** What Temporal knows of a run. */
export interface RunSeen {
  workflowId: string
  type: string
  /** How far it is, or came. */
  phase?: string
  /** Source or failover group. */
  about?: string
  startedAt: string
  endedAt?: string
  outcome: 'running' | 'waiting' | 'success' | 'degraded' | 'failed' | 'cancelled' | 'skipped'
}

/** Everything that the verdict is based on. `at` is the time when the collection began. */
export interface Observations {
  at: string
  sources: SourceFacts[]
  repositories: RepositoryFill[]
  /** By name, those that do not answer, and why. */
  silent: Record<string, string>
  /** Repositories whose ID is missing or differs from the configuration. */
  mismatched?: { repository: string; message: string }[]
  groups: GroupOverview[]
  /** Runs that wait for a person. */
  waiting: Waiting[]
  /** Newest first. */
  runs: RunSeen[]
  /** Of the last week, as far as Temporal knows them: those that failed, or lack something. */
  failures: RunSeen[]
  schedules: ScheduleSeen[]
  queues: QueueSeen[]
  /** The last key check of all sources, if Temporal has one. */
  keys?: KeyCheckSeen
  certificates: CertificateSeen[]
  /** Records that cannot be trusted. */
  problems: { key: string; code?: string; message: string }[]
  /** Why nothing is known of runs and schedules. */
  temporal?: string
  /** True if Temporal was not asked, as with `holdfast status --repo-only`. */
  isRepositoryOnly?: true
}

/** The observations with the verdict on the installation and on each source. */
export interface Overview extends Observations, Verdict {
  sources: SourceOverview[]
}

export const DAYS = 91
const SIZES = 20
const DAY_MS = 86_400_000

export interface Known {
  driver: string
  freshness?: string | undefined
  objectives?: { rpo?: string | undefined; rto?: string | undefined } | undefined
  /** Of this source, newest first. */
  points: readonly PointSummary[]
  runs: readonly RunSeen[]
  restoreSeconds?: number | undefined
  next?: string | undefined
  log?: LogSeen | undefined
  now: number
}

export function overviewOf(source: string, known: Known): SourceFacts {
  const { driver, freshness, points, runs, next, log, now } = known
  const verified = points.find(({ good }) => good)
  const status = { ...statusOf(source, points, freshness, now), ...standingOf({ ...known, verified }) }
  const own = runs.filter(({ about }) => about === source)
  const futureDated = points.filter((point) => isFutureDated(point, now)).map(({ id }) => id)
  const failedBackup = failedBackupOf(own, points.slice(futureDated.length))
  return {
    ...status,
    driver,
    ...(freshness !== undefined && { freshness }),
    ...(failedBackup !== undefined && { failedBackup }),
    ...(points[0]?.unavailable && { unavailable: points[0].unavailable }),
    ...(futureDated.length > 0 && { futureDated }),
    ...(verified && { verified: { id: verified.id, at: verified.createdAt } }),
    ...(points[0] && { newestAt: points[0].createdAt, sizeBytes: points[0].sizeBytes, backupSeconds: durationOf(points[0]) }),
    ...(log && { logGaps: gapsOf(log), window: { windows: log.windows, gaps: log.gaps } }),
    sizes: points
      .slice(0, SIZES)
      .map(({ sizeBytes }) => sizeBytes)
      .reverse(),
    days: daysOf(points, own, now),
    ...(next !== undefined && { next }),
  }
}

const durationOf = ({ createdAt, completedAt }: PointSummary): number => (Date.parse(completedAt) - Date.parse(createdAt)) / 1000

/**
 * A failed backup stands until a recovery point is completed after it. A cancelled backup does not clear it.
 * A backup that was refused because another one was running is cleared when that one completes.
 * Only a complete backup, or the next run of the same schedule, clears the failure of a scheduled backup.
 */
function failedBackupOf(runs: readonly RunSeen[], points: readonly PointSummary[]): string | undefined {
  const endOf = ({ endedAt = '' }: RunSeen) => Date.parse(endedAt)
  const pointsAfter = (run: RunSeen) => points.filter(({ completedAt }) => Date.parse(completedAt) > endOf(run))
  const ended = runs
    .filter(({ type, outcome }) => type === 'backup' && ['success', 'degraded', 'failed'].includes(outcome))
    .toSorted((a, b) => endOf(b) - endOf(a))
  const [last] = ended
  if (last?.outcome === 'failed' && pointsAfter(last).length === 0) return last.workflowId
  const lastOfSchedules = [...Map.groupBy(ended, placeOf).values()].flatMap(([run]) => (run && !isByHand(run) ? [run] : []))
  return lastOfSchedules.find((run) => {
    const later = pointsAfter(run)
    return run.outcome === 'failed' && later.length > 0 && later.every(({ kind }) => NO_SUBSTITUTE.includes(kind))
  })?.workflowId
}

const NO_SUBSTITUTE: readonly PointSummary['kind'][] = ['incremental', 'differential', 'pre_restore']

/** In the time zone of the server that shows them. */
function daysOf(points: readonly PointSummary[], runs: readonly RunSeen[], now: number): DayState[] {
  const days = Array.from({ length: DAYS }, (): DayState => 'none')
  const mark = (at: string, state: DayState) => {
    const index = DAYS - 1 - Math.floor((startOfDay(now) - startOfDay(Date.parse(at))) / DAY_MS + 0.5)
    const before = days[index]
    if (before !== undefined && RANK.indexOf(state) > RANK.indexOf(before)) days[index] = state
  }
  for (const { createdAt, good, proof } of points) mark(createdAt, proof?.ok === false ? 'failed' : good ? 'verified' : 'backup')
  for (const { type, outcome, startedAt } of runs) if (type === 'backup' && outcome === 'failed') mark(startedAt, 'failed')
  return days
}

const RANK: readonly DayState[] = ['none', 'backup', 'verified', 'failed']
export const lastBackupOf = (runs: readonly RunSeen[], source: string): RunSeen | undefined =>
  runs.find(({ type, about, endedAt }) => type === 'backup' && about === source && endedAt !== undefined)

const startOfDay = (at: number): number => new Date(at).setHours(0, 0, 0, 0)
