/** Renders the page of a source: its health, backup history and available actions. */
import { html } from 'ghtml'
import { formatBytes, formatDuration, plural } from '../../core/format.ts'
import { isDegrading, omittedNames } from '../../core/omissions.ts'
import type { Omission } from '../../core/records.ts'
import type { HealthReason, SourceOverview, Overview } from '../../status/health.ts'
import { missesRpo, missesRto } from '../../status/recovery-objectives.ts'
import { getEventsUrl } from '../live-updates.ts'
import { type FormContext, startForm } from './forms.ts'
import { commandSnippet, DAY_LABELS, dayCalendar, figureList, healthBadge, renderTime, runTable, sizeChart } from './components.ts'
import { renderPage } from './layout.ts'

const MAX_RUNS_SHOWN = 20

/** Renders the complete page of a source. `omissions` lists the data that the newest backup left out. */
export function sourcePage(overview: Overview, source: SourceOverview, context: FormContext, omissions: readonly Omission[] = []): string {
  const now = Date.parse(overview.at)
  const { source: name, driver, health, reasons, days, points } = source
  const main = html`<h1>${name}</h1><p>!${healthBadge(health)} <span class="quiet">${driver}, ${plural(points, 'recovery point')}</span></p>
!${renderReasons(reasons, context)}!${renderActions(source, context)}
<section class="panel">!${sourceFigures(source, now)}!${sizeChart(source)}</section>!${omissionSection(omissions)}
<h2>Last three months</h2>!${dayCalendar(days, now)}
<p class="legend quiet">!${(['verified', 'backup', 'failed', 'none'] as const).map((state) => html`<i class="${state}"></i> ${DAY_LABELS[state]} `)}</p>
<h2>Runs</h2>!${runTable(overview.runs.filter(({ subject }) => subject === name).slice(0, MAX_RUNS_SHOWN), now)}`
  return renderPage({ section: 'sources', title: name, at: overview.at, person: context.person, events: getEventsUrl(overview) }, main)
}

function omissionSection(omissions: readonly Omission[]): string {
  if (omissions.length === 0) return ''
  const items = omissions.map((omission) => {
    const { reason, next } = omission
    const reasonHtml = isDegrading(omission) ? html`<b class="outcome degraded">${reason}</b>` : html`<span class="quiet">${reason}</span>`
    return html`<p>${omittedNames(omission)}<br>!${reasonHtml}!${next === undefined ? '' : html`<br><span class="quiet">${next}.</span>`}</p>`
  })
  return html`<h2>Left out of the newest backup</h2><section class="panel">!${items}</section>`
}

/** Renders action buttons, or the equivalent commands if the user lacks the role. */
function renderActions({ source, newest, reasons }: SourceOverview, context: FormContext): string {
  const backUp = startForm(context, 'backup', 'Back up now', { source })
  if (backUp === '')
    return html`<p class="actions">!${[`holdfast backup ${source}`, `holdfast restore ${source}`, `holdfast point list ${source}`].map(commandSnippet)}</p>`
  const verify = newest === undefined ? '' : startForm(context, 'verifyRestore', 'Verify the newest', { source, recoveryPoint: newest })
  const restore = newest === undefined ? '' : html`<a class="button" href="/sources/${encodeURIComponent(source)}/restore">Restore</a>`
  // Omit the backup button if the first reason already shows it.
  return html`<div class="actions">!${restore}!${reasons[0]?.remedy?.type === 'backup' ? '' : backUp}!${verify}</div>`
}

/** Renders the key figures of a source, for its own page and for the start page. */
export function sourceFigures(source: SourceOverview, now: number): string {
  if (source.isUnknown) return ''
  const { points, verified, lossSeconds, restoreSeconds, rpoSeconds, rtoSeconds, sizeBytes, next } = source
  const loss = lossSeconds === undefined ? (points === 0 ? 'everything' : 'unknown') : formatDuration(lossSeconds)
  const restore = restoreSeconds === undefined ? 'unknown' : formatDuration(restoreSeconds)
  const unscheduled = source.reasons.some(({ code }) => code === 'temporalUnreachable') ? 'unknown' : 'not scheduled'
  return figureList([
    ['Verified up to', verified ? renderTime(verified.at) : 'nothing verified'],
    ['Would lose at most', renderWithObjective(loss, rpoSeconds, missesRpo(source))],
    ['Restore takes', renderWithObjective(restore, rtoSeconds, missesRto(source))],
    ['Size', sizeBytes === undefined ? '–' : formatBytes(sizeBytes)],
    ['Next backup', next === undefined ? unscheduled : `in ${formatDuration((Date.parse(next) - now) / 1000)}`],
  ])
}

/**
 * Renders a measured data loss or restore time followed by its recovery objective (RPO or RTO), and highlights the value if it misses the
 * objective.
 */
function renderWithObjective(value: string, objective: number | undefined, isMissed: boolean): string {
  if (objective === undefined) return value
  return html`!${isMissed ? html`<b class="over">${value}</b>` : value} <span class="quiet">(objective ${formatDuration(objective)})</span>`
}

/**
 * Renders one line per health problem, with the command that fixes it. The most severe problem has a button instead, if the user may start
 * the fix.
 */
export function renderReasons(reasons: readonly HealthReason[], context: FormContext): string[] {
  return reasons.map(({ text, detail, command: next, remedy }, index) => {
    const label = remedy?.type === 'backup' ? 'Back up now' : 'Verify now'
    const button = remedy && index === 0 ? startForm(context, remedy.type, label, remedy.input) : ''
    const sentence = detail === undefined ? `${text}.` : `${text}: ${detail}`
    return html`<div class="problem"><span>${sentence}</span> !${button === '' ? commandSnippet(next) : button}</div>`
  })
}
