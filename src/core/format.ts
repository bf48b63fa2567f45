/**
 * Parses and formats durations, sizes and times, for the configuration and for display, and formats text for messages.
 */
import { errors } from './errors.ts'

const SECONDS_PER_UNIT: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400 }

/**
 * Converts a duration such as `15m` to seconds. The units are `s`, `m`, `h` and `d`.
 *
 * @throws CONFIG_INVALID if the text is not a duration.
 */
export function parseDurationSeconds(duration: string): number {
  const found = /^(\d+)([smhd])$/.exec(duration)
  if (!found)
    throw errors.configInvalid(`"${duration}" is not a duration: write a number and s, m, h or d, like 15m`, {
      object: duration,
    })
  return Number(found[1]) * (SECONDS_PER_UNIT[found[2] ?? ''] ?? 1)
}

/** Like {@link parseDurationSeconds}, but returns milliseconds. */
export const parseDurationMs = (duration: string): number => parseDurationSeconds(duration) * 1000

// Powers of 1024, as in PostgreSQL, so that `16MB` is the size of a WAL segment.
const BYTES_PER_UNIT: Record<string, number> = { B: 1, kB: 1024, MB: 1024 ** 2, GB: 1024 ** 3, TB: 1024 ** 4 }

/**
 * Converts a size such as `16MB` to bytes, in powers of 1024.
 *
 * @throws CONFIG_INVALID if the text is not a size.
 */
export function parseSizeBytes(size: string): number {
  const found = /^(\d+)(B|kB|MB|GB|TB)$/.exec(size)
  if (!found)
    throw errors.configInvalid(`"${size}" is not a size: write a number and B, kB, MB, GB or TB, like 16MB`, {
      object: size,
    })
  return Number(found[1]) * (BYTES_PER_UNIT[found[2] ?? ''] ?? 1)
}

/**
 * Formats bytes in the units of the configuration (powers of 1024) with at most one decimal: 16,777,216 becomes `16MB`.
 * A whole number of megabytes is never rounded, so that a configured `1500GB` stays `1500GB`.
 */
export function formatConfigSize(bytes: number): string {
  const isWhole = bytes % 1024 ** 2 === 0
  const [unit, size] = Object.entries(BYTES_PER_UNIT).findLast(
    ([, size]) => bytes >= size && (!isWhole || (bytes * 10) % size === 0),
  ) ?? ['B', 1]
  return `${Number((bytes / size).toFixed(1))}${unit}`
}

const DURATION_UNITS = [
  ['day', 86_400],
  ['h', 3600],
  ['min', 60],
  ['s', 1],
] as const

/**
 * Formats seconds like `14 min` or `1 day 4 h`. Omits the second unit if the first number is 3 or more: 76 hours become
 * `3 days`.
 */
export function formatDuration(seconds: number): string {
  const whole = Math.max(0, Math.round(seconds))
  const at = DURATION_UNITS.findIndex(([, size]) => whole >= size)
  const [name, size] = DURATION_UNITS[at] ?? ['s', 1]
  const count = Math.floor(whole / size)
  const smaller = DURATION_UNITS[at + 1]
  const rest = smaller && count < 3 ? Math.floor((whole % size) / smaller[1]) : 0
  const text = name === 'day' ? plural(count, name) : `${count} ${name}`
  return smaller && rest > 0 ? `${text} ${rest} ${smaller[0]}` : text
}

/** Formats the time between two moments like {@link formatDuration}. Each is an ISO 8601 time or epoch milliseconds. */
export const formatTimeSpan = (from: string | number, to: string | number = Date.now()): string =>
  formatDuration((new Date(to).getTime() - new Date(from).getTime()) / 1000)

/** Converts the first letter to upper case. */
export const capitalize = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1)

/** Joins items like `a, b and c`. */
export const formatList = (items: readonly string[]): string => new Intl.ListFormat('en-GB').format(items)

/** Joins at most three items, like `a, b, c and 4 more`. */
export const formatShortList = (items: readonly string[]): string =>
  formatList(items.length > 3 ? [...items.slice(0, 3), `${items.length - 3} more`] : items)

/** Returns the count and the noun, with an `s` appended unless the count is 1. */
export const plural = (count: number, noun: string): string => `${count} ${noun}${count === 1 ? '' : 's'}`

/** Formats a number of rows with thousands separators. */
export const formatRowCount = (rows: number): string => `${rows.toLocaleString('en')} ${rows === 1 ? 'row' : 'rows'}`

