/** What a change of the clocks does to a calendar: local times that never come, and those that come twice. Pure. */
import { type Calendar, DAYS, type StepRange } from './calendar.ts'

const MINUTE_MS = 60_000
const DAY_MS = 24 * 60 * MINUTE_MS
/** Interval at which the UTC offset is sampled. Clock changes are at least several weeks apart. */
const OFFSET_SAMPLE_MS = 5 * DAY_MS

/** A change of a time zone's UTC offset. Times are in epoch milliseconds. */
export interface ClockChange {
  /** The first instant with the new offset. */
  at: number
  /** The first local time that is skipped or repeated, encoded as if it were UTC. `minutes` is the length of that range. */
  from: number
  minutes: number
  repeated: boolean
}

/** Returns the clock changes of a time zone between two times in epoch milliseconds, oldest first. */
export function findClockChanges(timeZone: string, begin: number, end: number): ClockChange[] {
  const offsetAt = createOffsetReader(timeZone)
  const found: ClockChange[] = []
  for (let at = begin - (begin % MINUTE_MS); at < end; at += OFFSET_SAMPLE_MS) {
    const [before, after] = [offsetAt(at), offsetAt(at + OFFSET_SAMPLE_MS)]
    if (before === after) continue
    let [low, high] = [at, at + OFFSET_SAMPLE_MS]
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

/** Returns a function that computes the zone's UTC offset in minutes at a time. */
function createOffsetReader(timeZone: string): (at: number) => number {
  const format = new Intl.DateTimeFormat('en-US', { timeZone, timeZoneName: 'longOffset' })
  return (at) => {
    const [, sign, hours, minutes] = /GMT([+-])(\d\d):(\d\d)/.exec(format.format(at)) ?? []
    return (sign === '-' ? -1 : 1) * (Number(hours ?? 0) * 60 + Number(minutes ?? 0))
  }
}

/** A scheduled run that is moved because a clock change skips or repeats its local time. */
export interface MovedRun {
  change: ClockChange
  /** The scheduled local time. It and the replacement `instead` are encoded as if they were UTC. */
  local: number
  instead: number
  /** The instants at which the run must not start. `at` is the instant at which it starts. */
  skipped: number[]
  at: number
}

/**
 * Returns the runs that clock changes affect, each postponed by the length of the change. A run is not moved if the calendar also matches
 * the later time.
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
        return {
          change,
          local,
          instead: local + length,
          skipped: repeated ? [first - length, first] : [],
          at: repeated ? first + length : first,
        }
      })
  })
}

function matchesCalendar({ minute, hour, dayOfWeek, dayOfMonth }: Calendar, local: number): boolean {
  const date = new Date(local)
  const day = date.getUTCDay()
  return (
    matchesField(minute, date.getUTCMinutes()) &&
    matchesField(hour, date.getUTCHours()) &&
    (dayOfMonth === undefined || dayOfMonth === date.getUTCDate()) &&
    (dayOfWeek === undefined || dayOfWeek.some(({ start, end }) => DAYS.indexOf(start) <= day && day <= DAYS.indexOf(end)))
  )
}

const matchesField = (steps: number | StepRange, value: number): boolean =>
  typeof steps === 'number' ? steps === value : steps.start <= value && value <= steps.end && (value - steps.start) % steps.step === 0
