/**
 * Parses calendars such as `Mon-Sat 02:00` or `every 30m`, and computes when they are due, including across daylight
 * saving changes.
 */
import { errors, type HoldfastError } from '../errors.ts'

/** Day names as Temporal spells them. The index is the day number, with 0 for Sunday. */
export const DAYS = ['SUNDAY', 'MONDAY', 'TUESDAY', 'WEDNESDAY', 'THURSDAY', 'FRIDAY', 'SATURDAY'] as const
type Day = (typeof DAYS)[number]
/** Month names as Temporal spells them. The index is the month number, with 0 for January. */
export const MONTHS = [
  ...(['JANUARY', 'FEBRUARY', 'MARCH', 'APRIL', 'MAY', 'JUNE'] as const),
  ...(['JULY', 'AUGUST', 'SEPTEMBER', 'OCTOBER', 'NOVEMBER', 'DECEMBER'] as const),
] as const
type Month = (typeof MONTHS)[number]

/**
 * Parses a list of days and ranges, such as `Mon,Thu` or `Fri-Mon`, into day numbers (0 is Sunday). Names are full or
 * have three letters.
 *
 * @param invalid - Creates the error to throw.
 */
export function parseDays(words: string, invalid: (reason: string) => Error): Set<number> {
  const parseDay = (name: string) => {
    const day = DAYS.findIndex((full) => [full, full.slice(0, 3)].includes(name.toUpperCase()))
    if (day < 0) throw invalid(`"${name}" is not a day: Mon, Tue, Wed, Thu, Fri, Sat, Sun`)
    return day
  }
  const days = words.split(',').flatMap((word) => {
    const [first = 0, last = first, ...more] = word.split('-').map(parseDay)
    if (more.length > 0) throw invalid(`"${word}" is not a day or a range of days`)
    return expandDayRange(first, last)
  })
  return new Set(days)
}

/** Returns the day numbers from `first` to `last` inclusive, wrapping around the end of the week. */
const expandDayRange = (first: number, last: number): number[] =>
  Array.from({ length: ((last - first + 7) % 7) + 1 }, (_, i) => (first + i) % 7)

/** A range of minutes or hours in a calendar: every `step`-th value from `start` to `end`. */
interface StepRange {
  start: number
  end: number
  step: number
}

type TimeField = number | number[] | StepRange

/** A parsed calendar, in the format of a Temporal schedule's calendar spec. */
export interface Calendar {
  minute: TimeField
  hour: TimeField
  dayOfWeek?: { start: Day; end: Day }[]
  dayOfMonth?: number | number[]
  /** The months in calendar order. Set only together with `dayOfMonth`. */
  month?: Month[]
  /** The calendar as written in the configuration, such as `daily 03:30`. */
  comment: string
}

const EXAMPLES =
  '"Sun 02:00", "Mon-Sat 02:00", "Mon,Thu 22:30", "daily 03:30", "weekly", "monthly 1 04:00", "quarterly", "Mar,Sep 15 10:00", "hourly", "hourly :15", "every 30m" or "0 2 * * 1-6"'
const MONTH_ALIASES = new Map([
  ['quarterly', 'jan,apr,jul,oct'],
  ['half-yearly', 'jan,jul'],
  ['yearly', 'jan'],
])
const CRON_ALIASES = new Map([
  ['@hourly', '0 * * * *'],
  ['@daily', '0 0 * * *'],
  ['@weekly', '0 0 * * 0'],
  ['@monthly', '0 0 1 * *'],
  ['@yearly', '0 0 1 1 *'],
])
const EVERY_HOUR: StepRange = { start: 0, end: 23, step: 1 }

/**
 * Parses a calendar such as `Mon-Sat 02:00`, `daily 03:30`, `hourly :15`, `monthly 1 04:00`, `Mar,Sep 15 10:00` or
 * `every 30m`, or a cron line such as `0 2 * * 1-6`.
 *
 * @throws CONFIG_INVALID with examples if the text is not a valid calendar.
 */
