/**
 * Adjusts schedules for daylight saving time. Temporal skips a run whose local time does not exist, and runs twice if
 * the time repeats. Such runs are moved to another time on the same day.
 */
import { type CalendarSpec, MONTHS } from '@temporalio/client'
import { type Calendar, DAYS, findClockChanges, findMovedRuns, type MovedRun } from '../core/time/schedule-calendar.ts'

/**
 * The years for which clock changes are computed. The calendar repeats every 28 years, so this range covers every date
 * that a rule like "last Sunday of March" can produce.
 */
const YEARS = Array.from({ length: 28 }, (_, index) => 2026 + index)
const PERIOD = [Date.UTC(2026, 0), Date.UTC(2026 + YEARS.length, 0)] as const

const changesByTimezone = new Map<string, ReturnType<typeof findClockChanges>>()

/**
 * Returns the calendar entries that a schedule must add (`replacements`) and exclude (`skip`) on days with a daylight
 * saving change. Both lists are usually empty.
 */
export function clockChangeSpec(schedule: {
  calendar: Calendar
  timezone: string
}): Record<'replacements' | 'skip', CalendarSpec[]> {
  const { calendar, timezone } = schedule
  const changes = changesByTimezone.get(timezone) ?? findClockChanges(timezone, ...PERIOD)
  changesByTimezone.set(timezone, changes)
  const moved = findMovedRuns(calendar, changes)
  const comment = `${calendar.comment}, on the day of a clock change`
  return {
    replacements: toCalendarSpecs(moved.map(({ movedTo }) => movedTo)).map((spec) => ({ ...spec, comment })),
    skip: toCalendarSpecs(moved.filter(({ change }) => change.repeated).map(({ local }) => local)),
  }
}

/**
 * Converts local times to Temporal calendar specs. Dates that follow a yearly rule like "last Sunday of March" share
 * one spec, and every other date has its own.
 */
function toCalendarSpecs(locals: readonly number[]): CalendarSpec[] {
  const dates = locals.map((local) => new Date(local))
  const groups = Map.groupBy(dates, (date) =>
    [date.getUTCMonth(), date.getUTCDay(), date.getUTCHours(), date.getUTCMinutes()].join(),
  )
  return [...groups.values()].flatMap((group): CalendarSpec[] => {
    const [first = new Date(0)] = group
    const time = {
      hour: first.getUTCHours(),
      minute: first.getUTCMinutes(),
      month: MONTHS[first.getUTCMonth()] ?? 'JANUARY',
    }
    const days = group.map((date) => date.getUTCDate())
    const start = Math.min(...days)
    const end = Math.max(...days)
    if (countDays(first, start, end) === group.length)
      return [{ ...time, dayOfWeek: DAYS[first.getUTCDay()] ?? 'SUNDAY', dayOfMonth: { start, end } }]
    return group.map((date) => ({ ...time, year: date.getUTCFullYear(), dayOfMonth: date.getUTCDate() }))
  })
}

/**
 * Counts the dates, over all `YEARS`, that have the same month and weekday as `sample` and a day of the month from
 * `start` to `end`. An example is all Sundays from March 25 to 31.
 */
function countDays(sample: Date, start: number, end: number): number {
  const days = Array.from({ length: end - start + 1 }, (_, index) => start + index)
  const dates = YEARS.flatMap((year) => days.map((day) => new Date(Date.UTC(year, sample.getUTCMonth(), day))))
  return dates.filter((date) => date.getUTCDay() === sample.getUTCDay()).length
}

export function describeMovedRun({ change, local, movedTo }: MovedRun, timezone: string): string {
  const [date, time] = splitDateAndTime(local)
  const [, later] = splitDateAndTime(movedTo)
  if (change.repeated) return `${date} ${time} occurs twice in ${timezone}: it runs once, at ${later}`
  return `${date} ${time} does not exist in ${timezone}: it runs at ${later}`
}

const splitDateAndTime = (local: number): string[] => new Date(local).toISOString().slice(0, 16).split('T')
