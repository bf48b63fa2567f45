/** Renders the page layout and shared HTML components. The `html` tag escapes `${…}` and inserts `!${…}` as raw HTML. */
import type { FastifyReply } from 'fastify'
import { html } from 'ghtml'
import type { Principal } from '../token-roles.ts'
import { formatBytes, formatDuration, formatLocalTime, getLocalTimeZone, plural } from '../../core/format.ts'
import { runName } from '../../temporal/runs/format.ts'
import type { Health, SourceOverview } from '../../status/health.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { HISTORY_DAYS, type DayState } from '../../status/overview.ts'
import { runPagePath } from '../urls.ts'

export const HEALTH_LABELS: Record<Health, string> = {
  failing: 'Failing',
  never: 'No backup',
  unverified: 'Unverified',
  stale: 'Stale',
  missed: 'Objective missed',
  unknown: 'Unknown',
  degraded: 'At risk',
  recoverable: 'Recoverable',
}

export const healthBadge = (health: Health): string => html`<b class="badge ${health}">${HEALTH_LABELS[health]}</b>`

/** Renders a definition list. The values must already be HTML. */
export const figureList = (figures: readonly (readonly [term: string, value: string])[]): string =>
  html`<dl>!${figures.map(([term, value]) => html`<div><dt>${term}</dt><dd>!${value}</dd></div>`)}</dl>`

export const commandSnippet = (text: string): string => html`<code class="command" tabindex="0">${text}</code>`

/** Renders the hint of an error. A hint that is a command can be selected with one click. */
export const renderNextStep = (next: string): string =>
  html`<p>Next: !${next.startsWith('holdfast ') ? commandSnippet(next) : html`${next}`}</p>`

/** Renders a scrollable table. The cells must already be HTML. */
export function renderTable(label: string, headings: readonly string[], rows: readonly (readonly string[])[]): string {
  const body = rows.map((cells) => html`<tr>!${cells.map((cell) => html`<td>!${cell}</td>`)}</tr>`)
  return html`<div class="scroll" tabindex="0" role="region" aria-label="${label}"><table><thead><tr>!${headings.map((heading) => html`<th>${heading}</th>`)}</tr></thead><tbody>!${body}</tbody></table></div>`
}

/**
 * Renders the daily backup history as a horizontal SVG bar with one mark per day. Consecutive days with the same state are drawn as one
 * dashed line instead of one element each, to keep the HTML small.
 */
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
  const failed = count('failed')
  return `last ${days.length} days: ${plural(count('verified') + count('backup'), 'day')} with a backup, ${failed === 0 ? 'none' : failed} with a failure`
}

/** Renders the daily backup history as a calendar with one column per week, ending today. */
export function dayCalendar(days: readonly DayState[], now: number): string {
  const date = (index: number) => new Date(now - (days.length - 1 - index) * 86_400_000)
  const first = (date(0).getDay() + 6) % 7
  const cells = days.map((state, index) => {
    const at = index + first
    const title = `${date(index).toLocaleDateString('en-GB', { weekday: 'short', day: 'numeric', month: 'short' })}: ${DAY_LABELS[state]}`
    return html`<rect class="${state}" x="${Math.floor(at / 7) * 12}" y="${(at % 7) * 12}" width="10" height="10" rx="2"><title>${title}</title></rect>`
  })
  const width = Math.ceil((days.length + first) / 7) * 12
  return html`<svg class="calendar" viewBox="0 0 ${width} 84" role="img" aria-label="${describeDays(days)}">!${cells}</svg>`
}

export const DAY_LABELS: Record<DayState, string> = {
  none: 'no backup',
  backup: 'backup, not verified',
  verified: 'backup, verified',
  failed: 'a backup or verification failed',
}

export function sizeChart({ sizes }: Pick<SourceOverview, 'sizes'>): string {
  if (sizes.length < 2) return ''
  const maxBytes = Math.max(...sizes, 1)
  const points = sizes.map((bytes, at) => `${Math.round((at * 100) / (sizes.length - 1))},${Math.round(19 - (bytes * 17) / maxBytes)}`)
  return html`<svg class="sizes" viewBox="0 0 100 20" preserveAspectRatio="none" aria-hidden="true"><polyline points="${points.join(' ')}"/></svg>
<p class="quiet legend">Size of the last ${sizes.length} recovery points, at most ${formatBytes(maxBytes)}</p>`
}

const OUTCOME_LABELS: Record<RunListing['outcome'], string> = {
  running: 'running',
  waiting: 'is waiting for an operator',
  success: 'succeeded',
  degraded: 'finished, incomplete',
  failed: 'failed',
  cancelled: 'cancelled',
  skipped: 'skipped',
}

export function runTable(runs: readonly RunListing[], now: number, { label = 'Runs', none = 'No recent runs.' } = {}): string {
  if (runs.length === 0) return html`<p class="quiet">${none}</p>`
  const rows = runs.map(({ workflowId, type, subject, startedAt, endedAt, outcome }) => {
    const duration = formatDuration((Date.parse(endedAt ?? new Date(now).toISOString()) - Date.parse(startedAt)) / 1000)
    const link = html`<a href="${runPagePath(workflowId)}">${runName({ type, subject })}</a>`
    return [html`<b class="outcome ${outcome}">${OUTCOME_LABELS[outcome]}</b>`, link, renderTime(startedAt), duration]
  })
  return renderTable(label, ['Outcome', 'Run', 'Started', 'Duration'], rows)
}

/** Renders an ISO 8601 time in the server's time zone. */
export const renderTime = (time: string): string => html`<time datetime="${time}">${formatLocalTime(time)}</time>`

export interface PageOptions {
  title: string
  /** The time when the displayed data was read (ISO 8601). Defaults to now. */
  at?: string
  /** The current user. Absent before sign-in. */
  person?: Principal | undefined
  /** The URL of the event stream that tells the page to reload. Without JavaScript, the page reloads every 10 seconds instead. */
  events?: string
}

/** Wraps the HTML in `main` in the shared page layout. */
export function renderPage({ title, at = new Date().toISOString(), person, events }: PageOptions, main: string): string {
  return html`<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1"><title>${title} · Holdfast</title>
<link rel="icon" href="/icon.svg"><link rel="stylesheet" href="/style.css">!${events === undefined ? '' : html`<script src="/live.js" data-events="${events}" defer></script><noscript><meta http-equiv="refresh" content="10"></noscript>`}</head>
<body><header><a href="/">Holdfast</a>!${person ? renderCurrentUser(person) : ''}</header><main id="main">!${main}</main>
<footer>As of !${renderTime(at)}, ${getLocalTimeZone()}</footer></body></html>`
}

const renderCurrentUser = ({ name, role, by }: Principal): string => {
  if (by === 'local') return html`<span class="quiet">Read only</span>`
  const user = html`<span class="quiet">${name}, ${role}</span>`
  return by === 'proxy' ? user : html`<form method="post" action="/sign-out">!${user} <button class="plain">Sign out</button></form>`
}

/** Sends a rendered page. */
export const sendHtml = (reply: FastifyReply, page: string) => reply.type('text/html; charset=utf-8').send(page)