export function parseCalendar(text: string): Calendar {
  const line = text.trim().toLowerCase()
  const [first = '', ...rest] = (CRON_ALIASES.get(line) ?? line).split(/\s+/)
  if (/^[\d*]/.test(first) && rest.length === 4) return parseCron([first, ...rest], text)
  if (first === 'hourly') return { ...parseHourly(rest, text), comment: text }
  if (first === 'every') return { ...parseEvery(rest, text), comment: text }
  if (first === 'monthly') return { ...parseMonthly(rest, text), comment: text }
  const month = parseMonths(MONTH_ALIASES.get(first) ?? first, text)
  if (month) return { ...parseMonthly(rest, text), month, comment: text }
  if (first === 'daily') return { ...parseTimeOfDay(atMostOne(rest, text) ?? '03:00', text), comment: text }
  if (first === 'weekly')
    return {
      ...parseTimeOfDay(atMostOne(rest, text) ?? '04:00', text),
      dayOfWeek: [{ start: 'SUNDAY', end: 'SUNDAY' }],
      comment: text,
    }
  const time = atMostOne(rest, text)
  if (time === undefined) throw invalidCalendarError(text, first.includes(':') ? 'it has no day' : 'it has no time')
  const days = parseDays(first, (reason) => invalidCalendarError(text, reason))
  return { ...parseTimeOfDay(time, text), dayOfWeek: toDayRanges(days), comment: text }
}

/**
 * Parses the five fields of a cron line.
 *
 * @see https://man7.org/linux/man-pages/man5/crontab.5.html
 */
function parseCron([minute = '', hour = '', day = '', month = '', weekday = '']: string[], text: string): Calendar {
  const parseField = (field: string, min: number, max: number, names: readonly string[] = []): number[] => {
    const toNumber = (word: string) =>
      /^\d+$/.test(word) ? Number(word) : min + names.findIndex((name) => name.slice(0, 3) === word.toUpperCase())
    const values = field.split(',').flatMap((part) => {
      const [, first = '', last = first, step = 1] =
        /^(\w+)(?:-(\w+)(?:\/([1-9]\d*))?)?$/.exec(part.replace(/^\*(?=\/|$)/, `${min}-${max}`)) ?? []
      const [start, end] = [toNumber(first), toNumber(last)]
      if (start < min || start > end || end > max)
        throw invalidCalendarError(text, `"${part}" is not a value or an ascending range from ${min} to ${max}`)
      return expandField({ start, end, step: Number(step) })
    })
    return [...new Set(values)].sort((a, b) => a - b)
  }
  const unwrap = (values: number[]) => (values.length === 1 ? Number(values[0]) : values)
  const time = { minute: unwrap(parseField(minute, 0, 59)), hour: unwrap(parseField(hour, 0, 23)), comment: text }

  // With both kinds of day, cron runs if either matches, and Temporal only if both do.
  if (day === '*' ? month !== '*' : weekday !== '*')
    throw invalidCalendarError(text, 'a cron line needs either days of the month, or weekdays of every month')
  if (weekday !== '*') {
    // Both 0 and 7 are Sunday.
    const days = parseField(weekday.replaceAll('-sun', '-7'), 0, 7, DAYS)
    return { ...time, dayOfWeek: toDayRanges(new Set(days.map((number) => number % 7))) }
  }
  if (day === '*') return time

  const days = parseField(day, 1, 31)
  if (Math.min(...days) > 28) throw invalidCalendarError(text, `"${day}" has no day from 1 to 28, so it skips months`)
  const months = parseField(month, 1, 12, MONTHS).flatMap((number) => MONTHS[number - 1] ?? [])
  return { ...time, dayOfMonth: unwrap(days), ...(month !== '*' && { month: months }) }
}

/** Returns the longest time between two runs of a calendar, in seconds. Clock changes and leap days are ignored. */
export const longestInterval = (calendar: Calendar): number => Math.max(...listIntervals(calendar))

/** Returns the shortest time between two runs of a calendar, in seconds. Clock changes and leap days are ignored. */
export const shortestInterval = (calendar: Calendar): number => Math.min(...listIntervals(calendar))

