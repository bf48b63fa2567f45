/** Lets operators control a running failover: approve its plan, pause or abort it, retry or skip a step, and confirm a fence. */
import type { UpdateDefinition } from '@temporalio/common'
import { condition, setHandler } from '@temporalio/workflow'
import { z } from 'zod'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import type { Attestation, UpdateResponse } from '../../src/contract/messages.ts'
import * as messages from '../../src/contract/messages.ts'
import type { ErrorCode } from '../../src/core/errors.ts'
import { workflowFailure } from '../lib/failure.ts'
import type { ProgressReporter } from '../lib/run.ts'

/** The points at which a workflow waits for operators. */
export interface OperatorControl {
  /** Waits while the run is paused, and throws ABORTED if it was aborted. Call it before each step. */
  gate(): Promise<void>
  /** Shows the plan and waits for enough approvals from people other than the requester. Throws REJECTED if it is rejected. */
  approved(plan: PlanForApproval): Promise<void>
  /** Waits until an operator retries or skips a step that has exhausted its retries. */
  decide(step: string, why: string, skippable: boolean): Promise<StepDecision>
  /** Waits until two people confirm that the old primary accepts no writes, or an operator retries the step. */
  attested(step: string, why: string): Promise<Attestation | 'retry'>
  /** Marks the point of no return, after which an abort is refused. */
  passNoReturn(): void
}

/** Registers the update handlers for operator actions. Call it once per run. */
export function createOperatorControl(view: ProgressReporter): OperatorControl {
  const { state } = view
  const operatorState: OperatorState = { view, decisions: new Map() }
  registerUpdates(operatorState)

  const stopIfAborted = () => {
    if (operatorState.aborted) throw workflowFailure('ABORTED', `Aborted by ${operatorState.aborted}`)
  }
  const waitForOperator = async (what: string, why: string, can: string[], until: () => boolean) => {
    state.awaiting = { what, why, can }
    view.outcome('awaiting-operator')
    await condition(() => until() || operatorState.aborted !== undefined)
    state.awaiting = undefined
    view.outcome('running')
    stopIfAborted()
  }
  const waitAtStep = async (parked: NonNullable<OperatorState['parked']>, why: string, can: string[], until: () => boolean) => {
    operatorState.decisions.delete(parked.step)
    operatorState.parked = parked
    await waitForOperator(parked.step, why, can, until)
    operatorState.parked = undefined
  }

  return {
    async gate() {
      stopIfAborted()
      if (state.paused) await waitForOperator('pause', 'an operator paused the run', ['resume', 'abort'], () => !state.paused)
    },
    async approved(shown) {
      state.plan = { hash: shown.hash, text: shown.text, approvals: [], needed: shown.count }
      if (shown.count === 0) return
      const enough = () =>
        (state.plan?.approvals.length ?? 0) >= shown.count || operatorState.rejected !== undefined || operatorState.aborted !== undefined
      operatorState.plan = { ...shown, expired: false, deadline: Date.now() + shown.withinMs }
      while (!enough()) {
        state.plan.expiresAt = new Date(operatorState.plan.deadline).toISOString()
        view.refresh()
        if (await condition(enough, Math.max(1, operatorState.plan.deadline - Date.now()))) break
        operatorState.plan.expired = true
        const open = () => !operatorState.plan?.expired || operatorState.rejected !== undefined
        await waitForOperator('approval', `nobody approved within ${shown.withinMs / 60_000} minutes`, ['resume', 'reject', 'abort'], open)
      }
      operatorState.plan = undefined
      stopIfAborted()
      if (operatorState.rejected) throw workflowFailure('REJECTED', `Rejected by ${operatorState.rejected}`)
    },
    async decide(step, why, skippable) {
      const can = ['retryStep', ...(skippable ? ['skipStep'] : []), ...(state.noReturn ? [] : ['abort'])]
      await waitAtStep({ step, skippable, attestable: false }, why, can, () => operatorState.decisions.has(step))
      return operatorState.decisions.get(step) ?? 'retry'
    },
    async attested(step, why) {
      const hasResponse = () => operatorState.attestation !== undefined || operatorState.decisions.has(step)
      await waitAtStep({ step, skippable: false, attestable: true }, why, ['attestFenced', 'retryStep', 'abort'], hasResponse)
      const { attestation } = operatorState
      // Each confirmation is used once. If Holdfast rejects it, operators must confirm again.
      delete operatorState.attestation
      return attestation ?? 'retry'
    },
    passNoReturn() {
      state.noReturn = true
      view.refresh()
    },
  }
}

/** A plan is rebuilt after its approval if it is older than this, or older than the approval timeout. */
const MAX_PLAN_AGE_MS = 60_000

interface ApprovalRequest {
  view: ProgressReporter
  steering: OperatorControl
  first: FailoverPlan
  /** Builds a fresh plan. Throws if the failover may no longer proceed. */
  again(): Promise<FailoverPlan>
  requestedBy: string
}

/** Returns an approved, current plan. If the plan has changed while it waited for approval, asks for approval again. */
export async function awaitApprovedPlan({ view, steering, first, again, requestedBy }: ApprovalRequest): Promise<FailoverPlan> {
  let plan = first
  while (true) {
    view.phase('approval')
    const shownAt = Date.now()
    const { count, withinMs } = plan.approvals
    await steering.approved({ hash: plan.hash, text: plan.text, requestedBy, count, withinMs })
    if (Date.now() - shownAt <= Math.min(MAX_PLAN_AGE_MS, withinMs)) return plan
    const freshPlan = await again()
    if (isEquivalentPlan(freshPlan, plan)) return freshPlan
    plan = freshPlan
  }
}

/** Compares two plans, ignoring values that change constantly, such as the lag and the archive backlog. */
function isEquivalentPlan(a: FailoverPlan, b: FailoverPlan): boolean {
  const compared = ({ lag, text, hash, checks, ...rest }: FailoverPlan) =>
    JSON.stringify({ ...rest, lagKnown: lag.known, checks: checks.map(({ name, ok }) => `${name} ${ok}`) })
  return compared(a) === compared(b)
}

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
function registerUpdates(operatorState: OperatorState): void {
  const { state } = operatorState.view
  const { refuse, accept } = createResponders(operatorState.view)

  setUpdateHandler(messages.approve, 'approve', (by) => {
    const { plan } = operatorState
    if (!plan) return refuse('approve', by, 'no plan is waiting for approval')
    if (by.planHash !== plan.hash) return refuse('approve', by, `the plan has changed: it is now ${plan.hash}, not ${by.planHash}`)
    if (by.actor === plan.requestedBy) return refuse('approve', by, `${by.actor} started this run, so another person must approve it`)
    if (plan.expired) return refuse('approve', by, 'the time for an approval has passed: reopen it with holdfast run resume')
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
  const { schema, description } = messages.UPDATES[name]
  setHandler(definition, handle, {
    description,
    validator: (input: A) => {
      const parsed = schema.safeParse(input)
      if (!parsed.success) throw workflowFailure('INPUT_INVALID', `${name}: ${z.prettifyError(parsed.error)}`)
    },
  })
}
