/** Renders the HTML components that all views share. The `html` tag escapes `${…}` and inserts `!${…}` as raw HTML. */
import { html } from 'ghtml'
import { formatBytes, formatDuration, formatLocalTime, plural } from '../../core/format.ts'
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

/** The colour of a badge, notice or progress bar: green, amber, red, the accent colour or grey. */
export type Tone = 'good' | 'warn' | 'bad' | 'info' | 'neutral'

export const badge = (tone: Tone, label: string): string => html`<b class="badge ${tone}">${label}</b>`

const HEALTH_TONES: Partial<Record<Health, Tone>> = { failing: 'bad', never: 'bad', unknown: 'neutral', recoverable: 'good' }
export const getHealthTone = (health: Health): Tone => HEALTH_TONES[health] ?? 'warn'
export const healthBadge = (health: Health): string => badge(getHealthTone(health), HEALTH_LABELS[health])

/** HTML that is already escaped. The items of a list are concatenated. */
type Html = string | readonly string[]

export interface HeadingOptions {
  /** A link to the parent page, shown above the title. */
  parent?: readonly [label: string, path: string]
  /** A {@link badge} next to the title. */
  status?: Html
  /** A line below the title. */
  description?: Html
  /** Buttons, links and forms at the right. */
  actions?: Html
}

/** Renders the title of a page. Every view starts with it. */
export function pageHeading(title: string, { parent, status, description, actions }: HeadingOptions = {}): string {
  const parentLink = parent && html`<p><a href="${parent[1]}">${parent[0]}</a></p>`
  return html`<div class="page-heading"><div>!${parentLink}<h1>${title}</h1>!${status}!${description && html`<p>!${description}</p>`}</div>!${actionBar(actions)}</div>`
}

/** Renders buttons, links and forms in a row. In a table cell, the buttons are small. */
export const actionBar = (actions: Html = ''): string => (html`!${actions}` === '' ? '' : html`<div class="actions">!${actions}</div>`)

/** Renders a box with an optional title. To place panels side by side, wrap them in `<div class="columns">`. */
export function panel(title: string | undefined, body: Html, actions?: Html): string {
  const header = title && html`<header><h2>${title}</h2>!${actionBar(actions)}</header>`
  return html`<section class="panel">!${header}!${body}</section>`
}

/** Renders a coloured box for a result, warning or pending decision. `body` consists of block elements. */
export const notice = (tone: Tone, title: string | undefined, body: Html): string =>
  html`<section class="notice ${tone}">!${title && html`<h2>${title}</h2>`}!${body}</section>`

/** Renders the placeholder for a list without items, for use in a {@link panel}. */
export const emptyState = (title: string, explanation: Html = '', actions?: Html): string =>
  html`<div class="empty"><b>${title}</b>!${explanation && html`<p class="quiet">!${explanation}</p>`}!${actionBar(actions)}</div>`

/** Renders a progress bar. `fraction` is between 0 and 1, or undefined if the total is unknown. */
export function progressBar(label: string, fraction: number | undefined, detail = ''): string {
  const value = fraction === undefined ? '' : html` value="${fraction.toFixed(3)}"`
  return html`<div class="progress"><span>${label}</span><span class="quiet">${detail}</span><progress aria-label="${label}"!${value}></progress></div>`
}

/** The appearance of a button: filled, outlined, or red for an action that destroys data. */
export type ButtonStyle = 'primary' | 'second' | 'danger'

export const linkButton = (label: string, path: string, style: ButtonStyle = 'second'): string =>
  html`<a class="button ${style}" href="${path}">${label}</a>`

/** Renders a definition list. The values must already be HTML. */
export const figureList = (figures: readonly (readonly [term: string, value: string])[]): string =>
  html`<dl>!${figures.map(([term, value]) => html`<div><dt>${term}</dt><dd>!${value}</dd></div>`)}</dl>`

export const commandSnippet = (text: string): string => html`<code class="command" tabindex="0">${text}</code>`

/** Renders the hint of an error. A hint that is a command can be selected with one click. */
export const renderNextStep = (next: string): string =>
  html`<p>Next: !${next.startsWith('holdfast ') ? commandSnippet(next) : html`${next}`}</p>`

/**
 * Renders a table, for use in a {@link panel}. The cells must already be HTML. On a phone, the first cell is the title of its row. The
 * heading `Actions` is visible only to screen readers.
 */
export function renderTable(label: string, headings: readonly string[], rows: readonly (readonly string[])[]): string {
  const head = headings.map((text) =>
    text === 'Actions' ? html`<th><span class="visually-hidden">${text}</span></th>` : html`<th>${text}</th>`,
  )
  const body = rows.map((cells) => html`<tr>!${cells.map((cell, at) => html`<td data-label="${headings[at]}">!${cell}</td>`)}</tr>`)
  return html`<div class="scroll" tabindex="0" role="group" aria-label="${label}"><table><thead><tr>!${head}</tr></thead><tbody>!${body}</tbody></table></div>`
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

export const OUTCOME_BADGES: Record<RunListing['outcome'], readonly [Tone, label: string]> = {
  running: ['info', 'Running'],
  waiting: ['warn', 'Waiting for an operator'],
  success: ['good', 'Succeeded'],
  degraded: ['warn', 'Incomplete'],
  failed: ['bad', 'Failed'],
  cancelled: ['neutral', 'Cancelled'],
  skipped: ['neutral', 'Skipped'],
}

export function runTable(runs: readonly RunListing[], now: number, { label = 'Runs', none = 'No recent runs.' } = {}): string {
  if (runs.length === 0) return html`<p class="quiet">${none}</p>`
  const rows = runs.map(({ workflowId, type, subject, startedAt, endedAt, outcome }) => {
    const duration = formatDuration((Date.parse(endedAt ?? new Date(now).toISOString()) - Date.parse(startedAt)) / 1000)
    const link = html`<a href="${runPagePath(workflowId)}">${runName({ type, subject })}</a>`
    return [link, badge(...OUTCOME_BADGES[outcome]), renderTime(startedAt), duration]
  })
  return renderTable(label, ['Run', 'Outcome', 'Started', 'Duration'], rows)
}

/** Renders an ISO 8601 time in the server's time zone. */
export const renderTime = (time: string): string => html`<time datetime="${time}">${formatLocalTime(time)}</time>`
