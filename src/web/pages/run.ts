/** The page of a run: who started it, pending decisions, progress, the result or failure, and operator actions. */
import { RETRY_PHASE } from '../../contract/outage-retry.ts'
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import { toRestoreScope } from '../../contract/restore-scope.ts'
import type { RestoreReport } from '../../contract/results.ts'
import { REPORTED_WORKFLOWS } from '../../contract/run-trace.ts'
import type { RunView } from '../../contract/updates-and-signals.ts'
import { formatLocalTime, formatTimeSpan } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { needsAbort } from '../../temporal/runs/control.ts'
import { describeRunNow, type RunDescription } from '../../temporal/runs/describe.ts'
import type { WebContext } from '../api.ts'
import { hasRole } from '../roles.ts'
import { reportPagePath, runApiPath, runPagePath, temporalUiUrl } from '../../contract/urls.ts'
import {
  badge,
  bulletList,
  commandSnippet,
  figureList,
  linkButton,
  notice,
  OUTCOME_BADGES,
  pageHeading,
  panel,
  paragraphs,
  renderNextStep,
  type Tone,
} from './components.ts'
import { credentialsField, type FormContext, startForm, updateForm } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { renderRestoreResult } from './restore-result.ts'
import { renderDecision } from './run-decision.ts'
import { renderResult } from './run-result.ts'
import { renderProgress, renderSteps } from './run-steps.ts'
import { listTablesToCopyBack } from '../../contract/table-preview.ts'
import { showRunTo } from '../run-rows.ts'
import { runName } from '../../results/run-name.ts'
import { addRepairScriptRoute } from '../download-repair-script.ts'
import { READS } from '../effects.ts'

/** Registers the route of a run's page. */
export function addRunPage(server: FastifyInstance, context: WebContext): void {
  const { state, config, client } = context
  addRepairScriptRoute(server, context)
  server.get<{ Params: { run: string } }>('/runs/:run', READS, async ({ params, person }, reply) => {
    const run = await showRunTo(person, await describeRunNow(await client(), params.run))
    // Invalidate the cached overview, so that the next page reflects the result of this run.
    if (run.endedAt !== undefined) state.expire(Date.parse(run.endedAt))
    return sendHtml(reply, runPage(run, { person, once: new Date().toISOString() }, config.temporal))
  })
}

/** Renders the complete page of a run. `temporal.ui` is the address of the Temporal UI, if it has one. */
export function runPage(
  run: RunDescription,
  context: FormContext,
  temporal?: { ui?: string; namespace: string },
): string {
  const { workflowId, type, input, endedAt, view, viewProblem } = run
  const now = Date.now()
  const isRunning = endedAt === undefined
  const { phrase, status } = describeState(run)
  const subject = (
    input?.['source'] ??
    input?.['group'] ??
    input?.['set'] ??
    (type === 'drill' ? input?.['subject'] : undefined)
  )?.toString()
  const restore = input && toRestoreScope(type, input)
  const title = `${runName({ type, subject, workflowId, restore })} ${phrase}`
  // The description of a restore lists all its kinds, and the title names the actual one.
  const description =
    !restore && Object.hasOwn(WORKFLOWS, type) ? html`${WORKFLOWS[type as WorkflowType].description}` : undefined
  const decision = isRunning ? renderDecision(run, context) : ''
  const isWorking = isRunning && decision === ''
  const main = [
    pageHeading(title, {
      parent: ['Runs', '/runs'],
      status: badge(...status),
      description,
      actions: isWorking ? renderCancel(run, context) : renderReportLink(run),
    }),
    decision,
    renderFailure(run, context),
    isRunning &&
      !view &&
      notice(
        'neutral',
        undefined,
        html`<p>The steps of this run are unknown, because the query for them failed: ${viewProblem ?? ''}</p>`,
      ),
    isWorking && view && renderProgress(run),
    renderResult(run, status[0], renderRestoreResult(run, context)),
    !view?.decision && panel(undefined, renderOrigin(run, now)),
    view?.decision?.kind !== 'confirmation' && renderSteps(run, now),
    isWorking && renderAbort(run, context),
    view && view.log.length > 0 && renderActionLog(view.log),
    panel('More details', [
      html`<p>!${commandSnippet(`holdfast run ${isRunning ? 'follow' : 'show'} ${quoteShellArg(workflowId)}`)}</p>`,
      temporal?.ui === undefined ? '' : renderTemporalLinks(temporal.ui, temporal.namespace, workflowId),
    ]),
  ]
  const events = isRunning ? `${runApiPath(workflowId)}/events` : undefined
  return renderPage({ section: 'runs', title, person: context.person, events }, main.filter(Boolean).join(''))
}