function listIntervals(calendar: Calendar): number[] {
  const listGaps = (values: number[]) => values.slice(1).map((value, index) => value - (values[index] ?? value))
  const times = listTimesOfDay(calendar)
  const span = Math.max(...times) - Math.min(...times)
  const betweenDays = listGaps(listRunDays(calendar)).map((days) => days * DAY_MS - span)
  return [...listGaps(times), ...betweenDays].map((ms) => ms / 1000)
}

/**
 * Returns the days on which a calendar is due in two consecutive years that follow no leap year and are none, as days
 * since 1970.
 */
export function listRunDays(calendar: Calendar): number[] {
  const first = Date.UTC(2026, 0) / DAY_MS
  return Array.from({ length: 2 * 365 }, (_, index) => first + index).filter((day) =>
    matchesDay(calendar, new Date(day * DAY_MS)),
  )
}

/**
 * Returns the times at which a calendar is due on a day, without regard to time zones. `day` is midnight UTC. All are
 * epoch milliseconds.
 */
export function listRunTimes(calendar: Calendar, day: number): number[] {
  return matchesDay(calendar, new Date(day)) ? listTimesOfDay(calendar).map((time) => day + time) : []
}

/** Returns the due times of a day in ascending order, in milliseconds since midnight. */
function listTimesOfDay(calendar: Calendar): number[] {
  const minutes = expandField(calendar.minute)
  return expandField(calendar.hour).flatMap((hour) => minutes.map((minute) => (hour * 60 + minute) * MINUTE_MS))
}

/** Lists the values of a calendar's field in ascending order. */
function expandField(steps: TimeField): number[] {
  if (typeof steps === 'number' || Array.isArray(steps)) return [steps].flat()
  return Array.from(
    { length: Math.floor((steps.end - steps.start) / steps.step) + 1 },
    (_, index) => steps.start + index * steps.step,
  )
}

/** Parses a list of months such as `jan,jul`. Returns undefined if the list does not begin with a month. */
function parseMonths(words: string, text: string): Month[] | undefined {
  const names = words.split(',')
  const months = names.map((name) => MONTHS.find((full) => [full, full.slice(0, 3)].includes(name.toUpperCase())))
  if (months[0] === undefined) return undefined
  if (months.includes(undefined))
    throw invalidCalendarError(text, `"${names[months.indexOf(undefined)]}" is not a month like Jan`)
  return MONTHS.filter((month) => months.includes(month))
}

function parseHourly(rest: string[], text: string): Pick<Calendar, 'minute' | 'hour'> {
  const minute = atMostOne(rest, text) ?? ':00'
  const found = /^:(\d\d)$/.exec(minute)
  if (!found || Number(found[1]) > 59) throw invalidCalendarError(text, `"${minute}" is not a minute like :15`)
  return { minute: Number(found[1]), hour: EVERY_HOUR }
}

// The step must divide the hour or the day. Otherwise the intervals would be uneven.
function parseEvery(rest: string[], text: string): Pick<Calendar, 'minute' | 'hour'> {
  const found = /^(\d+)(m|h)$/.exec(atMostOne(rest, text) ?? '')
  const step = Number(found?.[1])
  const whole = found?.[2] === 'h' ? 24 : 60
  if (!found || step < 1 || step >= whole || whole % step !== 0)
    throw invalidCalendarError(text, 'a step must divide the hour or the day, like 15m or 6h')
  return whole === 60
    ? { minute: { start: 0, end: 59, step }, hour: EVERY_HOUR }
    : { minute: 0, hour: { start: 0, end: 23, step } }
}

function parseMonthly(rest: string[], text: string): Pick<Calendar, 'minute' | 'hour' | 'dayOfMonth'> {
  const [day = '1', time = '05:00', ...more] = rest
  if (more.length > 0) throw invalidCalendarError(text, `"${more.join(' ')}" is unexpected`)
  if (!/^\d+$/.test(day) || Number(day) < 1 || Number(day) > 28)
    throw invalidCalendarError(text, `"${day}" is not a day from 1 to 28`)
  return { ...parseTimeOfDay(time, text), dayOfMonth: Number(day) }
}

