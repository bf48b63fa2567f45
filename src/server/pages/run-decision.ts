/** Renders what a run needs from a person: a confirmation, an approval, or a decision about a failed step. */
import { html } from 'ghtml'
import type { PendingDecision } from '../../contract/decisions.ts'
import type { WorkflowType } from '../../contract/inputs.ts'
import { type RunView, UPDATES } from '../../contract/updates-and-signals.ts'
import type { RunDescription } from '../../temporal/runs/describe.ts'
import { listDecisionFacts } from '../../temporal/runs/format-decision.ts'
import { hasRole, roleToStart, type UpdateName } from '../roles.ts'
import { runPagePath } from '../../contract/urls.ts'
import { badge, bulletList, figureList, notice, panel, paragraphs, renderTable } from './components.ts'
import { type FormContext, inputField, type UpdateButton, updateForm } from './forms.ts'

/** Renders the pending decision of a run, or an empty string if there is none. */
export function renderDecision({ workflowId, type, view }: RunDescription, context: FormContext): string {
  if (view?.decision?.kind === 'confirmation')
    return notice('warn', 'Confirmation required', [
      renderConfirmation(view.decision),
      renderConfirmForm(workflowId, type as WorkflowType, view.decision, context),
    ])
  return view?.decision || view?.awaiting ? renderOperatorDecision(workflowId, view, context) : ''
}

function renderRequest(decision: PendingDecision): string {
  const { action, details = [], notes = [], fingerprint } = decision.preview
  const row = (label: string, value: string) => html`<dt>${label}</dt><dd>!${value}</dd>`
  const rows = [
    ...listDecisionFacts(decision).map(([label, lines]) => row(label, paragraphs(lines))),
    details.length > 0 ? row('Plan', paragraphs(details)) : '',
    fingerprint ? row('Fingerprint', html`<code>${fingerprint}</code>`) : '',
    notes.length > 0 ? row('Notes', paragraphs(notes)) : '',
  ]
  return html`!${decision.notice && html`<p class="problem">${decision.notice}</p>`}<h3>${action}</h3><dl class="request">!${rows}</dl>`
}

const CHANGE_BADGES = { removed: badge('bad', 'Removed'), changed: badge('warn', 'Overwritten'), added: badge('good', 'Added') }

/** Renders one sentence, the table of changes, and then the consequences as lists. */
function renderConfirmation(decision: PendingDecision): string {
  const { action, changes, details = [], notes = [], loss, fingerprint } = decision.preview
  const rows = changes?.items.map(({ change, name, reason }) => [html`${name}`, CHANGE_BADGES[change], html`${reason}`]) ?? []
  if (changes?.unlisted) rows.push([html`<span class="quiet">and ${changes.unlisted} more</span>`, '', ''])
  const table = rows.length > 0 ? renderTable('Changes', ['Item', 'Change', 'Details'], rows) : details[0] && bulletList(details)
  const facts = listDecisionFacts(decision)
  const figures = facts.filter(([, lines]) => lines !== loss).map(([label, lines]) => [label, html`${lines}`] as const)
  if (fingerprint) figures.push(['Fingerprint', html`<code>${fingerprint}</code>`])
  const lossSection = html`<div><h3>${facts.find(([, lines]) => lines === loss)?.[0]}</h3>!${bulletList(loss)}</div>`
  const noteSection = notes[0] && html`<div><h3>Before you confirm</h3>!${bulletList(notes)}</div>`
  return html`!${decision.notice && html`<p class="problem">${decision.notice}</p>`}<p class="action"><b>${action}.</b></p>
!${table && panel(undefined, table)}<div class="columns">!${lossSection}!${noteSection}</div>!${figureList(figures)}`
}

const CONFIRM_BUTTONS: Partial<Record<WorkflowType, string>> = {
  deleteRecoveryPoint: 'Yes, delete it',
  dropKeptDatabase: 'Yes, drop it',
  copyBack: 'Yes, copy it back',
  recoverSite: 'Yes, replace them',
}

function renderConfirmForm(run: string, type: WorkflowType, { preview }: PendingDecision, { person }: FormContext): string {
  const role = roleToStart(type)
  if (!hasRole(person, role)) return html`<p class="quiet">A user with the role ${role} can confirm this request.</p>`
  return html`<form method="post" action="${runPagePath(run)}/confirm"><input type="hidden" name="preview" value="${preview.number}">
<div class="actions"><button class="danger">${CONFIRM_BUTTONS[type] ?? 'Yes, replace it'}</button>
<button class="second" formaction="${runPagePath(run)}/cancel">No, cancel the request</button></div></form>`
}

const BUTTONS: Partial<Record<UpdateName, string>> = {
  resume: 'Resume',
  reject: 'Reject',
  abort: 'Abort and roll back',
  retryStep: 'Retry the step',
  skipStep: 'Skip the step',
  completeStep: 'The step is done',
  continueUnplanned: 'Ask to continue as an unplanned failover, which may lose writes',
  attestFenced: 'Attest that the old primary site accepts no writes',
}

function renderOperatorDecision(run: string, { decision, plan, awaiting }: RunView, context: FormContext): string {
  const parts = awaiting ? [html`<p class="problem">${awaiting.subject}: ${awaiting.reason}</p>`] : []
  const buttons: UpdateButton[] = []
  if (decision && plan) {
    parts.push(
      renderRequest(decision),
      html`<p>Approved by ${plan.approvals.join(', ') || 'nobody yet'}; ${plan.requiredApprovals} needed</p>`,
    )
    const approve = { update: 'approve', button: 'Approve this plan', field: ['planHash', plan.hash] } as const
    if (!awaiting) buttons.push(approve, { update: 'reject', button: 'Reject' }, { update: 'abort', button: 'Withdraw the request' })
  }
  const stepField: [string, string] = ['step', awaiting?.subject ?? '']
  for (const update of (awaiting?.actions ?? []).filter((name): name is UpdateName => Object.hasOwn(UPDATES, name)))
    buttons.push({
      update,
      button: BUTTONS[update] ?? update,
      field: update.endsWith('Step') ? stepField : update === 'continueUnplanned' ? ['acceptLoss', 'true'] : undefined,
    })
  // `attestFenced` gets a separate form, because only that update needs a second person's token.
  const { attest = [], other = [] } = Object.groupBy(buttons, ({ update }) => (update === 'attestFenced' ? 'attest' : 'other'))
  const secondToken = inputField('secondToken', "The second person's token", { type: 'password', required: true })
  const forms = [updateForm(context, run, other), updateForm(context, run, attest, secondToken)]
  return notice('warn', decision ? 'Approval required' : 'Decision required', [...parts, ...forms])
}
