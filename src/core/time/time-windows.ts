/** Weekly time windows and closed dates, for backup windows and bandwidth limits. */
import { errors } from '../errors.ts'
import { DAYS, createOffsetReader, parseDays } from './schedule-calendar.ts'

/**
 * A weekly time window. `from` and `to` are minutes after midnight. If `to` is less than `from`, the window ends on the
 * next day.
 */
interface WeeklyWindow {
  /** The days on which the window starts; 0 is Sunday. */
  days: ReadonlySet<number>
  from: number
  to: number
}

export interface WindowSchedule {
  /** The weekly windows in which work is allowed. An empty list allows work at any time. */
  open: readonly WeeklyWindow[]
  /** The inclusive date ranges in which no work is allowed, with dates like `2026-12-24`. */
  closed: readonly { first: string; last: string }[]
  timezone: string
}

interface WindowState {
  open: boolean
  /** The time at which the window next opens or closes. Absent if that is more than eight days away. */
  until?: Date
}

const DAY_MINUTES = 24 * 60
const SEARCH_LIMIT_MINUTES = 8 * DAY_MINUTES
const EXAMPLES = '"daily 22:00-06:00", "Mon-Fri 20:00-24:00" or "Sat,Sun 00:00-24:00"'

/**
 * Parses a weekly window such as `Mon-Fri 22:00-06:00`.
 *
 * @throws CONFIG_INVALID with examples if the text is not a valid window.
 */
export function parseWeeklyWindow(text: string): WeeklyWindow {
  const invalid = (reason: string) =>
    errors.configInvalid(`"${text}" is not a window: ${reason}; write for example ${EXAMPLES}`, { object: text })
  const found = /^(\S+)\s+(\d\d):(\d\d)-(\d\d):(\d\d)$/.exec(text.trim())
  if (!found) throw invalid('it needs days and two times')
  const [, days = '', ...times] = found
  const [fromHour = 0, fromMinute = 0, toHour = 0, toMinute = 0] = times.map(Number)
  const from = fromHour * 60 + fromMinute
  const to = toHour * 60 + toMinute
  if (fromMinute > 59 || toMinute > 59 || from >= DAY_MINUTES || to > DAY_MINUTES)
    throw invalid('a time must be between 00:00 and 24:00')
  if (from === to) throw invalid('it begins and ends at the same time')
  return { days: days.toLowerCase() === 'daily' ? new Set(DAYS.keys()) : parseDays(days, invalid), from, to }
}

/**
 * Parses `2026-12-24` or `2026-12-24 to 2026-12-26` into an inclusive range.
 *
 * @throws CONFIG_INVALID if the text is not a valid date or range.
 */
export function parseDateRange(text: string): { first: string; last: string } {
  const found = /^(\d{4}-\d\d-\d\d)(?: to (\d{4}-\d\d-\d\d))?$/.exec(text.trim())
  const [first = '', last = first] = found?.slice(1) ?? []
  if (found && isDate(first) && isDate(last) && first <= last) return { first, last }
  throw errors.configInvalid(`"${text}" is not a date: write "2026-12-24" or "2026-12-24 to 2026-12-26"`, {
    object: text,
  })
}

const isDate = (text: string) => new Date(`${text}T00:00:00Z`).toJSON()?.startsWith(text) === true

/** Parses the `windows` setting of a source. */
export function parseWindows({
  open,
  closed,
  timezone,
}: {
  open: string[]
  closed: string[]
  timezone: string
}): WindowSchedule {
  return { open: open.map(parseWeeklyWindow), closed: closed.map(parseDateRange), timezone }
}

/** Returns whether a time is inside an open window, and when the next window opens or the current window closes. */
export function getWindowState(windows: WindowSchedule, at: Date): WindowState {
  const clock = createLocalClock(windows.timezone)
  const open = isOpen(windows, clock(at))
  // Step minute by minute, because daylight saving changes make local time discontinuous.
  const minute = new Date(Math.floor(at.getTime() / 60_000) * 60_000)
  for (let step = 1; step <= SEARCH_LIMIT_MINUTES; step += 1) {
    const later = new Date(minute.getTime() + step * 60_000)
    if (isOpen(windows, clock(later)) !== open) return { open, until: later }
  }
  return { open }
}

interface LocalTime {
  date: string
  day: number
  minute: number
}

export function isOpen(
  { open, closed }: Pick<WindowSchedule, 'open' | 'closed'>,
  { date, day, minute }: LocalTime,
): boolean {
  if (closed.some(({ first, last }) => first <= date && date <= last)) return false
  return open.length === 0 || open.some((span) => isInWeeklyWindow(span, day, minute))
}

/** True if the window includes this local day (0 is Sunday) and minute after midnight. */
export function isInWeeklyWindow({ days, from, to }: WeeklyWindow, day: number, minute: number): boolean {
  if (from < to) return days.has(day) && from <= minute && minute < to
  return (days.has(day) && minute >= from) || (days.has((day + 6) % 7) && minute < to)
}

/** Returns a function that converts a time to the local date, day of the week and minute of the day in a time zone. */
export function createLocalClock(timezone: string): (at: Date) => LocalTime {
  const offsetAt = createOffsetReader(timezone)
  return (at) => {
    const local = new Date(at.getTime() + offsetAt(at.getTime()) * 60_000)
    return {
      date: local.toISOString().slice(0, 10),
      day: local.getUTCDay(),
      minute: local.getUTCHours() * 60 + local.getUTCMinutes(),
    }
  }
}
