/**
 * Defines the observed state of sources, runs and the installation, from which health.ts derives the verdict. Performs
 * no I/O.
 */
import type { ServerProblem } from '../../contract/server-problems.ts'
import { findVerificationInterval } from '../../config/merge-retention-settings.ts'
import type { SourceConfig } from '../../config/schema.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import {
  findNewestPoint,
  findNewestVerified,
  isFutureDated,
  findNewestVerifiedOrApplied,
} from '../../core/points/selection-rules.ts'
import { hasCompleteChain } from '../../core/points/missing-parents.ts'
import { chooseForRestore } from '../../core/retention/shrink.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import type { RepositoryUsage } from '../../core/retention/quota.ts'
import { type FailedWalReplay, findFailedWalReplay } from '../../core/wal/wal-replay.ts'
import type { CertificateExpiry } from './certificates.ts'
import type { DiskStatus } from './disks.ts'
import type { DrillStatus } from './drills.ts'
import type { GroupOverview, WaitingRun } from './failover-groups.ts'
import type { KeyCheckStatus } from './key-check.ts'
import type { MissingRecords } from '../../contract/expected-records.ts'
import type { ReplicaStatus } from '../../history/replica-health.ts'
import type { QueueStatus } from '../../temporal/task-queues.ts'
import type { ScheduleStatus } from './schedule-health.ts'
import {
  computeObjectiveStatus,
  computeSourceStatus,
  countWalGaps,
  type ObjectiveInput,
  type SourceStatus,
} from './recovery-objectives.ts'
import type { DifferingWorker } from '../../temporal/applied-config.ts'
import type { Notices, Ownership } from '../../temporal/notices.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { formatRepairCommand } from '../../contract/repository-check.ts'
import { findUnresolvedBackupFailure } from './failed-runs.ts'
import type { HistorySummary } from './source-history.ts'
import type { SiteLoss } from './site-loss.ts'
import type { UnlistedDatabases } from './unlisted-databases.ts'
import type { WarmStandbyStatus } from '../../contract/warm-standby.ts'
import type { MissingPrograms } from './missing-programs.ts'
import type { RepositoryDamage } from './repository-damage.ts'
import { getDataTime } from '../../core/records/schemas.ts'

/**
 * The backup activity of one day. If several states apply, the precedence is `failed`, `verified`, `backup`, `none`.
 */
export type DayState = 'none' | 'backup' | 'verified' | 'failed'

/** Returns the command that repairs the own repository of a source, if another repository has copies of its objects. */
export const findRepairCommand = ({ repositories: [own] = [], replicas = [] }: SourceFacts): string | undefined =>
  own && replicas.some(({ hasOwnBackups }) => !hasOwnBackups) ? formatRepairCommand(own) : undefined

/** A workflow, with its input, that the web UI suggests starting to fix a problem. */
export type Remedy =
  | { type: 'backup'; input: { source: string; verify?: 'full' } }
  | { type: 'verifyRestore'; input: { source: string; recoveryPoint: string } }

/** The newest recovery point `id` of a source in one repository, which lacks the backup `missingParent`. */
export interface IncompleteChain {
  repository: string
  id: string
  missingParent: string
  /** Another repository that can restore this recovery point or a newer one, if any. */
  completeIn?: string
}

/** The observed state of one source, from which its health is computed. */
export interface SourceFacts extends SourceStatus {
  driver: string
  /** The configured maximum age of the newest recovery point, such as `25h`. */
  freshness?: string
  /** The maximum age of the newest verified recovery point, in seconds. Absent without `freshness`. */
  maxVerifiedAgeSeconds?: number
  /** Set if the source has neither a backup schedule nor a limit for the age of its backups. */
  isUnscheduled?: true
  /** Set if a server source has found that the database no longer exists. `at` is the ISO time of that finding. */
  dropped?: { database: string; at: string; isAccepted: boolean }
  /** The source's own repository, followed by its replica repositories. */
  repositories?: string[]
  /** The state of each replica repository that answered. */
  replicas?: ReplicaStatus[]
  /** The outcome of the loss of each site. Absent if the installation has no sites. */
  withoutSite?: SiteLoss[]
  /** True if all repositories of the source are unreachable. The other fields are then meaningless. */
  isUnknown?: true
  /**
   * Set if the newest recovery point exists only in a replica. The value is the name of the primary repository, which
   * is reachable but lacks that recovery point.
   */
  notInPrimary?: string
  /** The repositories whose newest recovery point needs a missing backup. Absent if there are none. */
  incompleteChains?: IncompleteChain[]
  /** Number of items that the newest backup could not read, if any. */
  unavailable?: number
  /** IDs of recovery points that are dated in the future, if any. */
  futureDated?: string[]
  /** The workflow ID of a failed backup, unless a later backup has resolved the failure. */
  failedBackup?: string
  /**
   * The workflow ID of the last verification, if it failed. Its error says why, even if it could not check the recovery
   * point.
   */
  failedVerification?: string
  /**
   * The newest verified recovery point, with its creation time. If a warm standby has verified it, `fromScratchAt` is
   * the time of the newest recovery point that has passed a verification from scratch.
   */
  verified?: { id: string; at: string; fromScratchAt?: string }
  warmStandby?: WarmStandbyStatus
  /** The creation time of the newest recovery point, verified or not. */
  newestAt?: string
  /** The time of the data in the oldest recovery point that has not failed a verification. */
  oldestAt?: string
  sizeBytes?: number
  /** The duration of the newest backup. */
  backupSeconds?: number
  /** The number of gaps in the archived WAL. Absent if the source archives none, or the archive could not be read. */
  walGaps?: number
  /** The moments to which the source can be recovered. Absent if it has no WAL. */
  history?: HistorySummary
  /** The advice to add `walSource`, if a physical source has the same address. */
  walSourceAdvice?: string
  /** The last replay of the archived WAL that failed, unless a later one has passed. */
  failedWalReplay?: FailedWalReplay
  /** The reason why the live server does not archive its WAL. */
  archiverFailure?: string
  /** Other problems of the live server, such as a change that will break the next base backup. */
  serverProblems?: ServerProblem[]
  /** The backup activity on each of the last 91 days, oldest first. */
  days: DayState[]
  /** When the next backup is due. */
  next?: string
}

