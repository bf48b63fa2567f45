/** Renders the page of a run: pending decisions, progress, result and operator actions. */
import { html } from 'ghtml'
import type { UpdateName } from '../roles.ts'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import { UPDATES } from '../../contract/updates-and-signals.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatLocalTime, formatDuration } from '../../core/format.ts'
import type { RestoreReport } from '../../contract/results.ts'
import { formatProgress, type RunDescription } from '../../temporal/runs/describe.ts'
import { formatWorkflowResult, listTablesToCopyBack, runName } from '../../temporal/runs/format.ts'
import { runApiPath } from '../urls.ts'
import { type FormContext, type UpdateButton, inputField, startForm, updateForm } from './forms.ts'
import { commandSnippet, renderNextStep, renderTable } from './components.ts'
import { renderPage } from './layout.ts'

const STATUS_PHRASES: Record<string, string> = {
  RUNNING: 'is running',
  COMPLETED: 'has succeeded',
  FAILED: 'has failed',
  CANCELLED: 'was cancelled',
  TERMINATED: 'was terminated',
  TIMED_OUT: 'timed out',
}

/** Renders the complete page of a run. `temporalUi` is the URL of the run in the Temporal UI. */
export function runPage(run: RunDescription, context: FormContext, temporalUi?: string): string {
  const { workflowId, type, startedAt, endedAt, view, viewProblem, progress = [], result } = run
  const at = new Date().toISOString()
  const duration = formatDuration((Date.parse(endedAt ?? at) - Date.parse(startedAt)) / 1000)
  const progressLines = progress.map(formatProgress).filter(Boolean)
  const main = html`<h1>${formatRunHeadline(run)}</h1><p class="quiet">${describeWorkflowType(type)}. Started ${formatLocalTime(startedAt)}, ${endedAt === undefined ? `${duration} ago` : `took ${duration}`}</p>
!${view && endedAt === undefined ? renderPendingDecision(workflowId, view, context) : ''}!${renderFailure(run, context)}
!${renderCopyBackForm(result, context)}!${formatWorkflowResult(type, result).map(renderResultLine)}!${renderDiscardForm(result, context)}
!${view && view.steps.length > 0 ? stepTable(view.steps) : ''}!${progressLines.map((line) => html`<p>${line}</p>`)}
!${endedAt === undefined && !view ? html`<p class="notice neutral">The steps of this run are unknown, because no worker responds: ${viewProblem ?? ''}</p>` : ''}
!${view && view.log.length > 0 ? renderActionLog(view.log) : ''}
<h2>More details</h2><p>!${commandSnippet(`holdfast run ${endedAt === undefined ? 'follow' : 'show'} ${quoteShellArg(workflowId)}`)}!${temporalUi === undefined ? '' : html` <a href="${temporalUi}">This run in the Temporal UI</a>`}</p>`
  const events = endedAt === undefined ? `${runApiPath(workflowId)}/events` : undefined
  return renderPage({ section: 'runs', title: formatRunHeadline(run), at, person: context.person, events }, main)
}

function formatRunHeadline({ type, status, input, result, view, failure }: RunDescription): string {
  const name = runName({ type, subject: (input?.['source'] ?? input?.['group'] ?? input?.['set'])?.toString() })
  if (failure?.fingerprint !== undefined) return `${name}: nothing has changed yet`
  if (status === 'RUNNING' && (view?.awaiting !== undefined || isAskingForApproval(view))) return `${name} is waiting for an operator`
  if ((result as { outcome?: string } | undefined)?.outcome === 'degraded') return `${name} finished, but is incomplete`
  return `${name} ${STATUS_PHRASES[status] ?? status}`
}

const describeWorkflowType = (type: string): string => (Object.hasOwn(WORKFLOWS, type) ? WORKFLOWS[type as WorkflowType].description : type)

type View = NonNullable<RunDescription['view']>
const isAskingForApproval = (view: View | undefined): boolean =>
  view?.phase === 'approval' && view.plan !== undefined && view.plan.approvals.length < view.plan.requiredApprovals

const BUTTONS: Partial<Record<UpdateName, string>> = {
  resume: 'Resume',
  abort: 'Abort and roll back',
  retryStep: 'Retry the step',
  skipStep: 'Skip the step',
  attestFenced: 'Attest that the old primary site accepts no writes',
}

