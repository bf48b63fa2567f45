/** Renders the page of a run: pending decisions, progress, result and operator actions. */
import { html } from 'ghtml'
import type { Update } from '../../access/roles.ts'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import { UPDATES } from '../../contract/messages.ts'
import { shellWord } from '../../core/shell.ts'
import { moment, span } from '../../core/readable.ts'
import type { RestoreReport } from '../../contract/results.ts'
import type { RunDescription } from '../../runs/describe.ts'
import { runName } from '../../runs/name.ts'
import { askedTables, outcomeLines } from '../../runs/outcome.ts'
import { progressText } from '../../runs/progress.ts'
import { runPath } from '../paths.ts'
import { type Act, type Decision, field, secondPerson, startForm, steerForm } from './forms.ts'
import { page } from './frame.ts'
import { command } from './parts.ts'

const STATES: Record<string, string> = {
  RUNNING: 'is running',
  COMPLETED: 'has succeeded',
  FAILED: 'has failed',
  CANCELLED: 'was cancelled',
  TERMINATED: 'was terminated',
  TIMED_OUT: 'took too long and was ended',
}

/** Renders the complete page of a run. `temporalUi` is the URL of the run in the Temporal UI. */
export function runPage(run: RunDescription, act: Act, temporalUi?: string): string {
  const { workflowId, type, startedAt, endedAt, view, viewProblem, progress = [], result } = run
  const at = new Date().toISOString()
  const took = span((Date.parse(endedAt ?? at) - Date.parse(startedAt)) / 1000)
  const said = progress.map(progressText).filter(Boolean)
  const main = html`<h1>${headline(run)}</h1><p class="quiet">${about(type)}. Started ${moment(startedAt)}, ${endedAt === undefined ? `${took} ago` : `took ${took}`}</p>
!${view && endedAt === undefined ? waitingPart(workflowId, view, act) : ''}!${failurePart(run, act)}
!${copyBackPart(result, act)}!${outcomeLines(type, result).map(outcomeLine)}!${discardPart(result, act)}
!${view && view.steps.length > 0 ? stepTable(view.steps) : ''}!${said.map((line) => html`<p>${line}</p>`)}
!${endedAt === undefined && !view ? html`<p class="note">Its steps are unknown, because no worker answers: ${viewProblem ?? ''}</p>` : ''}
!${view && view.log.length > 0 ? logPart(view.log) : ''}
<h2>Elsewhere</h2><p>!${command(`holdfast ${endedAt === undefined ? 'follow' : 'status --run'} ${shellWord(workflowId)}`)}!${temporalUi === undefined ? '' : html` <a href="${temporalUi}">This run in the Temporal UI</a>`}</p>`
  const events = endedAt === undefined ? { events: `${runPath(workflowId)}/events` } : {}
  return page({ title: headline(run), at, person: act.person, ...events }, main)
}

function headline({ type, status, input, result, view, failure }: RunDescription): string {
  const what = input?.['source'] ?? input?.['group'] ?? input?.['set']
  const about = what === undefined ? undefined : String(what)
  const isWaiting = status === 'RUNNING' && (view?.awaiting !== undefined || isAskingForApproval(view))
  const isDegraded = (result as { outcome?: string } | undefined)?.outcome === 'degraded'
  if (failure?.fingerprint !== undefined) return `${runName({ type, about })}: nothing has changed yet`
  const state = isWaiting ? 'waits for a person' : isDegraded ? 'is done, with something missing' : (STATES[status] ?? status)
  return `${runName({ type, about })} ${state}`
}

const about = (type: string): string => (Object.hasOwn(WORKFLOWS, type) ? WORKFLOWS[type as WorkflowType].about : type)

type View = NonNullable<RunDescription['view']>
const isAskingForApproval = (view: View | undefined): boolean =>
  view?.phase === 'approval' && view.plan !== undefined && view.plan.approvals.length < view.plan.needed

const BUTTONS: Partial<Record<Update, string>> = {
  resume: 'Go on',
  abort: 'Abort, and undo what was done',
  retryStep: 'Try the step again',
  skipStep: 'Go on without the step',
  attestFenced: 'Attest that the old side accepts no writes',
}

