/** Renders the page of a source: its health, backup history and available actions. */
import { html } from 'ghtml'
import { isDegrading, omittedNames } from '../../core/omissions.ts'
import type { Omission } from '../../core/records.ts'
import { plural } from '../../core/readable.ts'
import type { Overview, SourceOverview } from '../../state/overview.ts'
import { getEventsUrl } from '../events.ts'
import { type FormContext, startForm } from './forms.ts'
import { renderPage } from './frame.ts'
import { healthBadge, dayCalendar, commandSnippet, DAY_LABELS, runTable, sizeChart } from './parts.ts'
import { renderReasons, sourceFigures } from './source-parts.ts'

const MAX_RUNS_SHOWN = 20

/** Renders the complete page of a source. `omissions` lists the data that the newest backup left out. */
export function sourcePage(overview: Overview, source: SourceOverview, act: FormContext, omissions: readonly Omission[] = []): string {
  const now = Date.parse(overview.at)
  const { source: name, driver, health, reasons, days, points } = source
  const main = html`<h1>${name}</h1><p>!${healthBadge(health)} <span class="quiet">${driver}, ${plural(points, 'recovery point')}</span></p>
!${renderReasons(reasons, act)}!${renderActions(source, act)}
<section class="card">!${sourceFigures(source, now)}!${sizeChart(source)}</section>!${omissionSection(omissions)}
<h2>Last three months</h2>!${dayCalendar(days, now)}
<p class="legend quiet">!${(['verified', 'backup', 'failed', 'none'] as const).map((state) => html`<i class="${state}"></i> ${DAY_LABELS[state]} `)}</p>
<h2>Runs</h2>!${runTable(overview.runs.filter(({ about }) => about === name).slice(0, MAX_RUNS_SHOWN), now)}`
  return renderPage({ title: name, at: overview.at, person: act.person, events: getEventsUrl(overview) }, main)
}

function omissionSection(omissions: readonly Omission[]): string {
  if (omissions.length === 0) return ''
  const items = omissions.map((omission) => {
    const { reason, next } = omission
    const why = isDegrading(omission) ? html`<b class="outcome degraded">${reason}</b>` : html`<span class="quiet">${reason}</span>`
    return html`<p>${omittedNames(omission)}<br>!${why}!${next === undefined ? '' : html`<br><span class="quiet">${next}.</span>`}</p>`
  })
  return html`<h2>Left out of the newest backup</h2><section class="card">!${items}</section>`
}

/** Renders action buttons, or the equivalent commands if the user lacks the role. */
function renderActions({ source, newest, reasons }: SourceOverview, act: FormContext): string {
  const backUp = startForm(act, 'backup', 'Back up now', { source })
  if (backUp === '')
    return html`<p class="actions">!${[`holdfast backup ${source}`, `holdfast restore ${source}`, `holdfast list ${source}`].map(commandSnippet)}</p>`
  const verify = newest === undefined ? '' : startForm(act, 'verifyRestore', 'Verify the newest', { source, recoveryPoint: newest })
  const restore = newest === undefined ? '' : html`<a class="button" href="/sources/${encodeURIComponent(source)}/restore">Restore</a>`
  // Omit the backup button if the first reason already shows it.
  return html`<div class="actions">!${restore}!${reasons[0]?.remedy?.type === 'backup' ? '' : backUp}!${verify}</div>`
}