function renderPendingDecision(run: string, view: View, context: FormContext): string {
  const { plan, awaiting } = view
  const lines = awaiting ? [`${awaiting.subject}: ${awaiting.reason}`] : []
  const buttons: UpdateButton[] = []
  if (plan && isAskingForApproval(view)) {
    lines.push(...plan.text, `Approved by ${plan.approvals.join(', ') || 'nobody yet'}; ${plan.requiredApprovals} needed`)
    const approve = { update: 'approve', button: 'Approve this plan', field: ['planHash', plan.hash] } as const
    if (!awaiting) buttons.push(approve, { update: 'reject', button: 'Reject' })
  }
  if (lines.length === 0) return ''
  const stepField: [string, string] = ['step', awaiting?.subject ?? '']
  for (const update of (awaiting?.actions ?? []).filter((name): name is UpdateName => Object.hasOwn(UPDATES, name)))
    buttons.push({ update, button: BUTTONS[update] ?? update, field: update.endsWith('Step') ? stepField : undefined })
  // `attestFenced` gets a separate form, because only that update needs a second person's token.
  const { attest = [], other = [] } = Object.groupBy(buttons, ({ update }) => (update === 'attestFenced' ? 'attest' : 'other'))
  const secondToken = inputField('secondToken', "The second person's token", { type: 'password', required: true })
  const forms = [updateForm(context, run, other), updateForm(context, run, attest, secondToken)]
  return html`<section class="notice warn"><h2>Decision required</h2><ul>!${lines.map((line) => html`<li>${line}</li>`)}</ul>!${forms}</section>`
}

/**
 * Renders the error of a failed workflow run. If the run failed only because overwriting or deleting data needs confirmation, renders the
 * consequences and a form that starts the workflow again with the confirmation.
 */
function renderFailure({ type, input, failure }: RunDescription, context: FormContext): string {
  if (!failure) return ''
  const { code, message, next, fingerprint: confirm } = failure
  const hint = renderNextStep(next)
  if (confirm === undefined || !input)
    return html`<section class="notice warn"><p class="problem">${message}</p>!${hint}<p class="quiet">${code}</p></section>`
  const button = type === 'deleteRecoveryPoint' ? 'Yes, delete it' : 'Yes, replace it'
  const form = startForm(context, type as WorkflowType, button, { ...toFormFields(input), confirm })
  return html`<section class="notice warn"><h2>Confirmation required</h2>!${message.split('\n').map((line) => html`<p>${line}</p>`)}!${form || hint}</section>`
}

/** Converts the input of a run to form fields, without `requestedBy`. */
const toFormFields = ({ requestedBy: _, ...input }: Record<string, unknown>): Record<string, string> =>
  Object.fromEntries(Object.entries(input).map(([key, value]) => [key, typeof value === 'string' ? value : JSON.stringify(value)]))

/**
 * Renders the form that copies restored tables into the live database. The form appears above the result, because the restore has succeeded
 * but the live database does not have the rows yet.
 */
function renderCopyBackForm(result: unknown, context: FormContext): string {
  const { source, instance, tables = [] } = (result ?? {}) as Partial<RestoreReport>
  const names = listTablesToCopyBack(tables)
  if (source === undefined || instance === undefined || names.length === 0) return ''
  const lines = tables.flatMap(({ name, changes = [] }) => changes.map((change) => html`<li><b>${name}</b>: ${change}</li>`))
  const into = names.length === 1 ? inputField('into', 'Or name a new table for all rows', { hint: 'Optional, like orders_before.' }) : ''
  const form = startForm(context, 'copyBack', 'Copy back to the live database', { source, instance, tables: JSON.stringify(names) }, into)
  return html`<section class="notice warn"><h2>This run has not changed the live database</h2><ul>!${lines}</ul>!${form}</section>`
}

/** Renders the button that removes a restored instance, which otherwise keeps running. */
function renderDiscardForm(result: unknown, context: FormContext): string {
  const { source, instance, target } = (result ?? {}) as Partial<RestoreReport>
  if (source === undefined || instance === undefined || target === 'in-place') return ''
  return startForm(context, 'discardInstance', 'Discard the new instance', { source, instance })
}

/** Renders one line of a run's result. A command in the line, as in `connect: psql …`, can be selected with one click. */
function renderResultLine(line: string): string {
  const [, before, code] = /^([^:"]+: )?((?:psql|pg_dump|redis-cli|nats|holdfast) .+)$/s.exec(line) ?? []
  return code === undefined ? html`<p>${line}</p>` : html`<p>${before ?? ''}!${commandSnippet(code)}</p>`
}

function stepTable(steps: View['steps']): string {
  const rows = steps.map(({ name, status, seconds, detail = '' }) => {
    const duration = seconds === undefined ? '' : formatDuration(seconds)
    return [html`${name}`, html`<b class="outcome ${status}">${status}</b>`, duration, html`${detail}`]
  })
  return renderTable('Steps', ['Step', 'State', 'Duration', 'Details'], rows)
}

const renderActionLog = (log: View['log']): string =>
  html`<h2>Operator actions</h2><ul>!${log.map(
    ({ at, actor, action, reason, refused }) =>
      html`<li>${formatLocalTime(at)}: ${actor}, ${action}: ${reason}${refused === undefined ? '' : ` (refused: ${refused})`}</li>`,
  )}</ul>`
