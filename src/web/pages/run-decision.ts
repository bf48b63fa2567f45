/** Renders what a run needs from a person: a confirmation, an approval, or a decision about a failed step. */
import { html } from 'ghtml'
import type { PendingDecision } from '../../contract/decisions.ts'
import type { WorkflowType } from '../../contract/inputs.ts'
import { type RunView, UPDATES } from '../../contract/updates-and-signals.ts'
import type { RunDescription } from '../../temporal/runs/describe.ts'
import { formatLossHeading, listRequestFacts } from '../../results/format-decision.ts'
import { hasRole, roleToStart, type UpdateName } from '../roles.ts'
import { runPagePath } from '../../contract/urls.ts'
import {
  badge,
  bulletList,
  foldDetails,
  notice,
  panel,
  paragraphs,
  renderTable,
  renderTextTable,
} from './components.ts'
import { type FormContext, inputField, type UpdateButton, updateForm } from './forms.ts'

/** Renders the pending decision of a run, or an empty string if there is none. */
export function renderDecision({ workflowId, type, view }: RunDescription, context: FormContext): string {
  if (view?.decision?.kind === 'confirmation')
    return panel('Confirmation required', [
      renderRequest(view.decision),
      renderConfirmForm(workflowId, type as WorkflowType, view.decision, context),
    ])
  return view?.decision || view?.awaiting ? renderOperatorDecision(workflowId, view, context) : ''
}

const CHANGE_BADGES = {
  removed: badge('bad', 'Removed'),
  changed: badge('warn', 'Overwritten'),
  added: badge('good', 'Added'),
}

/**
 * Renders one sentence, then the warnings, the loss and the changes. The facts that every such request shares are
 * folded.
 */
function renderRequest(decision: PendingDecision): string {
  const { action, changes, table, details = [], notes = [], background = [], loss, fingerprint } = decision.preview
  const section = (title: string, lines: string[]) =>
    lines.length > 0 ? html`<div><h3>${title}</h3>!${bulletList(lines)}</div>` : ''
  const rows =
    changes?.items.map(({ change, name, reason }) => [html`${name}`, CHANGE_BADGES[change], html`${reason}`]) ?? []
  if (changes?.unlisted) rows.push([html`<span class="quiet">and ${changes.unlisted} more</span>`, '', ''])
  const facts = listRequestFacts(decision).map(([label, text]) => `${label}: ${text}`)
  return [
    decision.notice && html`<p class="problem">${decision.notice}</p>`,
    html`<p class="action"><b>${action}.</b></p>`,
    table && panel(undefined, renderTextTable('Rows', table)),
    notes.length > 0 && notice('warn', 'Before you confirm', bulletList(notes)),
    section(formatLossHeading(decision), loss),
    rows.length > 0
      ? panel(undefined, renderTable('Changes', ['Item', 'Change', 'Details'], rows))
      : section(decision.kind === 'approval' ? 'Plan' : 'Changes', details),
    html`<p class="quiet">${facts.join(' · ')}</p>`,
    foldDetails([paragraphs(background), fingerprint ? html`<p>Fingerprint: <code>${fingerprint}</code></p>` : '']),
  ]
    .filter(Boolean)
    .join('')
}

const CONFIRM_BUTTONS: Partial<Record<WorkflowType, string>> = {
  deleteRecoveryPoint: 'Yes, delete it',
  dropKeptDatabase: 'Yes, drop it',
  promoteWarmStandby: 'Yes, promote it',
  copyBack: 'Yes, copy it back',
  recoverSite: 'Yes, replace them',
}

function renderConfirmForm(
  run: string,
  type: WorkflowType,
  { preview }: PendingDecision,
  { person }: FormContext,
): string {
  const role = roleToStart(type)
  if (!hasRole(person, role)) return html`<p class="quiet">A user with the role ${role} can confirm this request.</p>`
  return html`<form method="post" action="${runPagePath(run)}/confirm"><input type="hidden" name="preview" value="${preview.number}">
<div class="actions"><button class="danger">${CONFIRM_BUTTONS[type] ?? 'Yes, replace it'}</button>
<button class="second" formaction="${runPagePath(run)}/cancel">No, cancel the request</button></div></form>`
}

/** The label of the button for each action that a waiting run can offer. */
export const UPDATE_BUTTONS: Partial<Record<UpdateName, string>> = {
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
    if (!awaiting)
      buttons.push(approve, { update: 'reject', button: 'Reject' }, { update: 'abort', button: 'Withdraw the request' })
  }
  const stepField: [string, string] = ['step', awaiting?.subject ?? '']
  for (const update of (awaiting?.actions ?? []).filter((name): name is UpdateName => Object.hasOwn(UPDATES, name)))
    buttons.push({
      update,
      button: UPDATE_BUTTONS[update] ?? update,
      field: update.endsWith('Step') ? stepField : update === 'continueUnplanned' ? ['acceptLoss', 'true'] : undefined,
    })
  // `attestFenced` gets a separate form, because only that update needs a second person's token.
  const { attest = [], other = [] } = Object.groupBy(buttons, ({ update }) =>
    update === 'attestFenced' ? 'attest' : 'other',
  )
  const secondToken = inputField('secondToken', "The second person's token", { type: 'password', required: true })
  const forms = [updateForm(context, run, other), updateForm(context, run, attest, secondToken)]
  return decision
    ? panel('Approval required', [...parts, ...forms])
    : notice('warn', 'Decision required', [...parts, ...forms])
}
