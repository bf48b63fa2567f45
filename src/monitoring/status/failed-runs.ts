/**
 * Decides which failed backups and other runs are still reported, and which later run clears a failure. Performs no
 * I/O.
 */
import { formatLocalTime } from '../../core/format.ts'
import { isRepositoryOutage } from '../../core/outage-causes.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import type { FailedWalReplay } from '../../core/wal/wal-replay.ts'
import type { DrillStatus } from './drills.ts'
import { SWITCH_WORKFLOWS } from './failover-groups.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import type { KeyCheckStatus } from './key-check.ts'
import type { SourceStatus } from './recovery-objectives.ts'

/**
 * Returns the workflow ID of a failed backup that should still be reported, if any.
 *
 * A later completed backup normally clears a failure. However, an incremental, differential or pre-restore backup does
 * not clear the failure of another schedule's backup. Cancelled runs are ignored.
 */
export function findUnresolvedBackupFailure(
  runs: readonly RunListing[],
  points: readonly PointSummary[],
): string | undefined {
  const getEndTime = ({ endedAt = '' }: RunListing) => Date.parse(endedAt)
  const pointsAfter = (run: RunListing) => points.filter(({ completedAt }) => Date.parse(completedAt) > getEndTime(run))
  const ended = runs
    .filter(({ type, outcome }) => type === 'backup' && ['success', 'degraded', 'failed'].includes(outcome))
    .toSorted((a, b) => getEndTime(b) - getEndTime(a))
  const [last] = ended
  if (last?.outcome === 'failed' && pointsAfter(last).length === 0) return last.workflowId
  const lastOfSchedules = [...Map.groupBy(ended, getRunSeriesKey).values()].flatMap(([run]) =>
    run && !isManualRun(run) ? [run] : [],
  )
  return lastOfSchedules.find((run) => {
    const later = pointsAfter(run)
    return (
      run.outcome === 'failed' && later.length > 0 && later.every(({ kind }) => PARTIAL_BACKUP_KINDS.includes(kind))
    )
  })?.workflowId
}

/**
 * Returns the ISO time at which the last repository check ended, or the last run of `type` for `source` if that is
 * later. Returns an empty string if there is none. Data that was read about the source before that time may be
 * outdated.
 */
export const findLastCheckOrRunEnd = (runs: readonly RunListing[], type: string, source: string): string =>
  runs
    .filter((run) => run.type === 'checkRepository' || (run.type === type && run.subject === source))
    .reduce((last, { endedAt = '' }) => (endedAt > last ? endedAt : last), '')

/** The problems of a repository that stand for the failed backups of its sources. */
const REPOSITORY_OUTAGES = ['repositoryUnreachable', 'repositoryMismatch']

/**
 * Returns the time at which the run of a health problem retries, if it waits for the end of an outage. For the
 * outage of a repository, that is the earliest attempt among the affected sources.
 */
export function findNextAttempt(
  runs: readonly RunListing[],
  { code, run, affects }: { code: string; run?: string; affects: readonly string[] },
): { nextAttemptAt: string } | undefined {
  const waitsForRepository = ({ subject = '', failure }: RunListing) =>
    failure !== undefined && isRepositoryOutage(failure.code) && affects.includes(subject)
  const waiting = REPOSITORY_OUTAGES.includes(code)
    ? runs.filter(waitsForRepository)
    : [run === undefined ? undefined : runs.find(({ workflowId }) => workflowId === run)]
  const [nextAttemptAt] = waiting.flatMap((listed) => listed?.nextAttemptAt ?? []).sort()
  return nextAttemptAt ? { nextAttemptAt } : undefined
}

/** Returns a sentence that says when a failed run retries, or undefined if it does not. */
export const formatNextAttempt = ({ nextAttemptAt }: { nextAttemptAt?: string }): string | undefined =>
  nextAttemptAt && `The next attempt is at ${formatLocalTime(nextAttemptAt)}.`

const PARTIAL_BACKUP_KINDS: readonly PointSummary['kind'][] = [
  'incremental',
  'differential',
  'pre_restore',
  'recovered',
]

type FailedRunsInput = {
  runs: RunListing[]
  sources: (SourceStatus & { failedWalReplay?: FailedWalReplay })[]
  drills: DrillStatus[]
  keys?: KeyCheckStatus
  at: string
}

/**
 * Returns the sources that have no backup since a failover left their primary without a standby. A physical backup
 * succeeds only after its WAL is archived, so it also shows that archiving works.
 */
