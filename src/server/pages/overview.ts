/** Renders the start page: the health of all sources and failover groups, pending decisions and recent runs. */
import { html } from 'ghtml'
import { runName } from '../../temporal/runs/format.ts'
import type { GroupOverview, WaitingRun } from '../../status/failover-groups.ts'
import { formatHealthHeadline, sortByHealth, type SourceOverview, type Overview } from '../../status/health.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../urls.ts'
import type { FormContext } from './forms.ts'
import { dayStrip, HEALTH_LABELS, healthBadge, runTable } from './components.ts'
import { renderPage } from './layout.ts'
import { failingChecks, groupBadge, groupFigures } from './failover-group.ts'
import { renderReasons, sourceFigures } from './source.ts'

const MAX_RUNS_SHOWN = 20

/** Renders the start page. It must work without JavaScript and stay small with 100 sources. */
export function overviewPage(overview: Overview, context: FormContext): string {
  const { at, sources, groups, waiting, runs, failures, health, reasons, temporal } = overview
  const now = Date.parse(at)
  const unknown = temporal === undefined ? undefined : 'Unknown while Temporal cannot be reached.'
  // Reasons that several sources share are shown once, above the sources.
  const shared = reasons.filter(({ isAboutSource }) => !isAboutSource)
  const main = html`<h1 class="${health === 'recoverable' ? 'well' : health === 'unknown' ? 'unknown' : 'ill'}">${formatHealthHeadline(overview)}</h1>
!${waiting.map(renderWaitingRun)}
!${shared.length === 0 ? '' : html`<section class="panel">!${renderReasons(shared, context)}</section>`}
<ul class="sources">!${sortByHealth(sources).map((source) => renderSourceRow(source, now, context))}</ul>
<p class="legend quiet">The figures count verified recovery points, and the WAL archived since. The bars show the last 90 days: <i class="verified"></i> verified <i class="backup"></i> not verified <i class="failed"></i> failed</p>
!${groups.length === 0 ? '' : html`<h2>Failover groups</h2><ul class="sources">!${groups.map(renderGroupRow)}</ul>`}
<h2>Failed or incomplete in the last 7 days</h2>!${runTable(failures, now, { label: 'Failures', none: unknown ?? 'No failures.' })}
<h2>Latest runs</h2>!${runTable(runs.slice(0, MAX_RUNS_SHOWN), now, { none: unknown })}`
  const title = health === 'recoverable' ? 'All recoverable' : HEALTH_LABELS[health]
  return renderPage({ section: 'sources', title, at, person: context.person, events: getEventsUrl(overview) }, main)
}

function renderWaitingRun({ run: { workflowId, type, subject }, text }: WaitingRun): string {
  return html`<section class="notice warn"><h2>${runName({ type, subject })} is waiting for an operator</h2>
<ul>!${text.map((line) => html`<li>${line}</li>`)}</ul><p><a href="${runPagePath(workflowId)}">Review and decide</a></p></section>`
}

function renderGroupRow(group: GroupOverview): string {
  const { group: name } = group
  return html`<li class="panel"><h2><a href="/groups/${encodeURIComponent(name)}">${name}</a></h2>!${groupBadge(group)}!${failingChecks(group)}!${groupFigures(group)}</li>`
}

function renderSourceRow(source: SourceOverview, now: number, context: FormContext): string {
  const { source: name, health, reasons, days } = source
  const own = reasons.filter(({ isAboutSource }) => isAboutSource)
  return html`<li class="panel"><h2><a href="/sources/${encodeURIComponent(name)}">${name}</a></h2>!${healthBadge(health)}
!${renderReasons(own, context)}!${sourceFigures(source, now)}!${dayStrip(days)}</li>`
}
