/** When a calendar was due last. Pure. */
import { type Calendar, DAYS, type StepRange } from './calendar.ts'
import { findClockChanges, findMovedRuns } from './clock-changes.ts'

const MS_PER_MINUTE = 60_000
const MS_PER_DAY = 24 * 60 * MS_PER_MINUTE
/** How far to search back. Every calendar matches at least once in 32 days. */
const MAX_SEARCH_HOURS = 32 * 24

/**
 * Returns the last time at or before `now` at which the calendar was due, in epoch milliseconds. It accounts for runs that a clock change
 * moves.
 */
export function findLastDueTime(calendar: Calendar, timezone: string, now: number): number | undefined {
  const named = findLastMatch(calendar, timezone, now)
  const moved = findMovedRuns(calendar, findClockChanges(timezone, now - 2 * MS_PER_DAY, now + MS_PER_DAY)).at(-1)
  if (!moved || named === undefined) return named
  if (moved.at <= now) return Math.max(named, moved.at)
  return moved.skipped.includes(named) ? findLastMatch(calendar, timezone, Math.min(...moved.skipped) - 1) : named
}

/** Returns the last instant at or before `now` whose local time matches the calendar. */
function findLastMatch({ minute, hour, dayOfWeek, dayOfMonth }: Calendar, timezone: string, now: number): number | undefined {
  const read = createLocalTimeReader(timezone)
  let at = now - (now % MS_PER_MINUTE)
  for (let hours = 0; hours < MAX_SEARCH_HOURS; hours++) {
    const local = read(at)
    const isDay =
      (dayOfMonth === undefined || dayOfMonth === local.dayOfMonth) &&
      (dayOfWeek === undefined || dayOfWeek.some(({ start, end }) => DAYS.indexOf(start) <= local.day && local.day <= DAYS.indexOf(end)))
    const found = isDay && floorToStep(hour, local.hour) === local.hour ? floorToStep(minute, local.minute) : undefined
    if (found !== undefined) return at - (local.minute - found) * MS_PER_MINUTE
    // Go to the last minute of the previous local hour. Some zones are offset from UTC by half an hour.
    at -= (local.minute + 1) * MS_PER_MINUTE
  }
  return undefined
}

/** Returns the greatest value of the range that does not exceed `most`. */
function floorToStep(steps: number | StepRange, most: number): number | undefined {
  const { start, end, step } = typeof steps === 'number' ? { start: steps, end: steps, step: 1 } : steps
  return most < start ? undefined : start + Math.floor((Math.min(most, end) - start) / step) * step
}

function createLocalTimeReader(timeZone: string): (at: number) => { minute: number; hour: number; day: number; dayOfMonth: number } {
  const options = { weekday: 'short', day: 'numeric', hour: 'numeric', minute: 'numeric', hourCycle: 'h23' } as const
  const format = new Intl.DateTimeFormat('en-US', { ...options, timeZone })
  return (at) => {
    const parts = Object.fromEntries(format.formatToParts(at).map(({ type, value }) => [type, value]))
    const day = DAYS.findIndex((name) => name.startsWith(String(parts['weekday']).toUpperCase()))
    return { minute: Number(parts['minute']), hour: Number(parts['hour']), day, dayOfMonth: Number(parts['day']) }
  }
}