function parseTimeOfDay(word: string, text: string): { hour: number; minute: number } {
  const found = /^(\d?\d):(\d\d)$/.exec(word)
  const hour = Number(found?.[1])
  const minute = Number(found?.[2])
  if (!found || hour > 23 || minute > 59)
    throw invalidCalendarError(text, `"${word}" is not a time from 00:00 to 23:59`)
  return { hour, minute }
}

/**
 * Groups day numbers into ranges that do not wrap, as Temporal requires: `fri-mon` becomes Sunday to Monday and
 * Friday to Saturday.
 */
function toDayRanges(chosen: ReadonlySet<number>): { start: Day; end: Day }[] {
  const ranges: { start: Day; end: Day }[] = []
  for (const [index, day] of DAYS.entries()) {
    if (!chosen.has(index)) continue
    const last = ranges.at(-1)
    if (last && chosen.has(index - 1)) last.end = day
    else ranges.push({ start: day, end: day })
  }
  return ranges
}

function atMostOne(words: string[], text: string): string | undefined {
  if (words.length > 1) throw invalidCalendarError(text, `"${words.slice(1).join(' ')}" is unexpected`)
  return words[0]
}

function invalidCalendarError(text: string, reason: string): HoldfastError {
  return errors.configInvalid(`"${text}" is not a calendar: ${reason}; write for example ${EXAMPLES}`, { object: text })
}

const MINUTE_MS = 60_000
const DAY_MS = 24 * 60 * MINUTE_MS
/** Interval at which the UTC offset is sampled. Clock changes are at least several weeks apart. */
const OFFSET_SAMPLE_MS = 5 * DAY_MS

/** A change of a time zone's UTC offset. Times are in epoch milliseconds. */
interface ClockChange {
  /** The first instant with the new UTC offset. */
  at: number
  /**
   * The local time at which the skipped or repeated period begins. Encoded as the epoch milliseconds of the same date
   * and time in UTC.
   */
  from: number
  minutes: number
  repeated: boolean
}

/** Returns the clock changes of a time zone between two times in epoch milliseconds, oldest first. */
export function findClockChanges(timeZone: string, begin: number, end: number): ClockChange[] {
  const offsetAt = createOffsetReader(timeZone)
  const found: ClockChange[] = []
  for (let at = begin - (begin % MINUTE_MS); at < end; at += OFFSET_SAMPLE_MS) {
    const before = offsetAt(at)
    const after = offsetAt(at + OFFSET_SAMPLE_MS)
    if (before === after) continue
    let low = at
    let high = at + OFFSET_SAMPLE_MS
    while (high - low > MINUTE_MS) {
      const middle = low + Math.floor((high - low) / 2 / MINUTE_MS) * MINUTE_MS
      if (offsetAt(middle) === before) low = middle
      else high = middle
    }
    const from = high + Math.min(before, after) * MINUTE_MS
    found.push({ at: high, from, minutes: Math.abs(after - before), repeated: after < before })
  }
  return found
}

/** Returns a function that computes the zone's UTC offset in minutes at a time in epoch milliseconds. */
export function createOffsetReader(timeZone: string): (at: number) => number {
  const format = new Intl.DateTimeFormat('en-US', { timeZone, timeZoneName: 'longOffset' })
  return (at) => {
    const [, sign, hours, minutes] = /GMT([+-])(\d\d):(\d\d)/.exec(format.format(at)) ?? []
    return (sign === '-' ? -1 : 1) * (Number(hours ?? 0) * 60 + Number(minutes ?? 0))
  }
}

/** A scheduled run that is moved because a clock change skips or repeats its local time. */
export interface MovedRun {
  change: ClockChange
  /**
   * The scheduled wall-clock time, encoded as epoch milliseconds as if it were UTC. `movedTo` is the postponed time in
   * the same encoding.
   */
  local: number
  movedTo: number
  /**
   * The two instants, in epoch milliseconds, at which a repeated local time occurs. The run starts at neither, but at
   * the instant `at`. Empty if the clock change skips the local time.
   */
  skipped: number[]
  at: number
}

/**
 * Returns the scheduled runs that fall into a period of local time that a clock change skips or repeats. Each such run
 * is postponed by the length of that period, usually one hour. A run is omitted if the calendar already has a run at
 * the postponed time.
 */
