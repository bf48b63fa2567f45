/**
 * Lets operators control a running failover: approve its plan, pause or abort it, retry or skip a step, and confirm a
 * fence.
 */
import { CancellationScope, condition, defineUpdate, setHandler, workflowInfo } from '@temporalio/workflow'
import type { z } from 'zod'
import type { Preview } from '../../src/contract/decisions.ts'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { parseFields } from '../../src/contract/input-fields.ts'
import { formatRunAdvice } from '../../src/contract/run-commands.ts'
import {
  type Attestation,
  type Continuation,
  type OperatorActionInput,
  type StepAction,
  UPDATES,
  type UpdateResponse,
} from '../../src/contract/updates-and-signals.ts'
import type { ErrorCode } from '../../src/core/errors.ts'
import { formatDuration } from '../../src/core/format.ts'
import { isSamePerson } from '../../src/core/person-names.ts'
import { openDecision } from '../lib/await-decision.ts'
import { getDrillRules } from '../lib/drill-child.ts'
import { fillAdvice, workflowFailure } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'
import { labelWait } from '../lib/run-details.ts'
import type { Run } from '../lib/run-state.ts'
import { requireUnexpired } from '../lib/update-expiry.ts'

type StepDecision = 'retry' | 'skip' | Continuation

/** The actions that operators have taken so far, and the decision that the run waits for. */
interface OperatorState {
  rejectedBy?: string
  abortedBy?: string
  isRollingBack?: boolean
  /** The loss in the preview of the approved plan. */
  plannedLoss?: string[]
  approval?: FailoverPlan['approvals'] & {
    hash: string
    requestedBy: string
    approvers: string[]
    deadline: number
    isExpired: boolean
  }
  waitingStep?: {
    name: string
    actions: string[]
    lostIfSkipped?: string
    decision?: StepDecision
    attestation?: Attestation
    completedBy?: string
  }
}

type WaitingStep = NonNullable<OperatorState['waitingStep']>

/**
 * The facts that approvers see next to the plan. `refresh` computes the preview again from the current state of the
 * sites.
 */
interface ApprovalRequest {
  requestedBy: string
  reason: string
  preview: Preview
  refresh(): Promise<Preview>
}

/** The methods with which a workflow waits for operators, for example for an approval or for the end of a pause. */
export type OperatorControl = ReturnType<typeof createOperatorControl>

/** Says what would be lost by the actions that a waiting run offers. */
function describeLoss({ waitingStep, plannedLoss }: OperatorState, actions: string[]): string[] {
  const { name, lostIfSkipped = 'it must be done by hand' } = waitingStep ?? {}
  const consequences: Record<string, string> = {
    skipStep: `If ${name} is skipped: ${lostIfSkipped}.`,
    attestFenced: 'If the old primary still accepts writes after an attestation: all those writes.',
    continueUnplanned: 'If the switch continues as unplanned: the loss that its new plan shows before the approval.',
  }
  const planned = plannedLoss
    ? ['If the run continues as planned:', ...plannedLoss]
    : ['If the run continues: nothing more than without this wait.']
  return [...actions.flatMap((action) => consequences[action] ?? []), ...planned]
}

/** Creates the functions that suspend a run until an operator acts. */
function createWaits(run: Run, state: OperatorState) {
  const { view } = run
  const throwIfAborted = () => {
    if (state.abortedBy) throw workflowFailure('ABORTED', `Aborted by ${state.abortedBy}`, { object: state.abortedBy })
  }
  const waitForOperator = async (
    subject: string,
    reason: string,
    actions: string[],
    isAnswered: () => boolean,
    timeoutMs?: number,
  ) => {
    if (isRehearsal())
      throw workflowFailure('CHECK_FAILED', `a real run would wait for an operator at ${subject}: ${reason}`)
    view.awaiting = { subject, reason: fillAdvice(reason, subject), actions }
    run.showOutcome('awaiting-operator')
    const isOver = () => isAnswered() || state.abortedBy !== undefined
    await run.showWait({ loss: describeLoss(state, actions) }, async () =>
      timeoutMs === undefined ? condition(isOver) : condition(isOver, timeoutMs, labelWait('an operator')),
    )
    view.awaiting = undefined
    run.showOutcome('running')
    throwIfAborted()
  }
  /**
   * Waits until operators decide how to continue after a failed step. Each call requires new input, and ignores the
   * decisions and confirmations that operators sent during an earlier call.
   */
  const waitAtStep = async (
    name: string,
    problem: string,
    actions: string[],
    isResolved = () => false,
    lostIfSkipped?: string,
  ) => {
    const step: WaitingStep = { name, actions, lostIfSkipped }
    state.waitingStep = step
    await waitForOperator(
      name,
      problem,
      actions,
      () => step.decision !== undefined || step.attestation !== undefined || isResolved(),
    )
    state.waitingStep = undefined
    return step
  }

  return { throwIfAborted, waitForOperator, waitAtStep }
}

