/** Parses the times that users type, or paste from Holdfast, psql and PostgreSQL's log. */
import { formatList, parseDurationSeconds } from '../format.ts'
import { createOffsetReader } from './schedule-calendar.ts'

/** An ISO 8601 time with its offset, or the reason why the text names no single moment. */
export type ParsedTime = { time: string; problem?: undefined } | { time?: undefined; problem: string }

const EXAMPLES =
  "write a time with its zone, like '2026-01-15 12:00:00 UTC' or 2026-01-15T12:00:00+01:00, or like '20m ago'"
const MINUTE_MS = 60_000
const DAY_MS = 86_400_000
const MONTHS = ['jan', 'feb', 'mar', 'apr', 'may', 'jun', 'jul', 'aug', 'sep', 'oct', 'nov', 'dec']

/** The abbreviations of the IANA time zone database and of `Intl`, by offset. Some of them have several meanings. */
const ABBREVIATIONS: Record<string, string> = {
  '-11:00': 'SST',
  '-10:00': 'HST',
  '-09:00': 'AKST HDT',
  '-08:00': 'PST AKDT',
  '-07:00': 'MST PDT',
  '-06:00': 'CST MDT',
  '-05:00': 'EST CDT CST',
  '-04:00': 'AST EDT CDT',
  '-03:30': 'NST',
  '-03:00': 'ADT',
  '-02:30': 'NDT',
  '+00:00': 'Z UTC GMT WET',
  '+01:00': 'CET WEST BST WAT IST',
  '+02:00': 'EET CEST SAST CAT IST',
  '+03:00': 'MSK EEST EAT IDT',
  '+04:00': 'GST',
  '+05:00': 'PKT',
  '+05:30': 'IST',
  '+07:00': 'WIB',
  '+08:00': 'HKT AWST WITA CST PST',
  '+09:00': 'JST KST WIT',
  '+09:30': 'ACST',
  '+10:00': 'AEST CHST',
  '+10:30': 'ACDT',
  '+11:00': 'AEDT',
  '+12:00': 'NZST',
  '+13:00': 'NZDT',
}

const RELATIVE = /^(?:\d+ ?(?:s|secs?|seconds?|m|mins?|minutes?|h|hours?|d|days?) ?)+ ago$/i
/** `%n` of `log_line_prefix`. */
const EPOCH = /^\d{10}\.\d{3}$/
/** The date, the time of day, a year as in `Sun Jan 03 06:27:53 2027 UTC`, and the zone. */
const PARTS =
  /^(?<date>.+?)(?:T|,? (?:at )?)(?<hour>\d\d?):(?<minute>\d\d)(?::(?<second>\d\d)(?<fraction>\.\d+)?)?(?: (?<half>[AP]M))?(?: (?<year>\d{4}))? ?(?<zone>.*)$/i
const DATES = [
  /^(?<year>\d{4})-(?<month>\d\d)-(?<day>\d\d)$/,
  /^(?<day>\d\d)\.(?<month>\d\d)\.(?<year>\d{4})$/,
  /^(?<day>\d\d)\/(?<month>\d\d)\/(?<year>\d{4})$/,
  /^(?<month>\d\d)\/(?<day>\d\d)\/(?<year>\d{4})$/,
  /^(?:[a-z]{3},? )?(?<day>\d\d?) (?<month>[a-z]{3})[a-z]*(?: (?<year>\d{4}))?$/i,
  /^(?:[a-z]{3} )?(?<month>[a-z]{3})[a-z]* (?<day>\d\d?)$/i,
]

/**
 * Converts a time to ISO 8601, and keeps its microseconds, which can tell two commits apart. Accepts ISO 8601, each
 * `DateStyle` of PostgreSQL, Holdfast's own forms like `22 Dec, 23:41 CET`, and times like `1 hour 30 minutes ago`.
 * Never guesses a zone, or the order of day and month.
 *
 * @param now - Epoch milliseconds. A date without a year is in the past year, or at most 60 days ahead.
 * @see https://www.postgresql.org/docs/current/datatype-datetime.html#DATATYPE-DATETIME-OUTPUT
 */