export function findMovedRuns(calendar: Calendar, changes: readonly ClockChange[]): MovedRun[] {
  return changes.flatMap((change) => {
    const { at, from, minutes, repeated } = change
    const times = Array.from({ length: minutes }, (_, minute) => from + minute * MINUTE_MS)
    const length = minutes * MINUTE_MS
    return times
      .filter((local) => matchesCalendar(calendar, local) && !matchesCalendar(calendar, local + length))
      .map((local) => {
        const first = at + local - from
        const skipped = repeated ? [first - length, first] : []
        return { change, local, movedTo: local + length, skipped, at: repeated ? first + length : first }
      })
  })
}

function matchesCalendar(calendar: Calendar, local: number): boolean {
  const date = new Date(local)
  const isTime = matchesField(calendar.minute, date.getUTCMinutes()) && matchesField(calendar.hour, date.getUTCHours())
  return isTime && matchesDay(calendar, date)
}

function matchesDay({ dayOfWeek, dayOfMonth, month }: Calendar, local: Date): boolean {
  if (month && !month.some((name) => name === MONTHS[local.getUTCMonth()])) return false
  const day = local.getUTCDay()
  const isWeekday = dayOfWeek?.some(({ start, end }) => DAYS.indexOf(start) <= day && day <= DAYS.indexOf(end)) ?? true
  return isWeekday && (dayOfMonth === undefined || matchesField(dayOfMonth, local.getUTCDate()))
}

const matchesField = (field: TimeField, value: number): boolean => expandField(field).includes(value)

/** How far back to search for the last due time of a calendar. Every calendar matches at least once in this period. */
const MAX_SEARCH_MS = 367 * DAY_MS

/**
 * Returns the last time at or before `now` at which the calendar was due, in epoch milliseconds. It accounts for runs
 * that a clock change moves.
 */
export function findLastDueTime(calendar: Calendar, timezone: string, now: number): number | undefined {
  const moved = findMovedRuns(calendar, findClockChanges(timezone, now - 2 * DAY_MS, now + DAY_MS))
  const skipped = new Set(moved.flatMap((run) => run.skipped))
  let matched = findLastMatch(calendar, timezone, now)
  while (matched !== undefined && skipped.has(matched)) matched = findLastMatch(calendar, timezone, matched - 1)
  return matched && Math.max(matched, ...moved.map(({ at }) => at).filter((at) => at <= now))
}

/**
 * Returns the first time after `now` at which the calendar is due, in epoch milliseconds. It accounts for clock
 * changes.
 */
export function findNextDueTime(calendar: Calendar, timezone: string, now: number): number {
  let low = now
  let high = now + MAX_SEARCH_MS
  // Binary search: no run lies between `now` and `low`, and at least one lies between `now` and `high`.
  while (high - low > MINUTE_MS) {
    const middle = Math.floor((low + high) / 2)
    if ((findLastDueTime(calendar, timezone, middle) ?? now) > now) high = middle
    else low = middle
  }
  return high - (high % MINUTE_MS)
}

/** Returns the last instant at or before `now` whose local time matches the calendar. */
function findLastMatch(calendar: Calendar, timezone: string, now: number): number | undefined {
  const offsetAt = createOffsetReader(timezone)
  let at = now - (now % MINUTE_MS)
  while (at > now - MAX_SEARCH_MS) {
    const local = new Date(at + offsetAt(at) * MINUTE_MS)
    const minute = local.getUTCMinutes()
    const isDay = matchesDay(calendar, local)
    const isHour = isDay && matchesField(calendar.hour, local.getUTCHours())
    const dueMinute = isHour ? expandField(calendar.minute).findLast((due) => due <= minute) : undefined
    if (dueMinute !== undefined) return at - (minute - dueMinute) * MINUTE_MS
    // Go to the last minute of the previous local hour. Some zones are offset from UTC by half an hour.
    // On other days, skip to 02:59 at once. A jump over midnight could pass a run if the clocks have changed.
    const skippedHours = isDay ? 0 : Math.max(0, local.getUTCHours() - 3)
    at -= (skippedHours * 60 + minute + 1) * MINUTE_MS
  }
  return undefined
}
