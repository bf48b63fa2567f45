/** Moves a calendar to an earlier time, so that a Temporal schedule can start a drill in time for its notice. */
import { type Calendar, DAYS, listRunDays, MONTHS } from './schedule-calendar.ts'

const DAY_MS = 86_400_000

/**
 * Returns calendars that together are due `seconds` (rounded up to minutes) before each run of `calendar`, in local
 * time. If February 29 lies in between, they are due one more day earlier. A calendar without a fixed time of day is
 * returned unchanged.
 */
export function shiftCalendar(calendar: Calendar, seconds: number): Calendar[] {
  const { hour, minute, dayOfWeek, dayOfMonth, comment } = calendar
  if (seconds === 0 || typeof hour !== 'number' || typeof minute !== 'number') return [calendar]
  const shifted = listRunDays(calendar).map((day): Calendar => {
    const at = new Date(day * DAY_MS + (hour * 60 + minute - Math.ceil(seconds / 60)) * 60_000)
    const time = { hour: at.getUTCHours(), minute: at.getUTCMinutes(), comment: `notice of ${comment}` }
    if (dayOfMonth !== undefined)
      return { ...time, dayOfMonth: at.getUTCDate(), month: [MONTHS[at.getUTCMonth()] ?? 'JANUARY'] }
    const weekday = DAYS[at.getUTCDay()] ?? 'SUNDAY'
    return dayOfWeek ? { ...time, dayOfWeek: [{ start: weekday, end: weekday }] } : time
  })
  return [...new Map(shifted.map((entry) => [JSON.stringify(entry), entry])).values()]
}