export function listUnprotectedSources({ runs, sources, at }: FailedRunsInput): SourceStatus[] {
  return sources.filter(({ source, ageHours = Number.POSITIVE_INFINITY }) => {
    const since = runs.find(({ unprotected }) => unprotected?.source === source)?.unprotected?.since
    if (since === undefined || Date.parse(at) - ageHours * 3_600_000 > Date.parse(since)) return false
    // The run counts too, because the repository of its recovery point may be unreachable now.
    const backups = runs.filter(
      ({ type, subject, startedAt }) => type === 'backup' && subject === source && startedAt >= since,
    )
    return !backups.some(({ outcome }) => outcome === 'success' || outcome === 'degraded')
  })
}

/** Workflow types whose failures are reported in the state of their source or failover group. */
const SEPARATELY_REPORTED_TYPES = ['backup', 'evaluateReadiness', 'updateWarmStandby', ...SWITCH_WORKFLOWS]
/** The time for which a failed manual run is reported: one day. */
const MANUAL_FAILURE_TTL_MS = 86_400_000

/**
 * Returns the failed runs that still need to be reported. A failure is no longer reported after a newer run of the same
 * job has finished (see `getRunSeriesKey`).
 */
export function failedRuns({ runs, sources, drills, keys, at }: FailedRunsInput): RunListing[] {
  const unverifiable = new Set(
    sources.flatMap(({ source, failed, failedWalReplay }) => (failed || failedWalReplay ? [source] : [])),
  )
  // A parent workflow reports the failures of its children. A scheduled backup is the exception: it only ends as
  // degraded, which would go unnoticed.
  const reporting = new Set(
    runs.filter((run) => run.type !== 'backup' || isManualRun(run)).map(({ workflowId }) => workflowId),
  )
  const workflowIds = new Set(runs.map(({ workflowId }) => workflowId))
  const visitedKeys = new Set<string>()
  const found: RunListing[] = []
  for (const run of runs) {
    const { type, subject, workflowId, endedAt, outcome } = run
    // A backup starts no retention run if nothing is due, so its success also clears the retention failure of an
    // earlier backup.
    if (type === 'backup' && outcome === 'success' && !workflowIds.has(`${workflowId}/retention`))
      visitedKeys.add(`${getRunSeriesKey(run)}/retention`)
    if (
      endedAt === undefined ||
      outcome === 'cancelled' ||
      outcome === 'skipped' ||
      SEPARATELY_REPORTED_TYPES.includes(type)
    )
      continue
    // A configured drill is reported by its standing.
    if (type === 'drill' && (!isManualRun(run) || drills.some(({ drill }) => workflowId.startsWith(`drill/${drill}/`))))
      continue
    if (reporting.has(workflowId.slice(0, workflowId.lastIndexOf('/')))) continue
    if (visitedKeys.has(getRunSeriesKey(run)) || visitedKeys.has(manualRunKey(run))) continue
    visitedKeys.add(getRunSeriesKey(run))
    // health.ts reports failed verifications and key checks as separate problems.
    const hasOwnReason =
      workflowId === keys?.workflowId ||
      (type === 'verifyRestore' && subject !== undefined && unverifiable.has(subject))
    // A replication run reports each failed recovery point or WAL archive as a warning, even if it replicated nothing.
    const isIncompleteReplication = type === 'replicate' && outcome === 'degraded' && !isManualRun(run)
    if ((outcome !== 'failed' && !isIncompleteReplication) || hasOwnReason) continue
    if (!isManualRun(run) || Date.parse(at) - Date.parse(endedAt) < MANUAL_FAILURE_TTL_MS) found.push(run)
  }
  return found
}

/**
 * Matches the timestamp that Temporal appends to the workflow ID of a scheduled run. Also matches in the IDs of a
 * scheduled backup's child workflows, where a suffix such as `/verification` follows the timestamp.
 */
const SCHEDULED_TIME_SUFFIX =
  /(?<=[^/])-\d{4}-\d\d-\d\dT[\d:.]+Z(?=$|(\/[^/]+)?\/(verification|retention|replicas\/[^/]+)$)/
/**
 * Returns true if a run was started manually. Returns false for scheduled runs and for the child workflows of scheduled
 * backups.
 */
export const isManualRun = ({ workflowId }: Pick<RunListing, 'workflowId'>): boolean =>
  !SCHEDULED_TIME_SUFFIX.test(workflowId)
const manualRunKey = ({ type, subject = 'all' }: RunListing): string => `${type}/${subject}`
/**
 * Returns a key that groups repeated runs of the same job. Scheduled runs are grouped by schedule. Manual runs are
 * grouped by workflow type and by source or failover group.
 */
export const getRunSeriesKey = (run: RunListing): string =>
  isManualRun(run) ? manualRunKey(run) : run.workflowId.replace(SCHEDULED_TIME_SUFFIX, '')
