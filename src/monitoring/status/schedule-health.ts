/** Compares the schedules in Temporal with the configuration, and checks that they ran when they were due. */
import type { Client, ScheduleDescription, ScheduleSummary } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import { getMaxBackupAge } from '../../driver-kit/source-config.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { shiftCalendar } from '../../core/time/calendar-shift.ts'
import { findLastDueTime } from '../../core/time/schedule-calendar.ts'
import { getWindowState, parseWindows } from '../../core/time/time-windows.ts'
import {
  CREATED_MEMO_KEY,
  type DesiredSchedule,
  ignoreMissingSchedule,
  planSchedules,
  SCHEDULE_PREFIX,
  SPREAD_JITTER_MS,
} from '../../temporal/schedules.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { getMemberName } from '../../config/lookup.ts'

export interface ScheduleStatus {
  /**
   * The name of the schedule, such as `orders/full`: a source, recovery set or failover group, followed by the task.
   */
  schedule: string
  /** The sources that the schedule works on. */
  sources: string[]
  /** True if the configuration has the schedule and Temporal does not. */
  isMissing?: true
  isPaused?: true
  /** Workflow ID of an unfinished run that made Temporal skip a later run. */
  blockedBy?: string
  /** The due time of a missed run, if any. */
  missedAt?: string
}

/**
 * The delay after which a scheduled run counts as missed. Jitter, a busy worker or a server restart can cause shorter
 * delays.
 */
const GRACE_MS = 3_600_000
/**
 * How long a scheduled backup may be overdue before it is reported as skipped. Must cover the schedule's random start
 * delay (jitter).
 */
const BACKUP_GRACE_MS = 60_000
const BACKUP_WORKFLOWS: readonly DesiredSchedule['workflowType'][] = ['backup', 'backupSet']

/**
 * Returns the status of every configured schedule. `summaries` is Temporal's schedule listing, and `now` is in epoch
 * milliseconds. `runs` tells which open runs try again after an outage.
 */
export async function inspectSchedules(
  client: Pick<Client, 'schedule'>,
  config: Config,
  summaries: readonly ScheduleSummary[],
  now: number,
  runs: readonly RunListing[] = [],
): Promise<ScheduleStatus[]> {
  const found = new Map(summaries.map((summary) => [summary.scheduleId, summary]))
  const dueAt = createLastDueLookup(now - GRACE_MS)
  const backupDueAt = createLastDueLookup(now - BACKUP_GRACE_MS)
  const spreadDueAt = createLastDueLookup(now - SPREAD_JITTER_MS)
  return Promise.all(
    planSchedules(config).map(async (desired): Promise<ScheduleStatus> => {
      const status = {
        schedule: desired.id.slice(SCHEDULE_PREFIX.length),
        sources: listScheduledSources(config, desired),
      }
      const due = dueAt(desired)
      const lastDueAt = BACKUP_WORKFLOWS.includes(desired.workflowType)
        ? (desired.isSpread ? spreadDueAt : backupDueAt)(desired)
        : due
      const listed = found.get(desired.id)
      if (listed && !listed.state.paused && (ranSince(listed, lastDueAt) || isCreatedAfter(listed, lastDueAt)))
        return status
      // The listing is cheap but lags behind, so a problem is confirmed with the schedule itself.
      const described = await client.schedule.getHandle(desired.id).describe().catch(ignoreMissingSchedule)
      if (!described) return { ...status, isMissing: true, ...missedAt(due) }
      const { state, info } = described
      const running = info.runningActions[0]?.workflow.workflowId
      const isSkipping = running !== undefined && wasMissed(described, lastDueAt)
      // An attempt can last beyond the next due time. Its run then replaces the skipped one, and reports its own failure.
      const isRetrying = runs.some(({ workflowId, failure }) => workflowId === running && failure)
      const isExpected =
        isRetrying || waitsForWindow(config, desired, lastDueAt) || isWithinFreshness(config, desired, described, now)
      if (isSkipping && !state.paused && isExpected) return status
      return {
        ...status,
        ...(state.paused && { isPaused: true }),
        ...(isSkipping && { blockedBy: running }),
        ...(wasMissed(described, due) && missedAt(due)),
      }
    }),
  )
}

const missedAt = (due: number | undefined) => (due === undefined ? {} : { missedAt: new Date(due).toISOString() })

/** Returns the names of the sources that a schedule works on. */
export function listScheduledSources(config: Config, { input: { source, set } }: DesiredSchedule): string[] {
  if (set !== undefined) return (config.sets[set]?.sources ?? []).map(getMemberName)
  return source === undefined ? [] : [source]
}

/**
 * Only the schedules of discovered databases record their creation. There may be hundreds, and describing each one
 * would be slow.
 */
const isCreatedAfter = ({ memo }: ScheduleSummary, due = 0): boolean =>
  Date.parse(String(memo?.[CREATED_MEMO_KEY])) > due

function ranSince({ info }: Pick<ScheduleSummary, 'info'>, due: number | undefined): boolean {
  const last = info.recentActions.at(-1)
  return due === undefined || (last !== undefined && last.takenAt.getTime() >= due)
}

/**
 * Returns true if the schedule has not run since the time `due`. Returns false if the schedule was created or changed
 * after that time.
 */
function wasMissed({ info }: ScheduleDescription, due: number | undefined): boolean {
  return due !== undefined && !ranSince({ info }, due) && (info.lastUpdatedAt ?? info.createdAt).getTime() <= due
}

/**
 * Returns true if the backup scheduled for `due` (epoch milliseconds) has to wait, because the source allows no backups
 * at that time. While a run waits, Temporal skips the schedule's later runs. Those skipped runs are not a fault.
 */
function waitsForWindow(
  { sources }: Config,
  { workflowType, input }: DesiredSchedule,
  due: number | undefined,
): boolean {
  const windows = sources[input['source'] ?? '']?.windows
  if (!windows || due === undefined || !['backup', 'backupWhenDue'].includes(workflowType)) return false
  return !getWindowState(parseWindows(windows), new Date(due)).open
}

/**
 * Returns true if the last backup of a schedule started within the source's `freshness`. An occasional full backup may
 * take longer than the interval between frequent deltas. The runs that Temporal skips meanwhile are not a fault.
 */
function isWithinFreshness(
  { sources }: Config,
  { workflowType, input }: DesiredSchedule,
  schedule: ScheduleDescription,
  now: number,
): boolean {
  const freshness = workflowType === 'backup' ? getMaxBackupAge(sources[input['source'] ?? ''] ?? {}) : undefined
  return freshness !== undefined && ranSince(schedule, now - 1000 * parseDurationSeconds(freshness))
}

/**
 * Returns a function that computes the last due time of a schedule. Results are cached, because most sources share a
 * few calendars.
 */
function createLastDueLookup(now: number): (schedule: DesiredSchedule) => number | undefined {
  const cache = new Map<string, number | undefined>()
  return ({ calendar, timezone, leadSeconds = 0 }) => {
    const key = `${calendar.comment} ${timezone} ${leadSeconds}`
    if (cache.has(key)) return cache.get(key)
    const times = shiftCalendar(calendar, leadSeconds).flatMap((start) => findLastDueTime(start, timezone, now) ?? [])
    cache.set(key, times.length > 0 ? Math.max(...times) : undefined)
    return cache.get(key)
  }
}
