/** Renders the page of a failover group: its readiness, and the forms for failover and failback. */
import { html } from 'ghtml'
import { formatLocalTime } from '../../core/format.ts'
import { runName } from '../../temporal/runs/format.ts'
import { type GroupOverview, isGroupReady, getCurrentSites } from '../../status/failover-groups.ts'
import type { Health, Overview } from '../../status/health.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../urls.ts'
import { type FormContext, radioGroup, inputField, startForm, checkbox } from './forms.ts'
import { badge, figureList, runTable, getHealthTone } from './components.ts'
import { renderPage } from './layout.ts'

const MODES = [
  ['planned', 'Planned: both sites are up, and nothing is lost'],
  ['unplanned', 'Unplanned: the primary has failed. The run first shows the expected data loss'],
] as const

export function groupFigures(group: GroupOverview): string {
  const { checked, lastSwitch } = group
  const { primary = 'unknown', standby = 'unknown', isChecked } = getCurrentSites(group)
  const approvals = lastSwitch?.approvals ? lastSwitch.approvals.join(', ') || 'no approval was required' : 'unknown'
  const switchLink =
    lastSwitch &&
    html`<a href="${runPagePath(lastSwitch.workflowId)}">${runName({ type: lastSwitch.type })}, ${formatLocalTime(lastSwitch.startedAt)}</a>`
  return figureList([
    ['Primary', html`${primary}`],
    ['Standby', html`${standby}${isChecked ? `, ${checked?.lag}` : ''}`],
    ['Checked', html`${checked ? formatLocalTime(checked.at) : 'never'}`],
    ['Last switch', switchLink ?? 'none known'],
    ['Approved by', lastSwitch ? html`${approvals}` : '–'],
  ])
}

/**
 * Returns the label and health state that show whether a failover group is ready to fail over. A readiness check that ran before the last
 * failover or failback is outdated, and is shown as not checked.
 */
export function getReadinessLabel(group: GroupOverview): { health: Health; label: string } {
  const ready = isGroupReady(group)
  if (ready === undefined) return { health: 'unknown', label: group.checked ? 'Not checked since the last switch' : 'Not checked' }
  if (ready) return { health: 'recoverable', label: 'Ready' }
  return { health: 'failing', label: group.failedCheck ? 'The check failed' : 'Not ready' }
}

export const groupBadge = (group: GroupOverview): string => {
  const { health, label } = getReadinessLabel(group)
  return badge(getHealthTone(health), label)
}

/** Renders the readiness checks that failed, or a link to the run if the checks could not run. */
export function failingChecks(group: GroupOverview): string[] {
  const { failedCheck, checked } = group
  if (failedCheck)
    return [
      html`<p class="problem">Failover readiness is unknown: <a href="${runPagePath(failedCheck.workflowId)}">why the check failed</a></p>`,
    ]
  if (!checked || !getCurrentSites(group).isChecked) return []
  return checked.failing.map(({ name, detail }) => html`<p class="problem">${name}: ${detail}</p>`)
}

/** Renders the complete page of a failover group. */
export function groupPage(overview: Overview, group: GroupOverview, context: FormContext): string {
  const { group: name } = group
  const reason = inputField('reason', 'Reason', { required: true, hint: 'For the audit log.' })
  const acceptLoss = checkbox('acceptLoss', 'Continue even if the standby is too far behind, or its lag is unknown')
  const failover = startForm(context, 'failover', 'Fail over', { group: name }, radioGroup('mode', 'Kind', MODES) + reason + acceptLoss)
  const failback = startForm(context, 'failback', 'Fail back', { group: name }, inputField('reason', 'Reason', { required: true }))
  const switchForms = html`<h2>Make the other site the primary</h2><section class="panel"><p>The run shows its plan first. A second person must approve the plan, if the configuration requires that.</p>!${failover}</section>
<h2>Fail back to the original site</h2><section class="panel">!${failback}</section>`
  const runs = overview.runs.filter(({ subject }) => subject === name).slice(0, 20)
  const main = html`<h1>${name}</h1><p>!${groupBadge(group)}</p><section class="panel">!${groupFigures(group)}
!${failingChecks(group)}
!${startForm(context, 'evaluateReadiness', 'Run the checks now', { group: name })}</section>
!${failover && switchForms}
<h2>Runs</h2>!${runTable(runs, Date.parse(overview.at))}`
  return renderPage({ section: 'groups', title: name, at: overview.at, person: context.person, events: getEventsUrl(overview) }, main)
}