function waitingPart(run: string, view: View, act: Act): string {
  const { plan, awaiting } = view
  const lines = [...(awaiting ? [`${awaiting.what}: ${awaiting.why}`] : [])]
  const decisions: Decision[] = []
  if (plan && isAskingForApproval(view)) {
    lines.push(...plan.text, `Approved by ${plan.approvals.join(', ') || 'nobody yet'}; ${plan.needed} needed`)
    if (!awaiting)
      decisions.push(
        { update: 'approve', button: 'Approve this plan', said: ['planHash', plan.hash] },
        { update: 'reject', button: 'Reject' },
      )
  }
  if (lines.length === 0) return ''
  const can = (awaiting?.can ?? []).filter((name): name is Update => Object.hasOwn(UPDATES, name))
  for (const update of can)
    decisions.push({
      update,
      button: BUTTONS[update] ?? update,
      ...(/Step$/.test(update) && { said: ['step', awaiting?.what ?? ''] as const }),
    })
  // `attestFenced` gets a separate form, because only that update needs a second person's token.
  const [alone, together] = [
    decisions.filter(({ update }) => update === 'attestFenced'),
    decisions.filter(({ update }) => update !== 'attestFenced'),
  ]
  const forms = [steerForm(act, run, together), steerForm(act, run, alone, secondPerson())]
  return html`<section class="waiting"><h2>Somebody has to decide</h2><ul>!${lines.map((line) => html`<li>${line}</li>`)}</ul>!${forms}</section>`
}

/**
 * Renders a failure. A restore in place or a deletion first fails with a description of its effect, and this section offers the form to
 * confirm it.
 */
function failurePart({ type, input, failure }: RunDescription, act: Act): string {
  if (!failure) return ''
  const { code, message, next, fingerprint: confirm } = failure
  const said = html`<p>Next: !${next.startsWith('holdfast ') ? command(next) : html`${next}`}</p>`
  if (confirm === undefined || !input)
    return html`<section class="waiting"><p class="problem">${message}</p>!${said}<p class="quiet">${code}</p></section>`
  const button = type === 'deleteRecoveryPoint' ? 'Yes, delete it' : 'Yes, replace it'
  const form = startForm(act, type as WorkflowType, button, { ...fieldsOf(input), confirm })
  return html`<section class="waiting confirm"><h2>Confirm it, or leave it</h2>!${message.split('\n').map((line) => html`<p>${line}</p>`)}!${form || said}</section>`
}

/** Converts the input of a run to form fields, without `requestedBy`. */
const fieldsOf = ({ requestedBy: _, ...input }: Record<string, unknown>): Record<string, string> =>
  Object.fromEntries(Object.entries(input).map(([key, value]) => [key, typeof value === 'string' ? value : JSON.stringify(value)]))

/** Renders the copy-back form. It appears above the result, because the run succeeded but the live database does not have the rows yet. */
function copyBackPart(result: unknown, act: Act): string {
  const { source, instance, tables = [] } = (result ?? {}) as Partial<RestoreReport>
  const names = askedTables(tables)
  if (source === undefined || instance === undefined || names.length === 0) return ''
  const lines = tables.flatMap(({ name, changes = [] }) => changes.map((change) => html`<li><b>${name}</b>: ${change}</li>`))
  const into = names.length === 1 ? field('into', 'Or name a new table for all rows', { hint: 'Optional, like orders_before.' }) : ''
  const form = startForm(act, 'copyBack', 'Copy back to the live database', { source, instance, tables: JSON.stringify(names) }, into)
  return html`<section class="waiting confirm"><h2>This run has not changed the live database</h2><ul>!${lines}</ul>!${form}</section>`
}

/** Renders the discard button. A restored instance keeps running until it is discarded. */
function discardPart(result: unknown, act: Act): string {
  const { source, instance, target } = (result ?? {}) as Partial<RestoreReport>
  if (source === undefined || instance === undefined || target === 'live') return ''
  return startForm(act, 'discardInstance', 'Discard the new instance', { source, instance })
}

/** Renders a result line. A command in it, as in `connect: psql …`, can be selected with one click. */
function outcomeLine(line: string): string {
  const [, before, code] = /^([^:"]+: )?((?:psql|pg_dump|redis-cli|nats|holdfast) .+)$/s.exec(line) ?? []
  return code === undefined ? html`<p>${line}</p>` : html`<p>${before ?? ''}!${command(code)}</p>`
}

const stepTable = (steps: View['steps']): string =>
  html`<div class="scroll" tabindex="0" role="region" aria-label="Steps"><table><thead><tr><th>Step</th><th>State</th><th>Took</th><th>Details</th></tr></thead><tbody>!${steps.map(
    ({ name, status, seconds, detail = '' }) =>
      html`<tr><td>${name}</td><td><b class="outcome ${status}">${status}</b></td><td>${seconds === undefined ? '' : span(seconds)}</td><td>${detail}</td></tr>`,
  )}</tbody></table></div>`

const logPart = (log: View['log']): string =>
  html`<h2>Who decided what</h2><ul>!${log.map(
    ({ at, actor, action, reason, refused }) =>
      html`<li>${moment(at)}: ${actor}, ${action}: ${reason}${refused === undefined ? '' : ` (refused: ${refused})`}</li>`,
  )}</ul>`
