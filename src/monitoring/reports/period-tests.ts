/** Compares the tests that the configuration required in a period with the tests that ran. Performs no I/O. */
import type { Config } from '../../config/schema.ts'
import { findLastDueTime, parseCalendar } from '../../core/time/schedule-calendar.ts'
import { VERIFICATION_DEPTHS } from '../../core/points/verification-depths.ts'
import { planSchedules } from '../../temporal/schedules.ts'
import type { Period } from './period.ts'
import { type PeriodRun, toIsoTime } from './period-runs.ts'

/** One recurring test. Each due time is counted as `passed`, or listed in `failedAt`, `missedAt` or `pendingAt`. */
export interface TestAttendance {
  /** A description such as `Verification of orders (full)`. */
  test: string
  /** The calendar with its time zone, or `after each backup`. */
  schedule: string
  due: number
  passed: number
  /** The due times after which the test ran, but did not pass before it was due again. */
  failedAt: string[]
  /** The due times after which the test did not complete before it was due again. */
  missedAt: string[]
  /** The last due time, if the test has not completed yet and is less than a day late. */
  pendingAt?: string
}

const GRACE_MS = 86_400_000
const getDepthRank = (depth: string | undefined): number => (VERIFICATION_DEPTHS as readonly unknown[]).indexOf(depth)

/** Returns the attendance of every scheduled verification and drill, and of the verifications after each backup. */
export function compareTestsWithSchedules(
  config: Config,
  runs: readonly PeriodRun[],
  period: Period,
): TestAttendance[] {
  const verifications = planSchedules(config)
    .filter(({ workflowType }) => workflowType === 'verifyRestore')
    .map(({ input: { source, depth }, calendar, timezone }) => ({
      test: `Verification of ${source} (${depth})`,
      calendar: calendar.comment,
      timezone,
      // A deeper verification includes the checks of the scheduled one. A failed run does not record its depth.
      runs: runs.filter(
        (run) =>
          run.workflow === 'verifyRestore' &&
          run.subject === source &&
          (run.result === 'failed' || getDepthRank(run.depth) >= getDepthRank(depth)),
      ),
    }))
  const drills = Object.entries(config.drills).flatMap(([name, { scope, schedule }]) =>
    schedule ? { test: `Drill ${name} (${scope})`, ...schedule, runs: listDrillRuns(runs, name, period) } : [],
  )
  const scheduled = [...drills, ...verifications].map(({ test, calendar, timezone, runs }) => ({
    test,
    schedule: `${calendar} ${timezone}`,
    ...matchRuns(listDueTimes(calendar, timezone, period), runs, period.until),
  }))
  const verifiedSources = Object.keys(config.sources).filter((source) => config.sources[source]?.autoVerify)
  return [...scheduled, ...verifiedSources.map((source) => countVerifiedBackups(source, runs))]
}

/**
 * Returns the runs of a drill, oldest first. A run that ended before it was due, for example because its notice failed,
 * is dated to its due time.
 */
const listDrillRuns = (runs: readonly PeriodRun[], name: string, { until }: Period): PeriodRun[] =>
  runs
    .filter(({ drill }) => drill === name)
    .map((run) => ({ ...run, at: Math.max(run.at, Date.parse(run.dueAt ?? '') || 0) }))
    .filter(({ at }) => at < until)
    .sort((a, b) => a.at - b.at)

/** Returns the due times of a calendar within a period, oldest first, in epoch milliseconds. */
function listDueTimes(text: string, timezone: string, { since, until }: Period): number[] {
  const calendar = parseCalendar(text)
  const times: number[] = []
  for (
    let at = findLastDueTime(calendar, timezone, until - 1);
    at !== undefined && at >= since;
    at = findLastDueTime(calendar, timezone, at - 1)
  )
    times.push(at)
  return times.reverse()
}

/** Assigns each run to the last due time before its end. Both lists must be sorted oldest first. */
function matchRuns(
  dueTimes: readonly number[],
  runs: readonly PeriodRun[],
  until: number,
): Omit<TestAttendance, 'test' | 'schedule'> {
  let slot = -1
  const bySlot = Map.groupBy(runs, ({ at }) => {
    while (at >= (dueTimes[slot + 1] ?? Number.POSITIVE_INFINITY)) slot++
    return slot
  })
  const {
    passed = [],
    failed = [],
    missed = [],
    pending = [],
  } = Object.groupBy(dueTimes, (dueAt, index) => {
    const results = bySlot.get(index)?.map(({ result }) => result) ?? []
    if (results.includes('passed')) return 'passed'
    if (results.includes('failed')) return 'failed'
    return index === dueTimes.length - 1 && until - dueAt < GRACE_MS ? 'pending' : 'missed'
  })
  const [failedAt, missedAt, [pendingAt]] = [failed.map(toIsoTime), missed.map(toIsoTime), pending.map(toIsoTime)]
  return { due: dueTimes.length, passed: passed.length, failedAt, missedAt, pendingAt }
}

function countVerifiedBackups(source: string, runs: readonly PeriodRun[]): TestAttendance {
  // A safety backup is not verified, because a restore waits for it.
  const backups = runs.filter(
    (run) =>
      run.workflow === 'backup' && run.subject === source && run.result === 'passed' && run.kind !== 'pre_restore',
  )
  const listTimes = (ok: boolean | undefined) =>
    backups.filter(({ verification }) => verification?.ok === ok).map(({ at }) => toIsoTime(at))
  const counts = {
    due: backups.length,
    passed: listTimes(true).length,
    failedAt: listTimes(false),
    missedAt: listTimes(undefined),
  }
  return { test: `Verification of ${source}`, schedule: 'after each backup', ...counts }
}