/** Registers the update handlers for operator actions. Call it once per run. */
export function createOperatorControl(run: Run) {
  const { view } = run
  const state: OperatorState = {}
  registerUpdates(run, state)
  const { throwIfAborted, waitForOperator, waitAtStep } = createWaits(run, state)

  return {
    /** Throws ABORTED if the run was aborted. Unlike `gate`, it never waits. */
    throwIfAborted,

    /** Lets the rollback of an aborted or paused run wait for operators. Later abort requests are refused. */
    beginRollback(): void {
      state.abortedBy = undefined
      state.isRollingBack = true
      view.paused = false
    },

    isRollingBack: (): boolean => Boolean(state.isRollingBack),

    /** Waits while the run is paused, and throws ABORTED if it was aborted. Call it before each step. */
    async gate(): Promise<void> {
      throwIfAborted()
      // A cancellation can arrive together with the result of the last step, and must be noticed before the point of no
      // return.
      const scope = CancellationScope.current()
      if (scope.consideredCancelled) await scope.cancelRequested
      if (view.paused)
        await waitForOperator('pause', 'an operator paused the run', ['resume', 'abort'], () => !view.paused)
    },

    /**
     * Shows the plan and waits for enough approvals from people other than the requester. Throws REJECTED if an
     * operator rejects the plan.
     */
    async awaitApproval({ hash, text, approvals }: FailoverPlan, request: ApprovalRequest): Promise<void> {
      const drill = getDrillRules()
      const count = Math.max(approvals.count, drill?.minApprovals ?? 0)
      const withinMs = approvals.withinMs
      const { requestedBy, reason, preview, refresh } = request
      const approvers: string[] = []
      view.plan = { hash, text, approvals: approvers, requiredApprovals: count }
      if (count === 0) {
        state.plannedLoss = preview.loss
        return
      }
      const approval = {
        hash,
        requestedBy,
        count,
        withinMs,
        approvers,
        deadline: Date.now() + withinMs,
        isExpired: false,
      }
      const isDecided = () =>
        approvers.length >= count || state.rejectedBy !== undefined || state.abortedBy !== undefined
      const isReopened = () => !approval.isExpired || state.rejectedBy !== undefined
      state.approval = approval
      state.rejectedBy = undefined
      // The phase of a parked switch stays, because it tells the status that clients may be unable to write.
      const isParked = view.phase !== 'approval'
      const getExpiry = () => new Date(approval.deadline).toISOString()
      const { decision } = openDecision(
        run,
        { kind: 'approval', requestedBy, reason, expiresAt: getExpiry() },
        preview,
        refresh,
      )
      view.decision = decision
      while (!isDecided()) {
        decision.expiresAt = getExpiry()
        if (isParked) run.showOutcome('awaiting-operator')
        run.refresh()
        if (await condition(isDecided, Math.max(1, approval.deadline - Date.now()), labelWait('an approval'))) break
        // A drill must not block backups until an operator notices it.
        if (drill) throw workflowFailure('CONFIRM_EXPIRED', `Nobody approved within ${formatDuration(withinMs / 1000)}`)
        approval.isExpired = true
        await waitForOperator(
          'approval',
          `nobody approved within ${withinMs / 60_000} minutes`,
          ['resume', 'reject', 'abort'],
          isReopened,
        )
      }
      state.approval = undefined
      view.decision = undefined
      if (isParked) run.showOutcome('running')
      run.refresh()
      throwIfAborted()
      if (state.rejectedBy)
        throw workflowFailure('REJECTED', `Rejected by ${state.rejectedBy}`, { object: state.rejectedBy })
      state.plannedLoss = decision.preview.loss
    },

    /** Waits until an operator takes one of the `choices` for a failed step, or until `isResolved` returns true. */
    async awaitDecision(
      step: string,
      problem: string,
      choices: string[],
      isResolved?: () => boolean,
      lostIfSkipped?: string,
    ): Promise<StepDecision> {
      const actions = [...choices, ...(view.isIrreversible || state.isRollingBack ? [] : ['abort'])]
      return (await waitAtStep(step, problem, actions, isResolved, lostIfSkipped)).decision ?? 'retry'
    },

    /**
     * Waits until a person reports that a manual step is done, and returns that person's name.
     *
     * @throws PROCESS_TIMEOUT after `timeoutSeconds`.
     */
    async awaitCompletion(name: string, instructions: string, timeoutSeconds: number): Promise<string> {
      const step: WaitingStep = { name, actions: ['completeStep', ...(view.isIrreversible ? [] : ['abort'])] }
      const request = `${instructions.replace(/\.?\s*$/, '.')} Then run: holdfast run complete-step <run> <step> --reason <text>`
      state.waitingStep = step
      await waitForOperator(name, request, step.actions, () => step.completedBy !== undefined, timeoutSeconds * 1000)
      state.waitingStep = undefined
      if (step.completedBy !== undefined) return step.completedBy
      throw workflowFailure('PROCESS_TIMEOUT', `Nobody completed ${name} within ${formatDuration(timeoutSeconds)}`, {
        next: 'retry the step to ask again, or skip it',
      })
    },

    /**
     * Waits until two people confirm that the old primary accepts no writes, an operator retries the step, or
     * `isResolved` returns true.
     */
    async awaitAttestation(step: string, problem: string, isResolved: () => boolean): Promise<Attestation | 'retry'> {
      return (
        (await waitAtStep(step, problem, ['attestFenced', 'retryStep', 'abort'], isResolved)).attestation ?? 'retry'
      )
    },

    /** Replaces the problem that is shown while the run waits at `step`. */
    showProblem(step: string, problem: string): void {
      if (view.awaiting?.subject === step) view.awaiting.reason = fillAdvice(problem, step)
      run.refresh()
    },
  }
}

