import { describe, expect, it } from 'vitest'
import {
  findNextDueTime,
  listRunDays,
  listRunTimes,
  longestInterval,
  parseCalendar,
  shortestInterval,
} from '../../../../src/core/time/schedule-calendar.ts'

const hours = { start: 0, end: 23, step: 1 }

describe('parseCalendar', () => {
  it.each([
    ['Sun 02:00', { hour: 2, minute: 0, dayOfWeek: [{ start: 'SUNDAY', end: 'SUNDAY' }] }],
    ['Mon-Sat 02:05', { hour: 2, minute: 5, dayOfWeek: [{ start: 'MONDAY', end: 'SATURDAY' }] }],
    [
      'mon,thu 22:30',
      {
        hour: 22,
        minute: 30,
        dayOfWeek: [
          { start: 'MONDAY', end: 'MONDAY' },
          { start: 'THURSDAY', end: 'THURSDAY' },
        ],
      },
    ],
    [
      'Mon,Tue-Wednesday,Sat 1:00',
      {
        hour: 1,
        minute: 0,
        dayOfWeek: [
          { start: 'MONDAY', end: 'WEDNESDAY' },
          { start: 'SATURDAY', end: 'SATURDAY' },
        ],
      },
    ],
    [
      'Fri-Mon 23:59',
      {
        hour: 23,
        minute: 59,
        dayOfWeek: [
          { start: 'SUNDAY', end: 'MONDAY' },
          { start: 'FRIDAY', end: 'SATURDAY' },
        ],
      },
    ],
    ['daily 03:30', { hour: 3, minute: 30 }],
    ['daily', { hour: 3, minute: 0 }],
    ['weekly', { hour: 4, minute: 0, dayOfWeek: [{ start: 'SUNDAY', end: 'SUNDAY' }] }],
    ['monthly', { hour: 5, minute: 0, dayOfMonth: 1 }],
    ['monthly 15 04:00', { hour: 4, minute: 0, dayOfMonth: 15 }],
    ['quarterly', { hour: 5, minute: 0, dayOfMonth: 1, month: ['JANUARY', 'APRIL', 'JULY', 'OCTOBER'] }],
    ['Sep,March 15 10:00', { hour: 10, minute: 0, dayOfMonth: 15, month: ['MARCH', 'SEPTEMBER'] }],
    ['hourly', { hour: hours, minute: 0 }],
    ['hourly :15', { hour: hours, minute: 15 }],
    ['every 15m', { hour: hours, minute: { start: 0, end: 59, step: 15 } }],
    ['every 6h', { hour: { start: 0, end: 23, step: 6 }, minute: 0 }],
  ])('parses %s', (text, wanted) => {
    expect(parseCalendar(text)).toEqual({ ...wanted, comment: text })
  })

  it.each([
    ['', 'has no time'],
    ['Sun', 'has no time'],
    ['02:00', 'has no day'],
    ['Sun 24:00', '"24:00" is not a time'],
    ['Sun 2', '"2" is not a time'],
    ['Sonntag 02:00', '"sonntag" is not a day'],
    ['Mo 02:00', '"mo" is not a day'],
    ['Mon-Tue-Wed 02:00', 'a range of days'],
    ['Mon, Tue 02:00', 'is unexpected'],
    ['hourly 15', 'not a minute'],
    ['hourly :60', 'not a minute'],
    ['monthly 31 04:00', 'not a day from 1 to 28'],
    ['monthly 1 04:00 UTC', 'is unexpected'],
    ['every 7m', 'must divide the hour'],
    ['every 60m', 'must divide the hour'],
    ['every 0m', 'must divide the hour'],
    ['every day', 'must divide the hour'],
    ['0 0 2 * * 0', 'is unexpected'],
  ])('refuses [%s] with a reason and a valid example', (text, why) => {
    expect(() => parseCalendar(text)).toThrow(
      expect.objectContaining({
        code: 'CONFIG_INVALID',
        message: expect.stringMatching(new RegExp(`${why}.*write for example "Sun 02:00"`)),
      }),
    )
  })
})