/**
 * The observed state of the installation, from which its health is computed. `at` is the time when the collection
 * began.
 */
export interface Observations {
  at: string
  sources: SourceFacts[]
  /** The names of the sources that have recovery points, but are no longer configured. Absent if there are none. */
  retiredSources?: string[]
  repositories: RepositoryUsage[]
  /** The error message of each unreachable repository, by name. */
  unreachable: Record<string, string>
  /** Repositories whose ID is missing or differs from the configuration. */
  mismatched?: { repository: string; message: string; needsUpgrade?: true }[]
  /** The records that are gone without a signed deletion. Absent if Temporal was not read. */
  missingRecords?: MissingRecords[]
  /** The repositories with known damage. Absent if there are none. */
  damage?: RepositoryDamage[]
  /** The recovery points that no worker has the software to restore. Absent if there are none. */
  missingPrograms?: MissingPrograms[]
  groups: GroupOverview[]
  drills: DrillStatus[]
  /** The workflow runs that are waiting for an operator's decision. */
  waiting: WaitingRun[]
  /** The most recent workflow runs, newest first. */
  runs: RunListing[]
  /** The failed and degraded runs of the last week that Temporal still retains. */
  failures: RunListing[]
  schedules: ScheduleStatus[]
  queues: QueueStatus[]
  /**
   * The result of the last check that the keys can decrypt the backups of all sources. Absent if Temporal retains no
   * such run.
   */
  keys?: KeyCheckStatus
  /** The problems that `holdfast up` has recorded. Absent if Temporal was not read. */
  notices?: Notices & Ownership
  /** The running workers whose configuration is not the applied one. Absent if there are none. */
  differingWorkers?: DifferingWorker[]
  /** The ISO time since which Temporal has run nothing, although it answers. */
  stalledSince?: string
  /** The local folders whose disks are nearly full or unusable. */
  disks?: DiskStatus[]
  certificates: CertificateExpiry[]
  /** The databases without a backup, on servers whose databases are listed one by one. */
  unlistedDatabases?: UnlistedDatabases[]
  /** The reason why the databases of a server source are unknown, by its name. */
  unknownDatabases?: Record<string, string>
  /** The settings that name a source that no server source has discovered. */
  unknownSources?: string[]
  /** The repository records that are damaged, have an invalid signature, or need a newer version. */
  problems: { key: string; code?: string; message: string }[]
  /** The error message if Temporal was unreachable. Runs and schedules are then unknown. */
  temporal?: string
  /** True if only the repositories were read and Temporal was not queried, as with `holdfast status --repo-only`. */
  isRepositoryOnly?: true
}

/** The number of days in the backup history of a source. */
export const HISTORY_DAYS = 91
const DAY_MS = 86_400_000

export interface SourceFactsInput
  extends Omit<ObjectiveInput, 'verified' | 'chosen'>,
    Pick<SourceFacts, 'driver' | 'freshness' | 'next'> {
  /** The recovery points of this source, newest first. */
  points: readonly PointSummary[]
  runs: readonly RunListing[]
  /** The settings that say how often the source is verified. */
  settings?: Pick<SourceConfig, 'schedules' | 'verify' | 'autoVerify'>
}

/**
 * Without a verification schedule, the newest verified recovery point may be this many times as old as `freshness`
 * allows.
 */
const VERIFICATION_FACTOR = 7
/** Covers the random start delay of a scheduled verification, and the longer day when daylight saving time ends. */
const VERIFICATION_GRACE_SECONDS = 5400

