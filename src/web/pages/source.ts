/** Renders the page of a source: its health, backup history and available actions. */
import { html } from 'ghtml'
import { isDegrading, omittedNames } from '../../core/omissions.ts'
import type { Omission } from '../../core/records.ts'
import { plural } from '../../core/readable.ts'
import type { Overview, SourceOverview } from '../../state/overview.ts'
import { eventsAfter } from '../events.ts'
import { type Act, startForm } from './forms.ts'
import { page } from './frame.ts'
import { badge, calendar, command, DAY_WORDS, runRows, sizeLine } from './parts.ts'
import { reasonParts, sourceFigures } from './source-parts.ts'

const RUNS = 20

/** Renders the complete page of a source. `omissions` lists the data that the newest backup left out. */
export function sourcePage(overview: Overview, source: SourceOverview, act: Act, omissions: readonly Omission[] = []): string {
  const now = Date.parse(overview.at)
  const { source: name, driver, health, reasons, days, points } = source
  const main = html`<h1>${name}</h1><p>!${badge(health)} <span class="quiet">${driver}, ${plural(points, 'recovery point')}</span></p>
!${reasonParts(reasons, act)}!${toDo(source, act)}
<section class="card">!${sourceFigures(source, now)}!${sizeLine(source)}</section>!${omissionSection(omissions)}
<h2>Last three months</h2>!${calendar(days, now)}
<p class="legend quiet">!${(['verified', 'backup', 'failed', 'none'] as const).map((state) => html`<i class="${state}"></i> ${DAY_WORDS[state]} `)}</p>
<h2>Runs</h2>!${runRows(overview.runs.filter(({ about }) => about === name).slice(0, RUNS), now)}`
  return page({ title: name, at: overview.at, person: act.person, events: eventsAfter(overview) }, main)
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
function toDo({ source, newest, reasons }: SourceOverview, act: Act): string {
  const backUp = startForm(act, 'backup', 'Back up now', { source })
  if (backUp === '')
    return html`<p class="actions">!${[`holdfast backup ${source}`, `holdfast restore ${source}`, `holdfast list ${source}`].map(command)}</p>`
  const verify = newest === undefined ? '' : startForm(act, 'verifyRestore', 'Verify the newest', { source, recoveryPoint: newest })
  const restore = newest === undefined ? '' : html`<a class="button" href="/sources/${encodeURIComponent(source)}/restore">Restore</a>`
  // Omit the backup button if the first reason already shows it.
  return html`<div class="actions">!${restore}!${reasons[0]?.remedy?.type === 'backup' ? '' : backUp}!${verify}</div>`
}
