/**
 * Renders the daily backup history of a source, as a bar and as a calendar. Days begin at midnight in the server's time
 * zone.
 */
import { html } from 'ghtml'
import { plural } from '../../core/format.ts'
import { type DayState, HISTORY_DAYS } from '../../monitoring/status/overview.ts'

const DAY_LABELS: Record<DayState, string> = {
  verified: 'verified',
  backup: 'not verified',
  failed: 'failed',
  none: 'no recovery point',
}
const WEEKDAYS = ['Mo', 'Tu', 'We', 'Th', 'Fr', 'Sa', 'Su']
const MONTHS_SHOWN = 3

export const dayLegend = (): string[] =>
  Object.entries(DAY_LABELS).map(([state, label]) => html`<span><i class="${state}"></i> ${label}</span>`)

/** Renders one mark per day. Consecutive days with the same state are one dashed line, which keeps the HTML small. */
export function dayStrip(days: readonly DayState[]): string {
  const strokes: Partial<Record<DayState, string>> = {}
  for (let at = 0; at < days.length; ) {
    const state = days[at] as DayState
    let end = at
    while (days[end] === state) end += 1
    strokes[state] = `${strokes[state] ?? ''}M${at} 1H${end}`
    at = end
  }
  const paths = Object.entries(strokes).map(([state, path]) => html`<path class="${state}" d="${path}"/>`)
  return html`<svg class="days" viewBox="0 0 ${HISTORY_DAYS} 2" preserveAspectRatio="none" role="img" aria-label="${describeDays(days)}">!${paths}</svg>`
}

function describeDays(days: readonly DayState[]): string {
  const count = (state: DayState) => days.filter((day) => day === state).length
  return `${plural(count('verified') + count('backup'), 'day')} with a backup, ${count('failed') || 'none'} with a failure`
}

/** Formats the local date of a time as `2026-03-10`. */
export function toLocalDay(time: string | number | Date): string {
  const date = new Date(time)
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 10)
}

/**
 * Renders the last three months.
 *
 * @param days - The state of each day, ending with the day of `now` (epoch milliseconds).
 * @param getLink - Returns the URL for a day such as `2026-03-10`, or undefined if the day has no link.
 */
export function dayCalendar(
  days: readonly DayState[],
  now: number,
  getLink: (day: string, state: DayState) => string | undefined,
): string {
  const today = new Date(now)
  const year = today.getFullYear()
  const thisMonth = today.getMonth()
  const states = new Map(
    days.map((state, at) => [toLocalDay(new Date(year, thisMonth, today.getDate() + at + 1 - days.length)), state]),
  )

  const renderDay = (date: Date) => {
    const state = states.get(toLocalDay(date))
    const link = state && getLink(toLocalDay(date), state)
    if (!link) return html`<span class="${state}">${date.getDate()}</span>`
    const label = `${date.toLocaleDateString('en-GB', { day: 'numeric', month: 'long' })}: ${DAY_LABELS[state]}`
    return html`<a class="${state}" href="${link}" title="${label}" aria-label="${label}">${date.getDate()}</a>`
  }
  const months = Array.from({ length: MONTHS_SHOWN }, (_, at) => {
    const month = thisMonth + at + 1 - MONTHS_SHOWN
    const first = new Date(year, month, 1)
    const dates = Array.from(
      { length: new Date(year, month + 1, 0).getDate() },
      (_, day) => new Date(year, month, day + 1),
    )
    const padding = '<span></span>'.repeat((first.getDay() + 6) % 7)
    return html`<div class="month"><h3>${first.toLocaleDateString('en-GB', { month: 'long', year: 'numeric' })}</h3>
!${WEEKDAYS.map((day) => html`<span>${day}</span>`)}!${padding}!${dates.map(renderDay)}</div>`
  })
  return html`<div class="calendar">!${months}</div><div class="legend quiet">!${dayLegend()}</div>`
}