function registerUpdates(run: Run, state: OperatorState): void {
  const { view } = run
  handleUpdate(run, 'approve', ({ actor, planHash }, refuse) => {
    const { approval } = state
    if (!approval) throw refuse('no plan is waiting for approval')
    if (planHash !== approval.hash) throw refuse(`the plan has changed: it is now ${approval.hash}, not ${planHash}`)
    if (isSamePerson(actor, approval.requestedBy))
      throw refuse(`${actor} started this run, so another person must approve it`)
    // After an outage of the workers, an update is delivered before the timer that sets `isExpired`.
    if (approval.isExpired || Date.now() >= approval.deadline)
      throw refuse('the approval period has expired: reopen it with holdfast run resume')
    if (approval.approvers.some((approver) => isSamePerson(actor, approver)))
      throw refuse(`${actor} has already approved`)
    approval.approvers.push(actor)
    return `${approval.approvers.length} of ${approval.count}`
  })
  handleUpdate(run, 'reject', ({ actor, reason }, refuse) => {
    if (!state.approval) throw refuse('no plan is waiting for approval')
    state.rejectedBy = `${actor}: ${reason}`
    return 'the run will end'
  })
  handleUpdate(run, 'pause', () => {
    view.paused = true
    return 'the run will pause before the next step'
  })
  handleUpdate(run, 'resume', () => {
    const { approval } = state
    view.paused = false
    if (approval?.isExpired) Object.assign(approval, { isExpired: false, deadline: Date.now() + approval.withinMs })
    return 'the run continues'
  })
  handleUpdate(run, 'abort', ({ actor, reason }, refuse) => {
    if (view.isIrreversible) throw refuse('the promotion may have happened', 'PAST_NO_RETURN')
    if (state.isRollingBack) throw refuse('the run is rolling back already')
    state.abortedBy = `${actor}: ${reason}`
    return 'the run will roll back and end'
  })
  const getWaitingStep = (action: string, { step }: StepAction, refuse: Refuse): WaitingStep => {
    const { waitingStep } = state
    if (waitingStep?.name !== step)
      throw refuse(waitingStep ? `the waiting step is ${waitingStep.name}` : 'no step waits for an operator')
    if (waitingStep.actions.includes(action)) return waitingStep
    if (waitingStep.actions.includes('completeStep'))
      throw refuse(`${step} waits for a person: use holdfast run complete-step`)
    throw refuse(
      action === 'skipStep'
        ? `${step} cannot be skipped: later steps need it`
        : `${step} has failed: use holdfast run retry-step`,
    )
  }
  for (const decision of ['retry', 'skip'] as const)
    handleUpdate(run, `${decision}Step`, (input, refuse) => {
      getWaitingStep(`${decision}Step`, input, refuse).decision = decision
      return input.step
    })
  handleUpdate(run, 'completeStep', (input, refuse) => {
    getWaitingStep('completeStep', input, refuse).completedBy = input.actor
    return input.step
  })
  handleUpdate(run, 'continueUnplanned', (continuation, refuse) => {
    if (!state.waitingStep?.actions.includes('continueUnplanned'))
      throw refuse('no planned switch waits for its old primary')
    state.waitingStep.decision = continuation
    return `the run makes a new plan, which needs a new approval: holdfast run show ${workflowInfo().workflowId}`
  })
  handleUpdate(run, 'attestFenced', (attestation, refuse) => {
    if (!state.waitingStep?.actions.includes('attestFenced')) throw refuse('no fence waits for a confirmation')
    if (isSamePerson(attestation.actor, attestation.secondPerson)) throw refuse('two different people must confirm')
    state.waitingStep.attestation = attestation
    return 'the manual confirmation is recorded; it will be rejected if the site is still running'
  })
}

