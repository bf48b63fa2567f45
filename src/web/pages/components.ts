/** Renders the HTML components that all views share. The `html` tag escapes `${…}` and inserts `!${…}` as raw HTML. */
import { isHoldfastCommand } from '../../core/shell.ts'
import { html } from 'ghtml'
import { formatLocalTime } from '../../core/format.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import type { Health } from '../../monitoring/status/reason-codes.ts'
import type { SourceOverview } from '../../monitoring/status/health.ts'
import type { DRIVERS } from '../../drivers/registry.ts'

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

const HEALTH_TONES: Partial<Record<Health, Tone>> = {
  failing: 'bad',
  never: 'bad',
  unknown: 'neutral',
  recoverable: 'good',
}
export const getHealthTone = (health: Health): Tone => HEALTH_TONES[health] ?? 'warn'
export const healthBadge = (health: Health): string => badge(getHealthTone(health), HEALTH_LABELS[health])

/** A database whose drop was accepted gets no more backups, so it is not shown as healthy. */
export const sourceBadge = ({ health, dropped }: SourceOverview): string =>
  dropped?.isAccepted && health === 'recoverable' ? badge('neutral', 'Dropped') : healthBadge(health)

const DRIVER_LABELS: Record<string, string> = {
  bucket: 'S3 bucket',
  command: 'Your own commands',
  files: 'Files',
  nats: 'NATS JetStream',
  'postgres-logical': 'PostgreSQL database',
  'postgres-physical': 'PostgreSQL server',
  qdrant: 'Qdrant',
  'raft-cluster': 'Raft cluster',
  redis: 'Redis',
  rocksdb: 'RocksDB',
  sqlite: 'SQLite database',
  temporal: 'Temporal',
  vault: 'Vault',
} satisfies Record<keyof typeof DRIVERS, string>
/** Says what a source of this driver is, in a user's words. */
export const describeDriver = (driver: string): string => DRIVER_LABELS[driver] ?? driver

/** HTML that is already escaped. The items of a list are concatenated. */
type Html = string | readonly string[]

interface HeadingOptions {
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
export const actionBar = (actions: Html = ''): string =>
  html`!${actions}` === '' ? '' : html`<div class="actions">!${actions}</div>`

/** Renders a button that opens further actions. Renders nothing without actions. It needs no JavaScript. */
export const actionMenu = (id: string, actions: Html): string =>
  html`!${actions}` &&
  html`<button class="second" popovertarget="${id}">More</button><div class="menu" id="${id}" popover>!${actions}</div>`

/** Renders a box with an optional title. To place panels side by side, wrap them in `<div class="columns">`. */
export function panel(title: string | undefined, body: Html, actions?: Html): string {
  const header = title && html`<header><h2>${title}</h2>!${actionBar(actions)}</header>`
  return html`<section class="panel">!${header}!${body}</section>`
}

interface CardHeader {
  title: Html
  subtitle?: string
  /** A {@link badge} at the right. */
  status: Html
}

/** Renders the summary of a failover group or repository, with a coloured edge. */
export const card = (tone: Tone, { title, subtitle, status }: CardHeader, body: Html): string =>
  html`<section class="panel card ${tone}"><header><h2>!${title}</h2>!${subtitle && html`<span class="quiet">${subtitle}</span>`}!${status}</header>!${body}</section>`

/** Renders a coloured box for a result, warning or pending decision. `body` consists of block elements. */
export const notice = (tone: Tone, title: string | undefined, body: Html): string =>
  html`<section class="notice ${tone}">!${title && html`<h2>${title}</h2>`}!${body}</section>`

/** Renders block elements that are hidden until the user opens them. Renders nothing if `body` is empty. */
export const foldDetails = (body: Html): string =>
  html`!${body}` && html`<details><summary>Details</summary><div class="folded">!${body}</div></details>`

/** Renders the placeholder for a list without items, for use in a {@link panel}. */
export const emptyState = (title: string, explanation: Html = ''): string =>
  html`<div class="empty"><b>${title}</b>!${explanation && html`<p class="quiet">!${explanation}</p>`}</div>`

/** Renders a progress bar. `fraction` is between 0 and 1, or undefined if the total is unknown. */
export function progressBar(label: string, fraction: number | undefined, detail = ''): string {
  const value = fraction === undefined ? '' : html` value="${fraction.toFixed(3)}"`
  return html`<div class="progress"><span>${label}</span><span class="quiet">${detail}</span><progress aria-label="${label}"!${value}></progress></div>`
}

/** The appearance of a button: filled, outlined, or red for an action that destroys data. */
export type ButtonStyle = 'primary' | 'second' | 'danger'

export const linkButton = (label: string, path: string, style: ButtonStyle = 'second'): string =>
  html`<a class="button ${style}" href="${path}">${label}</a>`

export const sourceLink = (source: string): string => html`<a href="${sourcePagePath(source)}">${source}</a>`

/** Renders lines of plain text as a list. */
export const bulletList = (lines: readonly string[]): string =>
  html`<ul>!${lines.map((line) => html`<li>${line}</li>`)}</ul>`

/** Renders lines of plain text as paragraphs. */
export const paragraphs = (lines: readonly string[]): string => html`!${lines.map((line) => html`<p>${line}</p>`)}`

/** Renders a definition list. The values must already be HTML. */
export const figureList = (figures: readonly (readonly [term: string, value: string])[]): string =>
  html`<dl>!${figures.map(([term, value]) => html`<div><dt>${term}</dt><dd>!${value}</dd></div>`)}</dl>`

export const commandSnippet = (text: string): string => html`<code class="command" tabindex="0">${text}</code>`

/** Renders the hint of an error. A hint that is a command can be selected with one click. */
export const renderNextStep = (next: string): string =>
  html`<p>Next: !${isHoldfastCommand(next) ? commandSnippet(next) : html`${next}`}</p>`

/**
 * Renders a table, for use in a {@link panel}. The cells must already be HTML. On a phone, the first cell is the title
 * of its row. The heading `Actions` is visible only to screen readers.
 */
export function renderTable(label: string, headings: readonly string[], rows: readonly (readonly string[])[]): string {
  const head = headings.map((text) =>
    text === 'Actions' ? html`<th><span class="visually-hidden">${text}</span></th>` : html`<th>${text}</th>`,
  )
  const body = rows.map(
    (cells) => html`<tr>!${cells.map((cell, at) => html`<td data-label="${headings[at]}">!${cell}</td>`)}</tr>`,
  )
  return html`<div class="scroll" tabindex="0" role="group" aria-label="${label}"><table><thead><tr>!${head}</tr></thead><tbody>!${body}</tbody></table></div>`
}

/** Renders a table of plain text, whose first row has the headings. */
export const renderTextTable = (label: string, [headings = [], ...rows]: readonly (readonly string[])[]): string =>
  renderTable(
    label,
    headings,
    rows.map((cells) => cells.map((cell) => html`${cell}`)),
  )

export const OUTCOME_BADGES: Record<RunListing['outcome'], readonly [Tone, label: string]> = {
  running: ['info', 'Running'],
  waiting: ['warn', 'Waiting for an operator'],
  success: ['good', 'Succeeded'],
  degraded: ['warn', 'Incomplete'],
  failed: ['bad', 'Failed'],
  cancelled: ['neutral', 'Cancelled'],
  skipped: ['neutral', 'Skipped'],
}

/** Renders an ISO 8601 time in the server's time zone, with the name of that zone. */
export const renderTime = (time: string, precision?: 'seconds'): string =>
  html`<time datetime="${time}">${formatLocalTime(time, precision)}</time>`
