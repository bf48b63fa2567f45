/** Times and sizes as a person says them. */
const DURATION_UNITS = [
  ['day', 86_400],
  ['h', 3600],
  ['min', 60],
  ['s', 1],
] as const

/** Formats seconds like `14 min` or `1 day 4 h`. The smaller unit is omitted if the larger one is 3 or more. */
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

/** Returns the count and the noun, with an `s` appended unless the count is 1. */
export const plural = (count: number, what: string): string => `${count} ${what}${count === 1 ? '' : 's'}`

/** Formats bytes for display like `48.0 GB`, in powers of 1000 as disk vendors and cloud bills do. */
export const formatBytes = (count: number): string => {
  const units = ['B', 'kB', 'MB', 'GB', 'TB']
  const power = count < 1 ? 0 : Math.min(units.length - 1, Math.floor(Math.log10(count) / 3))
  return `${(count / 1000 ** power).toFixed(power === 0 ? 0 : 1)} ${units[power]}`
}

/** Formats an ISO 8601 time or epoch milliseconds like `22 Dec, 23:41`, in the time zone of this process. */
export function formatLocalTime(at: string | number, precision: 'minutes' | 'seconds' = 'minutes'): string {
  const options = {
    day: 'numeric',
    month: 'short',
    hour: '2-digit',
    minute: '2-digit',
    hourCycle: 'h23',
    ...(precision === 'seconds' && { second: '2-digit' as const }),
  } as const
  return new Intl.DateTimeFormat('en-GB', options).format(new Date(at))
}

/** Returns the IANA name of this process's time zone. */
export const getLocalTimeZone = (): string => Intl.DateTimeFormat().resolvedOptions().timeZone