/** The codes with which a run ends because of a person's decision, or the lack of one. They are not shown as errors. */
const ENDINGS: Record<string, readonly [phrase: string, label: string]> = {
  CONFIRM_EXPIRED: ['was not confirmed', 'Expired'],
  CANCELLED: ['was cancelled', 'Cancelled'],
  ABORTED: ['was aborted', 'Aborted'],
  REJECTED: ['was rejected', 'Rejected'],
}

function describeState({ type, status, result, view, failure }: RunDescription): {
  phrase: string
  status: readonly [Tone, string]
} {
  if (status === 'RUNNING') {
    if (view?.decision?.kind === 'confirmation')
      return { phrase: 'is waiting for a confirmation', status: ['warn', 'Nothing has changed yet'] }
    if (view?.decision || view?.awaiting)
      return { phrase: 'is waiting for an operator', status: OUTCOME_BADGES.waiting }
    if (view?.phase === RETRY_PHASE)
      return { phrase: 'is waiting for the end of an outage', status: ['warn', 'Will try again'] }
    return { phrase: 'is running', status: OUTCOME_BADGES.running }
  }
  const ending = ENDINGS[failure?.code ?? '']
  if (ending) return { phrase: ending[0], status: ['neutral', ending[1]] }
  if (status !== 'COMPLETED' || (result as { verdict?: string } | undefined)?.verdict === 'failed')
    return { phrase: status === 'TIMED_OUT' ? 'timed out' : 'has failed', status: OUTCOME_BADGES.failed }
  if ((result as { outcome?: string } | undefined)?.outcome === 'degraded')
    return { phrase: 'finished, but is incomplete', status: OUTCOME_BADGES.degraded }
  if ((result as { scriptPath?: string } | undefined)?.scriptPath)
    return { phrase: 'was written as SQL', status: ['warn', 'Live database unchanged'] }
  if (type !== 'copyBack' && listTablesToCopyBack((result as Partial<RestoreReport> | undefined)?.tables).length > 0)
    return { phrase: 'is ready to be copied back', status: ['warn', 'Live database unchanged'] }
  return { phrase: 'has succeeded', status: OUTCOME_BADGES.success }
}

function renderOrigin({ origin = {}, startedAt, endedAt }: RunDescription, now: number): string {
  const { startedBy, schedule, parent, reason } = origin
  const starter = [
    startedBy && html`${startedBy}`,
    schedule && html`the schedule ${schedule}`,
    parent && html`<a href="${runPagePath(parent)}">another run</a>`,
  ]
  return figureList([
    ['Started by', starter.filter(Boolean).join(', through ') || 'unknown'],
    [
      'Reason',
      reason === undefined
        ? html`<span class="quiet">${schedule ? 'it was due' : 'none given'}</span>`
        : html`${reason}`,
    ],
    ['Started', formatLocalTime(startedAt, 'seconds')],
    [endedAt === undefined ? 'Running for' : 'Duration', formatTimeSpan(startedAt, endedAt ?? now)],
  ])
}