it.each([
  ['every 15m', 0.25],
  ['hourly', 1],
  ['every 6h', 6],
  ['daily', 24],
  ['Mon-Sat 02:00', 48],
  ['Fri-Mon 02:00', 96],
  ['weekly', 168],
  ['monthly', 744],
  ['half-yearly', 184 * 24],
  ['yearly', 365 * 24],
])('the longest interval of %s is %d hours', (calendar, hours) => {
  expect(longestInterval(parseCalendar(calendar))).toBe(hours * 3600)
})

describe('a cron line', () => {
  const listRuns = (text: string) => {
    const calendar = parseCalendar(text)
    return listRunDays(calendar)
      .flatMap((day) => listRunTimes(calendar, day * 86_400_000))
      .join()
  }

  it.each([
    ['0 2 * * 0', 'Sun 02:00', 168],
    ['0 2 * * 7', 'Sun 02:00', 168],
    ['0 2 * * 1-6', 'Mon-Sat 02:00', 48],
    ['0 2 * * 0-7', 'Sun-Sat 02:00', 24],
    ['30 22 * * MON,4', 'Mon,Thu 22:30', 96],
    ['@daily', 'daily 00:00', 24],
    ['0 2 * * fri-sun', 'Fri-Sun 02:00', 120],
    ['0 2 * * */2', 'Sun,Tue,Thu,Sat 02:00', 48],
    ['0 5 1 */3 *', 'quarterly', 92 * 24],
    ['0 3 * * *', 'daily 03:00', 24],
    ['0 * * * *', 'hourly', 1],
    ['5 * * * *', 'hourly :05', 1],
    ['*/15 * * * *', 'every 15m', 0.25],
    ['0 */6 * * *', 'every 6h', 6],
    ['0 4 1 * *', 'monthly 1 04:00', 31 * 24],
    ['0 10 15 3,sep *', 'Mar,Sep 15 10:00', 184 * 24],
  ])('%s means %s', (line, calendar, longestHours) => {
    expect(listRuns(line)).toBe(listRuns(calendar))
    expect(longestInterval(parseCalendar(line))).toBe(longestHours * 3600)
  })

  it.each([
    ['0 2,14 * * *', 12 * 60, 12 * 60],
    ['30 */6 * * *', 6 * 60, 6 * 60],
    ['*/7 * * * *', 4, 7],
    ['*/15 9-17 * * 1-5', 15, 63 * 60 + 15],
    ['0 2 1,15 * *', 14 * 1440, 17 * 1440],
  ])('%s runs at intervals from %i to %i minutes', (line, shortest, longest) => {
    const calendar = parseCalendar(line)
    expect([shortestInterval(calendar) / 60, longestInterval(calendar) / 60]).toEqual([shortest, longest])
  })

  it('has each of its runs once if a clock change repeats their hour', () => {
    let at = Date.parse('2026-10-24T12:00Z')
    const runs = Array.from({ length: 3 }, () => {
      at = findNextDueTime(parseCalendar('0,30 2 * * *'), 'Europe/Berlin', at)
      return new Date(at).toISOString().slice(8, 16)
    })
    expect(runs).toEqual(['25T02:00', '25T02:30', '26T01:00'])
  })

  it.each([
    ...['60 2 * * *', '0 24 * * *', '0 2 * * 8', '0 2 31 * *', '0 2 1 13 *', '0 2 * *', '0 0 2 * * *'],
    ...['0 2 1 * 1', '0 2 * 3 *', '0 18-8 * * *', '*/0 * * * *', '5/10 * * * *', '0 2, * * *', '0 2 * * mo'],
  ])('%s is refused instead of being approximated', (line) => {
    expect(() => parseCalendar(line)).toThrow(`"${line}" is not a calendar`)
  })
})
