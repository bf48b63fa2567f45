/** Renders what a run needs from a person: a confirmation, an approval, or a decision about a failed step. */
import { html } from 'ghtml'
import type { PendingDecision } from '../../contract/decisions.ts'
import type { WorkflowType } from '../../contract/inputs.ts'
import { type RunView, UPDATES } from '../../contract/updates-and-signals.ts'
import type { RunDescription } from '../../temporal/runs/describe.ts'
import { listDecisionFacts } from '../../temporal/runs/format-decision.ts'
import { hasRole, roleToStart, type UpdateName } from '../roles.ts'
import { runPagePath } from '../urls.ts'
import { notice, paragraphs } from './components.ts'
import { type FormContext, inputField, type UpdateButton, updateForm } from './forms.ts'

/** Renders the pending decision of a run, or an empty string if there is none. */
export function renderDecision({ workflowId, type, view }: RunDescription, context: FormContext): string {
  if (view?.decision?.kind === 'confirmation')
    return notice('warn', 'Confirmation required', [
      renderRequest(view.decision),
      renderConfirmForm(workflowId, type as WorkflowType, view.decision, context),
    ])
  return view?.decision || view?.awaiting ? renderOperatorDecision(workflowId, view, context) : ''
}

function renderRequest(decision: PendingDecision): string {
  const { action, details = [], notes = [], fingerprint } = decision.preview
  const row = (label: string, value: string) => html`<dt>${label}</dt><dd>!${value}</dd>`
  const rows = [
    ...listDecisionFacts(decision).map(([label, lines]) => row(label, paragraphs(lines))),
    details.length > 0 ? row(decision.kind === 'approval' ? 'Plan' : 'Changes', paragraphs(details)) : '',
    fingerprint ? row('Fingerprint', html`<code>${fingerprint}</code>`) : '',
    notes.length > 0 ? row('Notes', paragraphs(notes)) : '',
  ]
  return html`!${decision.notice && html`<p class="problem">${decision.notice}</p>`}<h3>${action}</h3><dl class="request">!${rows}</dl>`
}

const CONFIRM_BUTTONS: Partial<Record<WorkflowType, string>> = {
  deleteRecoveryPoint: 'Yes, delete it',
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