/** A run that was terminated or timed out could not write the audit record that a report needs. */
function renderReportLink({ runId, type, status }: RunDescription): string {
  const hasRecord = REPORTED_WORKFLOWS.includes(type) && ['COMPLETED', 'FAILED', 'CANCELLED'].includes(status)
  return hasRecord && runId ? linkButton('Report', reportPagePath(runId)) : ''
}

function renderCancel({ workflowId, type, view }: RunDescription, { person }: FormContext): string {
  if (view?.isIrreversible) return html`<span class="quiet">This run can no longer be cancelled.</span>`
  if (needsAbort(type) || !hasRole(person, 'operator')) return ''
  return html`<form method="post" action="${runPagePath(workflowId)}/cancel"><button class="second">Cancel</button></form>`
}

/** Renders the form that stops a failover or a drill, which needs a reason. A child run accepts no operator actions. */
function renderAbort({ workflowId, type, view, origin }: RunDescription, context: FormContext): string {
  if (!needsAbort(type) || !view || view.isIrreversible || origin?.parent) return ''
  const form = updateForm(context, workflowId, [
    { update: 'abort', button: type === 'drill' ? 'Cancel the drill' : 'Abort and roll back' },
  ])
  return form && panel('Cancel', form)
}

function renderFailure(run: RunDescription, context: FormContext): string {
  const failure = run.failure ?? run.lastAttempt?.failure
  if (!failure) return ''
  const { code, message, next } = failure
  const cause = paragraphs(message.split('\n'))
  if (code in ENDINGS)
    return notice('neutral', undefined, [
      cause,
      code === 'CONFIRM_EXPIRED' ? renderRestartForm(run, context, 'Ask again') : '',
    ])
  return (
    notice('bad', 'Cause', [cause, renderNextStep(next), html`<p class="quiet">${code}</p>`]) +
    renderCredentialsForm(run, context)
  )
}

/** Offers to repeat a failed write to the live system with a privileged login, if the login may have been the cause. */
function renderCredentialsForm(run: RunDescription, context: FormContext): string {
  const { type, input = {}, failure } = run
  if (type !== 'copyBack' && type !== 'dropKeptDatabase' && !input['inPlace']) return ''
  if (input['credentials'] === undefined && !failure?.needsLogin) return ''
  const source = String(input['source'])
  const form = renderRestartForm(
    run,
    context,
    'Try again with this login',
    credentialsField(source, { required: true }),
  )
  const howTo = html`<p>On the worker, write the login to the file <code>credentials/${source}</code> next to <code>holdfast.yaml</code>. For PostgreSQL, that is
<code>user=postgres password=…</code>. No restart is needed. Delete the file afterwards.</p>`
  return form && panel('Use a privileged login for one run', [howTo, form])
}

/** Renders a form that starts a run again with the same input. A destructive request asks for a confirmation again. */
function renderRestartForm(
  { type, input = {}, origin }: RunDescription,
  context: FormContext,
  button: string,
  loginField = '',
): string {
  // A child run must not be repeated without its parent: the failover of a drill would become a real one.
  if (origin?.parent) return ''
  const { requestedBy: _, confirm: __, confirmWithinSeconds: ___, ...kept } = input
  if (loginField) delete kept['credentials']
  const fields = Object.entries(kept).map(([key, value]) => [
    key,
    typeof value === 'string' ? value : JSON.stringify(value),
  ])
  return startForm(context, type as WorkflowType, button, Object.fromEntries(fields), loginField)
}

const renderTemporalLinks = (ui: string, namespace: string, run: string): string =>
  html`<p>In the Temporal UI: <a href="${temporalUiUrl(ui, namespace, run)}">this run</a>, <a href="${temporalUiUrl(ui, namespace)}">all runs</a></p>`

function renderActionLog(log: RunView['log']): string {
  const entries = log.map(
    ({ at, actor, action, reason, refused }) =>
      `${formatLocalTime(at)}: ${actor}, ${action}: ${reason}${refused === undefined ? '' : ` (refused: ${refused})`}`,
  )
  return panel('Operator actions', bulletList(entries))
}
