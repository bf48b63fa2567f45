import { expect, it } from 'vitest'
import { findClockChanges, findMovedRuns, parseCalendar } from '../../../../src/core/time/schedule-calendar.ts'

const inYear = (calendar: string, timezone: string, year = 2027) =>
  findMovedRuns(parseCalendar(calendar), findClockChanges(timezone, Date.UTC(year, 0), Date.UTC(year + 1, 0))).map(
    ({ local, movedTo, at }) => [local, movedTo, at].map((time) => new Date(time).toISOString().slice(0, 16)).join(' '),
  )

it.each([
  // Scheduled local time, replacement local time, and replacement in UTC. The time is skipped in spring and repeated in
  // autumn.
  [
    'daily 02:30',
    'Europe/Berlin',
    ['2027-03-28T02:30 2027-03-28T03:30 2027-03-28T01:30', '2027-10-31T02:30 2027-10-31T03:30 2027-10-31T02:30'],
  ],
  [
    'Sun 02:00',
    'Europe/Berlin',
    ['2027-03-28T02:00 2027-03-28T03:00 2027-03-28T01:00', '2027-10-31T02:00 2027-10-31T03:00 2027-10-31T02:00'],
  ],
  ['daily 01:30', 'America/New_York', ['2027-11-07T01:30 2027-11-07T02:30 2027-11-07T07:30']],
  ['daily 23:30', 'America/Santiago', ['2027-04-03T23:30 2027-04-04T00:30 2027-04-04T04:30']],
  ['daily 02:10', 'Australia/Lord_Howe', ['2027-10-03T02:10 2027-10-03T02:40 2027-10-02T15:40']],
  ['Mon-Sat 02:00', 'Europe/Berlin', []],
  ['daily 03:00', 'Europe/Berlin', []],
  // Schedules that run at least hourly are not moved.
  ['hourly :15', 'Europe/Berlin', []],
  ['every 30m', 'Europe/Berlin', []],
  ['daily 02:30', 'UTC', []],
])('%s in %s is moved on the days of a clock change only', (calendar, timezone, moved) => {
  expect(inYear(calendar, timezone)).toEqual(moved)
})
