/** The list of failover groups, and the page of a group: its readiness, and the forms for failover and failback. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { getConfigEntry } from '../../config/lookup.ts'
import { formatLocalTime } from '../../core/format.ts'
import {
  describeObservedSites,
  type GroupOverview,
  hasObservedProblem,
  isGroupReady,
  getCurrentSites,
} from '../../monitoring/status/failover-groups.ts'
import type { Overview } from '../../monitoring/status/health.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../../contract/urls.ts'
import { type FormContext, radioGroup, inputField, startForm, checkbox } from './forms.ts'
import { badge, card, emptyState, figureList, getHealthTone, notice, pageHeading, panel } from './components.ts'
import { renderPage, sendHtml } from './layout.ts'
import { latestRunsPanel } from './runs.ts'
import type { Health } from '../../monitoring/status/reason-codes.ts'
import { runName } from '../../results/run-name.ts'
import { READS } from '../effects.ts'

const MODES = [
  ['planned', 'Planned: both sites are up, and nothing is lost'],
  ['unplanned', 'Unplanned: the primary has failed. The run first shows the expected data loss'],
] as const

/** Registers the routes of the list of failover groups, and of a group's page. */
export function addGroupPages(server: FastifyInstance, { state }: WebContext): void {
  server.get('/groups', READS, async ({ person }, reply) => {
    const overview = await state.read()
    const { groups, at } = overview
    const description =
      'A failover group is a PostgreSQL primary and its standby at another site. Holdfast checks regularly that a failover would work.'
    const none = emptyState(
      'No failover groups',
      html`Add <code>failoverGroups</code> to holdfast.yaml, as docs/failover.md describes.`,
    )
    const main = html`!${pageHeading('Failover groups', { description })}!${groups.length === 0 ? panel(undefined, none) : groups.map(groupCard)}`
    return sendHtml(
      reply,
      renderPage({ section: 'groups', title: 'Failover groups', at, person, events: getEventsUrl(overview) }, main),
    )
  })

  server.get<{ Params: { name: string } }>('/groups/:name', READS, async ({ params, person }, reply) => {
    const overview = await state.read()
    const group = getConfigEntry(
      'failover group',
      Object.fromEntries(overview.groups.map((group) => [group.group, group])),
      params.name,
    )
    return sendHtml(reply, groupPage(overview, group, { person, once: overview.at }))
  })
}

/** Renders the summary of a failover group, with a link to its page. */
export function groupCard(group: GroupOverview): string {
  const title = html`<a href="/groups/${encodeURIComponent(group.group)}">${group.group}</a>`
  const tone = getHealthTone(getReadinessLabel(group).health)
  return card(tone, { title, status: groupBadge(group) }, [...failingChecks(group), groupFigures(group)])
}

function groupFigures(group: GroupOverview): string {
  const { checked, lastSwitch } = group
  const { primary = 'unknown', standby = 'unknown', isChecked } = getCurrentSites(group)
  const approvals = lastSwitch?.approvals ? lastSwitch.approvals.join(', ') || 'no approval was required' : 'unknown'
  const switchLink =
    lastSwitch &&
    html`<a href="${runPagePath(lastSwitch.workflowId)}">${runName({ type: lastSwitch.type })}, ${formatLocalTime(lastSwitch.startedAt)}</a>`
  const approvers: [string, string][] = lastSwitch ? [['Approved by', html`${approvals}`]] : []
  return figureList([
    ['Primary', html`${primary}`],
    ['Standby', html`${standby}${isChecked && standby === checked?.standby ? `, ${checked.lag}` : ''}`],
    ['Checked', html`${checked ? formatLocalTime(checked.at) : 'never'}`],
    ['Last switch', switchLink ?? 'none known'],
    ...approvers,
  ])
}

/**
 * Returns the label and health state that show whether a failover group is ready to fail over. A readiness check that
 * ran before the last failover or failback is outdated, and is shown as not checked.
 */
function getReadinessLabel(group: GroupOverview): { health: Health; label: string } {
  const ready = isGroupReady(group)
  if (ready === undefined && group.checked && group.isUnobserved) return { health: 'unknown', label: 'Not probed' }
  if (ready === undefined)
    return { health: 'unknown', label: group.checked ? 'Not checked since the last switch' : 'Not checked' }
  if (ready) return { health: 'recoverable', label: 'Ready' }
  return { health: 'failing', label: group.failedCheck ? 'The check failed' : 'Not ready' }
}

const groupBadge = (group: GroupOverview): string => {
  const { health, label } = getReadinessLabel(group)
  return badge(getHealthTone(health), label)
}

/** Renders the readiness checks that failed, or a link to the run if the checks could not run. */
function failingChecks(group: GroupOverview): string[] {
  const { failedCheck, checked, observed } = group
  if (observed && hasObservedProblem(group))
    return [
      html`<p><b>${observed.alarms[0]?.text ?? 'The probes found a problem'}:</b> ${describeObservedSites(group)}</p>`,
    ]
  if (failedCheck)
    return [
      html`<p><b>Failover readiness is unknown.</b> <a href="${runPagePath(failedCheck.workflowId)}">See why the check failed</a></p>`,
    ]
  if (!checked || !getCurrentSites(group).isChecked) return []
  return checked.failing.map(({ name, detail }) => html`<p><b>${name}:</b> ${detail}</p>`)
}

/** Renders the complete page of a failover group. */
export function groupPage(overview: Overview, group: GroupOverview, context: FormContext): string {
  const { group: name } = group
  const reason = inputField('reason', 'Reason', { required: true, hint: 'For the audit log.' })
  const acceptLoss = checkbox('acceptLoss', 'Continue even if the standby is too far behind, or its lag is unknown')
  const fields = radioGroup('mode', 'Kind', MODES) + reason + acceptLoss
  // A form that was opened before another person's failover must not switch back.
  const to = Object.keys(group.observed?.sites ?? {}).find((site) => site === getCurrentSites(group).standby)
  const failover = startForm(context, 'failover', 'Fail over', { group: name, ...(to && { to }) }, fields, 'danger')
  const failback = startForm(context, 'failback', 'Fail back', { group: name }, reason, 'second')
  const switchForms = [
    panel('Make the other site the primary', [
      html`<p class="quiet">The run shows its plan first. A second person must approve the plan, if the configuration requires that.</p>`,
      failover,
    ]),
    panel('Fail back to the original site', [
      html`<p class="quiet">After a failover, rebuilds the original site as a standby, and then makes it the primary again.</p>`,
      failback,
    ]),
  ]
  const actions = startForm(context, 'evaluateReadiness', 'Run the checks now', { group: name }, '', 'second')
  const failing = failingChecks(group)
  const main = html`!${pageHeading(name, { parent: ['Failover groups', '/groups'], status: groupBadge(group), actions })}
!${failing.length > 0 ? notice('bad', undefined, failing) : ''}!${panel(undefined, groupFigures(group))}
!${failover && html`<div class="columns">!${switchForms}</div>`}
!${latestRunsPanel(overview, name)}`
  return renderPage(
    { section: 'groups', title: name, at: overview.at, person: context.person, events: getEventsUrl(overview) },
    main,
  )
}