/** Formats bytes for display like `48.0 GB`, in powers of 1000 as disk vendors and cloud bills do. */
export const formatBytes = (count: number): string => {
  const units = ['B', 'kB', 'MB', 'GB', 'TB']
  const power = count < 1 ? 0 : Math.min(units.length - 1, Math.floor(Math.log10(count) / 3))
  return `${(count / 1000 ** power).toFixed(power === 0 ? 0 : 1)} ${units[power]}`
}

/** A time that is further from now needs its year, for the reader and for `parseTime`. */
const DAYS_WITHOUT_YEAR = { past: 183, future: 59 }

/**
 * Formats an ISO 8601 time or epoch milliseconds like `22 Dec, 23:41 CET`, in the time zone of this process. A distant
 * time also gets its year.
 *
 * @param precision - Use `seconds` for the time of data. Users paste it as the target of a restore, where a whole minute
 *   would select the previous backup.
 */
export function formatLocalTime(at: string | number, precision: 'minutes' | 'seconds' = 'minutes'): string {
  const daysAhead = (new Date(at).getTime() - Date.now()) / 86_400_000
  const isDistant = daysAhead < -DAYS_WITHOUT_YEAR.past || daysAhead > DAYS_WITHOUT_YEAR.future
  const options = {
    day: 'numeric',
    month: 'short',
    year: isDistant ? 'numeric' : undefined,
    hour: '2-digit',
    minute: '2-digit',
    hourCycle: 'h23',
    timeZoneName: 'short',
  } as const
  return new Intl.DateTimeFormat('en-GB', {
    ...options,
    second: precision === 'seconds' ? '2-digit' : undefined,
  }).format(new Date(at))
}

/** Returns the IANA name of this process's time zone. */
export const getLocalTimeZone = (): string => Intl.DateTimeFormat().resolvedOptions().timeZone

/** Returns the seconds since a `performance.now()` value, with millisecond precision. */
export const secondsSince = (startedAt: number): number => Math.round(performance.now() - startedAt) / 1000

/** Compiles a name pattern of the configuration, in which `*` matches any text. */
export const globToRegExp = (pattern: string): RegExp =>
  new RegExp(`^${pattern.replace(/[.+?^${}()|[\]\\]/g, '\\$&').replaceAll('*', '.*')}$`, 's')

/**
 * Abbreviates a long age recipient (public key) for use in messages. A post-quantum recipient has about 2,000
 * characters.
 */
export const abbreviateRecipient = (recipient: string): string =>
  recipient.length > 100 ? `${recipient.slice(0, 16)}…${recipient.slice(-8)}` : recipient

const MAX_TEXT_LENGTH = 300

/**
 * Escapes control characters and shortens long text. Text from a source or a user must not forge an output line or
 * control a terminal.
 */
export function printable(text: string): string {
  const escaped = text.replace(/\p{Cc}/gu, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, '0')}`)
  if (escaped.length <= MAX_TEXT_LENGTH) return escaped
  // Keep the end too, because it contains the file name of a path or the cause of an error.
  return `${escaped.slice(0, MAX_TEXT_LENGTH / 2)}…${escaped.slice(-MAX_TEXT_LENGTH / 2)}`.toWellFormed()
}

/**
 * Formats the position at which a point-in-time recovery stopped, such as `2026-01-15T12:00:00Z 0/16B3748` or
 * `event 42`.
 */
export const formatStopPosition = ({
  time = '',
  lsn = '',
  sequence,
}: {
  time?: string
  lsn?: string
  sequence?: string
}): string => (sequence === undefined ? `${time} ${lsn}`.trim() : `event ${sequence}`)

/** Joins the first `limit` names with commas and counts the others, like `a, b and 4 more`. */
export const formatFirstNames = (names: readonly string[], limit: number): string =>
  names.slice(0, limit).join(', ') + (names.length > limit ? ` and ${names.length - limit} more` : '')

/** Joins the first `limit` items and the number of the others with `separator`, like `a; b; and 4 more`. */
export const formatTruncatedList = (items: readonly string[], separator: string, limit = 3): string =>
  items.slice(0, limit).join(separator) + (items.length > limit ? `${separator}and ${items.length - limit} more` : '')

/** Formats rows as left-aligned columns. The first row determines the number of columns. */
export function formatColumns(rows: readonly (readonly string[])[]): string[] {
  const widths = (rows[0] ?? []).map((_, column) => Math.max(...rows.map((row) => row[column]?.length ?? 0)))
  return rows.map((row) =>
    row
      .map((cell, column) => cell.padEnd(widths[column] ?? 0))
      .join('  ')
      .trimEnd(),
  )
}