type UpdateInput<Name extends keyof typeof UPDATES> = z.infer<(typeof UPDATES)[Name]['schema']>
/** A function that logs why an operator's action was refused, and returns the error to throw. */
type Refuse = (problem: string, code?: ErrorCode) => Error

/**
 * Registers the Temporal update handler of an operator action, and logs each call. `handle` returns the message for the
 * operator.
 *
 * The update validator checks only the shape and the expiry, because Temporal does not record updates that a validator
 * rejects. Any other refusal, such as for a self-approval, belongs in `handle`, so that the refusal appears in the
 * workflow history.
 */
function handleUpdate<Name extends keyof typeof UPDATES>(
  run: Run,
  action: Name,
  handle: (input: UpdateInput<Name>, refuse: Refuse) => string,
) {
  const { schema, description } = UPDATES[action]
  const validator = (input: UpdateInput<Name>, expiry?: unknown) => {
    const { problem } = parseFields(schema, input)
    if (problem) throw workflowFailure('INPUT_INVALID', `${action}: ${problem}`)
    requireUnexpired(action, expiry)
  }
  const handler = (input: UpdateInput<Name>): UpdateResponse => {
    const log = (refused?: string) => {
      const {
        actor,
        authentication,
        reason,
        step,
        secondPerson,
      }: OperatorActionInput & Partial<StepAction & Attestation> = input
      run.view.log.push({
        at: new Date().toISOString(),
        actor,
        authentication,
        action,
        reason,
        step,
        secondPerson,
        refused,
      })
      run.refresh()
    }
    const message = handle(input, (problem, code = 'APPROVAL_REFUSED') => {
      log(problem)
      return workflowFailure(code, `${action} refused: ${problem}`, {
        next: formatRunAdvice(workflowInfo().workflowId, run.view),
      })
    })
    log()
    return { accepted: true, message }
  }
  setHandler(defineUpdate<UpdateResponse, [UpdateInput<Name>]>(action), handler, { description, validator })
}
