/** Parses calendars such as `Mon-Sat 02:00` or `every 30m`, and computes when they are due, including across daylight saving changes. */
import { HoldfastError } from './errors.ts'

/** Day names as Temporal spells them. The index is the day number, with 0 for Sunday. */
export const DAYS = ['SUNDAY', 'MONDAY', 'TUESDAY', 'WEDNESDAY', 'THURSDAY', 'FRIDAY', 'SATURDAY'] as const
export type Day = (typeof DAYS)[number]

/** Returns the number (0 is Sunday) of a full or three-letter day name, or undefined if it is not a day. */
export function findDay(name: string): number | undefined {
  const word = name.toUpperCase()
  const at = DAYS.findIndex((day) => day === word || day.slice(0, 3) === word)
  return at < 0 ? undefined : at
}

/** Returns the day numbers from `first` to `last` inclusive, wrapping around the end of the week. */
export const expandDayRange = (first: number, last: number): number[] =>
  Array.from({ length: ((last - first + 7) % 7) + 1 }, (_, i) => (first + i) % 7)

/** Every `step`-th value from `start` to `end`. */
export interface StepRange {
  start: number
  end: number
  step: number
}

/** A parsed calendar, in the format of a Temporal schedule's calendar spec. */
export interface Calendar {
  minute: number | StepRange
  hour: number | StepRange
  dayOfWeek?: { start: Day; end: Day }[]
  dayOfMonth?: number
  /** The original text. */
  comment: string
}

const EXAMPLES =
  '"Sun 02:00", "Mon-Sat 02:00", "Mon,Thu 22:30", "daily 03:30", "weekly", "monthly 1 04:00", "hourly", "hourly :15" or "every 30m"'
const EVERY_HOUR: StepRange = { start: 0, end: 23, step: 1 }

/**
 * Parses a calendar such as `Mon-Sat 02:00`, `daily 03:30`, `hourly :15`, `monthly 1 04:00` or `every 30m`.
 *
 * @throws CONFIG_INVALID with examples if the text is not a valid calendar.
 */
export function parseCalendar(text: string): Calendar {
  const words = text.trim().toLowerCase().split(/\s+/)
  const [first = '', ...rest] = words
  if (first === 'hourly') return { ...parseHourly(rest, text), comment: text }
  if (first === 'every') return { ...parseEvery(rest, text), comment: text }
  if (first === 'monthly') return { ...parseMonthly(rest, text), comment: text }
  if (first === 'daily') return { ...parseTimeOfDay(atMostOne(rest, text) ?? '03:00', text), comment: text }
  if (first === 'weekly')
    return { ...parseTimeOfDay(atMostOne(rest, text) ?? '04:00', text), dayOfWeek: [{ start: 'SUNDAY', end: 'SUNDAY' }], comment: text }
  const time = atMostOne(rest, text)
  if (time === undefined) throw invalidCalendarError(text, first.includes(':') ? 'it has no day' : 'it has no time')
  return { ...parseTimeOfDay(time, text), dayOfWeek: parseDayRanges(first, text), comment: text }
}

/** The longest time between two runs of a calendar, in seconds. A month counts as 31 days, and clock changes are ignored. */
export function longestInterval({ minute, hour, dayOfWeek, dayOfMonth }: Calendar): number {
  if (typeof minute !== 'number') return minute.step * 60
  if (typeof hour !== 'number') return hour.step * 3600
  if (dayOfMonth !== undefined) return 31 * 86_400
  if (dayOfWeek === undefined) return 86_400
  const days = dayOfWeek.flatMap(({ start, end }) => expandDayRange(DAYS.indexOf(start), DAYS.indexOf(end)))
  const following = [...days.slice(1), Math.min(...days) + 7]
  return Math.max(...following.map((day, index) => day - (days[index] ?? day))) * 86_400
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
  return whole === 60 ? { minute: { start: 0, end: 59, step }, hour: EVERY_HOUR } : { minute: 0, hour: { start: 0, end: 23, step } }
}

function parseMonthly(rest: string[], text: string): Pick<Calendar, 'minute' | 'hour' | 'dayOfMonth'> {
  const [day = '1', time = '05:00', ...more] = rest
  if (more.length > 0) throw invalidCalendarError(text, `"${more.join(' ')}" is too much`)
  if (!/^\d+$/.test(day) || Number(day) < 1 || Number(day) > 28) throw invalidCalendarError(text, `"${day}" is not a day from 1 to 28`)
  return { ...parseTimeOfDay(time, text), dayOfMonth: Number(day) }
}

function parseTimeOfDay(word: string, text: string): { hour: number; minute: number } {
  const found = /^(\d?\d):(\d\d)$/.exec(word)
  const [hour, minute] = [Number(found?.[1]), Number(found?.[2])]
  if (!found || hour > 23 || minute > 59) throw invalidCalendarError(text, `"${word}" is not a time from 00:00 to 23:59`)
  return { hour, minute }
}

/** Parses a list of days into ranges that do not wrap, as Temporal requires: `fri-mon` becomes Sunday to Monday and Friday to Saturday. */
function parseDayRanges(words: string, text: string): { start: Day; end: Day }[] {
  const chosen = new Set<number>()
  for (const word of words.split(',')) {
    const [from, to, ...more] = word.split('-').map((name) => parseDay(name, text))
    if (from === undefined || more.length > 0) throw invalidCalendarError(text, `"${word}" is not a day or a range of days`)
    for (const day of expandDayRange(from, to ?? from)) chosen.add(day)
  }
  const ranges: { start: Day; end: Day }[] = []
  for (const [index, day] of DAYS.entries()) {
    if (!chosen.has(index)) continue
    const last = ranges.at(-1)
    if (last && chosen.has(index - 1)) last.end = day
    else ranges.push({ start: day, end: day })
  }
  return ranges
}

function parseDay(name: string, text: string): number {
  const index = findDay(name)
  if (index === undefined) throw invalidCalendarError(text, `"${name}" is not a day: Mon, Tue, Wed, Thu, Fri, Sat, Sun`)
  return index
}

function atMostOne(words: string[], text: string): string | undefined {
  if (words.length > 1) throw invalidCalendarError(text, `"${words.slice(1).join(' ')}" is too much`)
  return words[0]
}

function invalidCalendarError(text: string, why: string): HoldfastError {
  return new HoldfastError('CONFIG_INVALID', `"${text}" is not a calendar: ${why}; write for example ${EXAMPLES}`, { object: text })
}
