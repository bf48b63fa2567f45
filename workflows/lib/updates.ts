/**
 * The handlers of an operator's updates. The validators check shapes only; a wrong person or an outdated approval is
 * refused by the handler, so that the history shows it.
 */
import type { UpdateDefinition } from '@temporalio/common'
import { setHandler } from '@temporalio/workflow'
import { z } from 'zod'
import type { UpdateResponse, Attestation } from '../../src/contract/messages.ts'
import * as messages from '../../src/contract/messages.ts'
import type { ErrorCode } from '../../src/core/errors.ts'
import { workflowFailure } from './failure.ts'
import type { ProgressReporter } from './view.ts'

export interface PlanForApproval {
  hash: string
  text: string[]
  requestedBy: string
  count: number
  withinMs: number
}
export type StepDecision = 'retry' | 'skip'

/** The actions that operators have taken so far, and the decision that the run waits for. */
export interface OperatorState {
  readonly view: ProgressReporter
  rejected?: string
  aborted?: string
  plan?: PlanForApproval & { expired: boolean; deadline: number }
  decisions: Map<string, StepDecision>
  parked?: { step: string; skippable: boolean; attestable: boolean }
  attestation?: Attestation
}

interface ActorAndReason {
  actor: string
  reason: string
}

/**
 * Registers the update handlers. Validators check only the shape of the input. The handlers refuse self-approval and outdated approvals, so
 * that the refusal appears in the workflow history.
 */
export function registerUpdates(operatorState: OperatorState): void {
  const { state } = operatorState.view
  const { refuse, accept } = createResponders(operatorState.view)

  setUpdateHandler(messages.approve, 'approve', (by) => {
    const { plan } = operatorState
    if (!plan) return refuse('approve', by, 'no plan is waiting for approval')
    if (by.planHash !== plan.hash) return refuse('approve', by, `the plan has changed: it is now ${plan.hash}, not ${by.planHash}`)
    if (by.actor === plan.requestedBy) return refuse('approve', by, `${by.actor} started this run, so another person must approve it`)
    if (plan.expired) return refuse('approve', by, 'the time for an approval has passed: reopen it with holdfast resume')
    if (state.plan?.approvals.includes(by.actor)) return refuse('approve', by, `${by.actor} has already approved`)
    state.plan?.approvals.push(by.actor)
    return accept('approve', by, `${state.plan?.approvals.length} of ${plan.count}`)
  })
  setUpdateHandler(messages.reject, 'reject', (by) => {
    if (!operatorState.plan) return refuse('reject', by, 'no plan is waiting for approval')
    operatorState.rejected = `${by.actor}: ${by.reason}`
    return accept('reject', by, 'the run ends')
  })
  setUpdateHandler(messages.pause, 'pause', (by) => {
    state.paused = true
    return accept('pause', by, 'stops before the next step')
  })
  setUpdateHandler(messages.resume, 'resume', (by) => {
    state.paused = false
    if (operatorState.plan?.expired)
      operatorState.plan = { ...operatorState.plan, expired: false, deadline: Date.now() + operatorState.plan.withinMs }
    return accept('resume', by, 'continues')
  })
  setUpdateHandler(messages.abort, 'abort', (by) => {
    if (state.noReturn) return refuse('abort', by, 'the promotion may have happened', 'PAST_NO_RETURN')
    operatorState.aborted = `${by.actor}: ${by.reason}`
    return accept('abort', by, 'undoes its steps and ends')
  })
  registerStepUpdates(operatorState)
}

/** Registers the updates that apply only to the step that currently waits for an operator. */
function registerStepUpdates(operatorState: OperatorState): void {
  const { refuse, accept } = createResponders(operatorState.view)
  const decide = (action: 'retryStep' | 'skipStep', decision: StepDecision) => (by: messages.StepAction) => {
    const { parked } = operatorState
    if (parked?.step !== by.step)
      return refuse(action, by, parked ? `the step that waits is ${parked.step}` : 'no step waits for an operator')
    if (decision === 'skip' && !parked.skippable) return refuse(action, by, `${by.step} cannot be skipped: later steps need it`)
    operatorState.decisions.set(by.step, decision)
    return accept(action, by, by.step)
  }
  setUpdateHandler(messages.retryStep, 'retryStep', decide('retryStep', 'retry'))
  setUpdateHandler(messages.skipStep, 'skipStep', decide('skipStep', 'skip'))
  setUpdateHandler(messages.attestFenced, 'attestFenced', (by) => {
    if (!operatorState.parked?.attestable) return refuse('attestFenced', by, 'no fence waits for a confirmation')
    if (by.actor === by.secondPerson) return refuse('attestFenced', by, 'two different people must confirm')
    operatorState.attestation = by
    return accept('attestFenced', by, 'recorded as confirmed by people; refused if that site still shows signs of life')
  })
}

function createResponders(view: ProgressReporter) {
  const note = (action: string, { actor, reason }: ActorAndReason, refused?: string) => {
    view.state.log.push({ at: new Date(Date.now()).toISOString(), actor, action, reason, ...(refused && { refused }) })
    view.refresh()
  }
  return {
    refuse(action: string, by: ActorAndReason, why: string, code: ErrorCode = 'APPROVAL_REFUSED'): never {
      note(action, by, why)
      throw workflowFailure(code, `${action} refused: ${why}`)
    },
    accept(action: string, by: ActorAndReason, message: string): UpdateResponse {
      note(action, by)
      return { accepted: true, message }
    },
  }
}

function setUpdateHandler<A>(
  definition: UpdateDefinition<UpdateResponse, [A], string>,
  name: keyof typeof messages.UPDATES,
  handle: (input: A) => UpdateResponse,
): void {
  const { schema, about } = messages.UPDATES[name]
  setHandler(definition, handle, {
    description: about,
    validator: (input: A) => {
      const parsed = schema.safeParse(input)
      if (!parsed.success) throw workflowFailure('INPUT_INVALID', `${name}: ${z.prettifyError(parsed.error)}`)
    },
  })
}
