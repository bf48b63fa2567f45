import { expect, it } from 'vitest'
import { shiftCalendar } from '../../../../src/core/time/calendar-shift.ts'
import { findLastDueTime, findNextDueTime, parseCalendar } from '../../../../src/core/time/schedule-calendar.ts'

// A Wednesday.
const NOW = '2026-03-11T10:20:30Z'

it.each([
  ['daily 03:30', 'UTC', NOW, '2026-03-11T03:30:00.000Z'],
  ['daily 10:20', 'UTC', NOW, '2026-03-11T10:20:00.000Z'],
  ['daily 10:21', 'UTC', NOW, '2026-03-10T10:21:00.000Z'],
  ['hourly :15', 'UTC', NOW, '2026-03-11T10:15:00.000Z'],
  ['hourly :45', 'UTC', NOW, '2026-03-11T09:45:00.000Z'],
  ['every 6h', 'UTC', NOW, '2026-03-11T06:00:00.000Z'],
  ['every 15m', 'UTC', NOW, '2026-03-11T10:15:00.000Z'],
  ['Sun 02:00', 'UTC', NOW, '2026-03-08T02:00:00.000Z'],
  ['Fri-Mon 22:00', 'UTC', NOW, '2026-03-09T22:00:00.000Z'],
  ['monthly 12 04:00', 'UTC', NOW, '2026-02-12T04:00:00.000Z'],
  ['quarterly 15 10:00', 'Europe/Berlin', NOW, '2026-01-15T09:00:00.000Z'],
  ['Mar 12 23:30', 'Europe/Berlin', NOW, '2025-03-12T22:30:00.000Z'],
  ['daily 14:00', 'Asia/Kolkata', NOW, '2026-03-11T08:30:00.000Z'],
  ['daily 23:00', 'America/New_York', NOW, '2026-03-11T03:00:00.000Z'],
  // That night the clocks moved from 02:00 to 03:00, so the run is at 03:30.
  ['daily 02:30', 'America/New_York', '2026-03-08T12:00:00Z', '2026-03-08T07:30:00.000Z'],
  ['daily 02:30', 'America/New_York', '2026-03-08T07:29:00Z', '2026-03-07T07:30:00.000Z'],
  // That night 01:30 occurred twice. The run is at 02:30 and is not due earlier.
  ['daily 01:30', 'America/New_York', '2026-11-01T07:00:00Z', '2026-10-31T05:30:00.000Z'],
  ['daily 01:30', 'America/New_York', '2026-11-01T12:00:00Z', '2026-11-01T07:30:00.000Z'],
  ['daily 01:30', 'America/New_York', '2026-11-02T12:00:00Z', '2026-11-02T06:30:00.000Z'],
])('%s in %s, evaluated at %s, was last due at %s', (calendar, timezone, now, due) => {
  expect(new Date(findLastDueTime(parseCalendar(calendar), timezone, Date.parse(now)) ?? 0).toISOString()).toBe(due)
})

it.each([
  ['daily 10:20', 'UTC', '2026-03-12T10:20:00.000Z'],
  ['daily 10:21', 'UTC', '2026-03-11T10:21:00.000Z'],
  ['half-yearly 1 10:00', 'Europe/Berlin', '2026-07-01T08:00:00.000Z'],
  ['Mar 10 10:00', 'UTC', '2027-03-10T10:00:00.000Z'],
])('%s in %s is next due at %s', (calendar, timezone, due) => {
  expect(new Date(findNextDueTime(parseCalendar(calendar), timezone, Date.parse(NOW))).toISOString()).toBe(due)
})

it.each([
  ['monthly 1 04:00', 48, '2026-02-27T04:00:00.000Z'],
  ['yearly 3 10:00', 168, '2025-12-27T10:00:00.000Z'],
  ['Mon 01:00', 3, '2026-03-08T22:00:00.000Z'],
  ['daily 01:00', 2, '2026-03-10T23:00:00.000Z'],
])('%s, moved %d hours earlier, was last due at %s', (calendar, hours, due) => {
  const times = shiftCalendar(parseCalendar(calendar), hours * 3600).map(
    (start) => findLastDueTime(start, 'UTC', Date.parse(NOW)) ?? 0,
  )
  expect(new Date(Math.max(...times)).toISOString()).toBe(due)
})