export function parseTime(input: string, now = Date.now()): ParsedTime {
  const text = input.trim().replace(/\s+/g, ' ')
  const invalid = { problem: `"${text}" is not a time: ${EXAMPLES}` }
  if (RELATIVE.test(text) || EPOCH.test(text)) {
    const time = new Date(EPOCH.test(text) ? Number(text.replace('.', '')) : now - sumMs(text)).toJSON()
    return time ? { time } : invalid
  }

  const { date = '', hour, minute, second = '00', fraction = '', half, year, zone } = PARTS.exec(text)?.groups ?? {}
  const hours = half ? (Number(hour) % 12) + (/p/i.test(half) ? 12 : 0) : Number(hour)
  const clock = `${pad(hours)}:${minute}:${second}${fraction}`
  const days = listDays(date, year, now).filter((day) => exists(`${day}T${clock}`))
  if (days.length === 0) return invalid
  if (days.length > 1) return { problem: `which day is ${date}? Write ${days.join(' or ')}` }

  const local = `${days[0]}T${clock}`
  if (!zone) return { problem: `in which time zone is ${text}? Add it, like '${text} UTC' or '${text} +01:00'` }
  const times = listOffsets(zone, local).map((offset) => `${local}${offset}`)
  if (times.length > 1) return { problem: `which offset does ${zone} mean here? Write one of ${formatList(times)}` }
  return times[0]
    ? { time: times[0] }
    : { problem: `which offset does ${zone} mean here? Write it, like ${local}+01:00` }
}

const pad = (value: number | string): string => String(value).padStart(2, '0')

const sumMs = (durations: string): number =>
  [...durations.toLowerCase().matchAll(/(\d+) ?([smhd])/g)].reduce(
    (sum, [, count, unit]) => sum + 1000 * parseDurationSeconds(`${count}${unit}`),
    0,
  )

/** `Date` would move 30 February to March. */
const exists = (local: string): boolean => new Date(`${local}Z`).toJSON()?.slice(0, 19) === local.slice(0, 19)

/** Returns each day, like `2026-01-15`, that a date can mean. */
function listDays(date: string, laterYear: string | undefined, now: number): string[] {
  const latest = new Date(now + 60 * DAY_MS).toISOString()
  const days = DATES.flatMap((pattern) => {
    const { year = laterYear, month = '', day } = pattern.exec(date)?.groups ?? {}
    if (!day) return []
    const monthAndDay = `${pad(Number(month) || MONTHS.indexOf(month.toLowerCase()) + 1)}-${pad(day)}`
    const recentYear = Number(latest.slice(0, 4)) - (monthAndDay > latest.slice(5, 10) ? 1 : 0)
    return `${year ?? recentYear}-${monthAndDay}`
  })
  return [...new Set(days)]
}

/** Returns each offset that a zone can mean at a local time. A clock change skips some times, and repeats others. */
function listOffsets(zone: string, local: string): string[] {
  if (/^(Z|UTC)$/i.test(zone)) return ['Z']
  const [, sign, hours = '', minutes = '00'] = /^(?:UTC|GMT)?([+-])([01]?\d)(?::?([0-5]\d))?$/i.exec(zone) ?? []
  if (sign) return [`${sign}${pad(hours)}:${minutes}`]
  const [, name] = /^\((.+)\)$/.exec(zone) ?? /^(\w+\/.+)$/.exec(zone) ?? []
  if (!name)
    return Object.keys(ABBREVIATIONS).filter((key) => ABBREVIATIONS[key]?.split(' ').includes(zone.toUpperCase()))

  try {
    const readOffset = createOffsetReader(name)
    const at = Date.parse(`${local}Z`)
    return [...new Set([at - DAY_MS, at + DAY_MS].map(readOffset))]
      .filter((offset) => readOffset(at - offset * MINUTE_MS) === offset)
      .map(
        (offset) => `${offset < 0 ? '-' : '+'}${pad(Math.trunc(Math.abs(offset) / 60))}:${pad(Math.abs(offset) % 60)}`,
      )
  } catch {
    // `Intl` does not know the zone.
    return []
  }
}