/**
 * Returns the age at which the newest verified recovery point is stale. A scheduled verification selects a backup that
 * is up to `freshness` old, and that backup stays the newest verified one until the next verification has finished.
 */
function computeMaxVerifiedAge({ freshness, settings, restoreSeconds = 0 }: SourceFactsInput): number | undefined {
  if (freshness === undefined) return undefined
  const maxBackupAge = parseDurationSeconds(freshness)
  const interval = settings && !settings.autoVerify ? findVerificationInterval(settings) : undefined
  if (interval === undefined) return VERIFICATION_FACTOR * maxBackupAge
  return maxBackupAge + interval + VERIFICATION_GRACE_SECONDS + Math.ceil(2 * restoreSeconds)
}

export function buildSourceFacts(source: string, input: SourceFactsInput): SourceFacts {
  const { driver, freshness, points, runs, next, wal, now } = input
  const complete = points.filter(hasCompleteChain)
  const newest = findNewestPoint(complete)
  const verified = findNewestVerifiedOrApplied(points)
  const oldest = complete.findLast(({ verification }) => verification?.ok !== false)
  const choice = chooseForRestore(points, now)
  const sourceRuns = runs.filter(({ subject }) => subject === source)
  const lastVerification = sourceRuns.find(({ type, endedAt }) => type === 'verifyRestore' && endedAt !== undefined)
  const futureDated = points.filter((point) => isFutureDated(point, now)).map(({ id }) => id)
  return {
    ...computeSourceStatus(source, points, freshness, now),
    ...computeObjectiveStatus({ ...input, verified, chosen: complete.find(({ id }) => id === choice?.id) }),
    driver,
    freshness,
    maxVerifiedAgeSeconds: computeMaxVerifiedAge(input),
    failedBackup: findUnresolvedBackupFailure(sourceRuns, points.slice(futureDated.length)),
    failedVerification: lastVerification?.outcome === 'failed' ? lastVerification.workflowId : undefined,
    failedWalReplay: findFailedWalReplay(points),
    unavailable: newest?.unavailable || undefined,
    futureDated: futureDated.length > 0 ? futureDated : undefined,
    verified: verified && {
      id: verified.id,
      at: verified.createdAt,
      ...(!verified.verified && { fromScratchAt: findNewestVerified(points)?.createdAt }),
    },
    ...(newest && { newestAt: newest.createdAt, sizeBytes: newest.sizeBytes, backupSeconds: getBackupSeconds(newest) }),
    oldestAt: oldest && getDataTime(oldest),
    ...(wal && {
      walGaps: countWalGaps(wal),
      window: { windows: wal.windows, gaps: wal.gaps, clusterWithoutBackup: wal.clusterWithoutBackup },
    }),
    days: buildDayHistory(points, sourceRuns, now),
    next,
  }
}

/** Returns the earliest moment (ISO 8601) that a recovery point or the WAL can restore, if there is one. */
export function findEarliestMoment({ oldestAt, history }: SourceFacts): string | undefined {
  const moments = [oldestAt ?? [], history?.windows.map(({ from }) => from) ?? []].flat()
  return moments.toSorted((a, b) => Date.parse(a) - Date.parse(b))[0]
}

/** Returns the duration of a backup in seconds. */
export const getBackupSeconds = ({ createdAt, completedAt }: PointSummary): number =>
  (Date.parse(completedAt) - Date.parse(createdAt)) / 1000

/**
 * Returns the backup activity of each day in the history, oldest first. Days begin at midnight in the local time zone.
 */
function buildDayHistory(points: readonly PointSummary[], runs: readonly RunListing[], now: number): DayState[] {
  const days = Array.from({ length: HISTORY_DAYS }, (): DayState => 'none')
  const mark = (at: string, state: DayState) => {
    const index = HISTORY_DAYS - 1 - Math.floor((startOfDay(now) - startOfDay(Date.parse(at))) / DAY_MS + 0.5)
    const before = days[index]
    if (before !== undefined && DAY_STATE_PRECEDENCE.indexOf(state) > DAY_STATE_PRECEDENCE.indexOf(before))
      days[index] = state
  }
  for (const { createdAt, verified, verification } of points)
    mark(createdAt, verification?.ok === false ? 'failed' : verified ? 'verified' : 'backup')
  for (const { type, outcome, startedAt } of runs)
    if (type === 'backup' && outcome === 'failed') mark(startedAt, 'failed')
  return days
}

const DAY_STATE_PRECEDENCE: readonly DayState[] = ['none', 'backup', 'verified', 'failed']
/** Returns the newest finished backup run of a source that was not skipped. `runs` must be sorted newest first. */
export const findLastBackupRun = (runs: readonly RunListing[], source: string): RunListing | undefined =>
  runs.find(
    ({ type, subject, endedAt, outcome }) =>
      type === 'backup' && subject === source && endedAt !== undefined && outcome !== 'skipped',
  )

const startOfDay = (at: number): number => new Date(at).setHours(0, 0, 0, 0)
