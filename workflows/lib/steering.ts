/** Lets operators control a running failover: approve its plan, pause or abort it, retry or skip a step, and confirm a fence. */
import { condition } from '@temporalio/workflow'
import type { Attestation } from '../../src/contract/messages.ts'
import { workflowFailure } from './failure.ts'
import { type StepDecision, type PlanForApproval, registerUpdates, type OperatorState } from './updates.ts'
import type { ProgressReporter } from './view.ts'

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
