/**
 * Runs the steps of a failover. A failed step parks the run until an automatic retry succeeds, or an operator retries
 * or skips it.
 */
import { CancellationScope, condition, isCancellation, sleep } from '@temporalio/workflow'
import type { FailoverPlan, FenceSummary } from '../../src/contract/failover.ts'
import type { TargetChange } from '../../src/contract/run-targets.ts'
import type { Continuation } from '../../src/contract/updates-and-signals.ts'
import { identifyStep, type Step } from '../../src/contract/steps.ts'
import type { RecoveryObjectives } from '../../src/core/measurement.ts'
import { getDrillRules } from '../lib/drill-child.ts'
import { getTargetChanges, isActivityTimeout, rootFailure, toErrorCode, workflowFailure } from '../lib/failure.ts'
import { isRehearsal } from '../lib/run-context.ts'
import { labelWait } from '../lib/run-details.ts'
import type { Run } from '../lib/run-state.ts'
import type { OperatorControl } from './operator-actions.ts'

/** The context of the steps that execute a plan on a failover group. */
export interface GroupJob {
  run: Run
  steps: ReturnType<typeof createStepRunner>
  plan: FailoverPlan
}

/** A request to move the primary to the other site. */
export interface SwitchRequest {
  group: string
  /** The host of each site, by site name. */
  sites: Record<string, string | string[]>
  /** The site that was the primary when the run started. If it is unknown, the first plan decides. */
  from?: string
  /** The site that the requester wants to promote. */
  to?: string
  mode: 'planned' | 'unplanned'
  acceptLoss: boolean
  skipSteps?: string[]
  requestedBy: string
  reason: string
}

/**
 * The context of the steps that move the primary. `mode`, `acceptLoss` and `plan` change if a planned switch continues
 * as unplanned.
 */
export interface SwitchJob extends GroupJob, SwitchRequest {
  operator: OperatorControl
  objectives: RecoveryObjectives
  /** The fence of the old primary, once it is in place. */
  fence?: FenceSummary
  /** True if the old primary's host was found unreachable. No later step waits for it. */
  isOldHostLost?: boolean
  /** True if the new primary needs a backup, because it has no standby. */
  isUnprotected?: boolean
}

/** Controls how a failed step is retried. */
export interface RetryOptions {
  /**
   * If true, only an operator repeats the step. Set it if a repetition is expensive, or has side effects that a person
   * must weigh.
   */
  needsOperator?: boolean
  /**
   * If true, an operator may continue a planned switch as an unplanned failover while this step is parked. The step is
   * then retried.
   */
  canContinue?: boolean
  /** If this function returns true for a failure, the step is skipped without an operator. */
  shouldSkip?(error: unknown): Promise<boolean>
}

/** The options of a step that copies data. Repeating it unattended would load the primary or fill the repository. */
export const EXPENSIVE_STEP: RetryOptions = { needsOperator: true }

interface ParkedStep<T> extends RetryOptions {
  name: Step
  action(): Promise<T>
  describe?(result: T): string
  isSkippable?: boolean
  lostIfSkipped?: string
  /** True if the run can take over a corrected target. */
  canCorrect?: boolean
  /** True if the step belongs to a rollback, which cannot be cancelled. */
  isUndo?: boolean
}

/**
 * The delays before the automatic retries of a parked step: from 5 seconds up to 15 minutes, and about one day in
 * total. The number of retries is limited, because each one adds events to the workflow history.
 */
const RETRY_DELAYS_MS = Array.from({ length: 120 }, (_, index) => Math.round(Math.min(5_000 * 1.2 ** index, 900_000)))

/**
 * Creates the functions that run failover steps. After a step fails, the run parks: it retries the step with backoff,
 * and an operator can retry or skip it. If `operator` is undefined, the run fails instead.
 */
export function createStepRunner(run: Run, operator: OperatorControl | undefined) {
  const guaranteesLost: string[] = []
  let continueUnplanned: ((request: Continuation) => Promise<void>) | undefined
  let correctTarget: ((changes: TargetChange[]) => Promise<void>) | undefined
  /** The step that an operator has just retried. Only such a retry, never an automatic one, asks for a correction. */
  let retriedStep: string | undefined

  /** Sets the function that makes changed settings the run's target. It throws if they are not accepted. */
  function onCorrect(handler: typeof correctTarget): void {
    correctTarget = handler
  }

  /**
   * Sets the function that continues a planned switch as an unplanned failover. It is called until it has succeeded
   * once.
   */
  function onContinue(handler: typeof continueUnplanned): void {
    continueUnplanned = handler
  }

  /**
   * Records that the failover no longer provides a guarantee, such as zero data loss. The run then ends as degraded.
   */
  function waive(step: Step, guarantee: string): void {
    guaranteesLost.push(`${identifyStep(step).name}: ${guarantee}`)
    run.degradeIf(true)
  }

  /**
   * Parks the run after `step` failed with `error`. The run stays parked during automatic retries, so an operator can
   * decide at any time. A decision cancels the attempt in progress.
   *
   * @param refusal - Explains why the last request to correct the target, or to continue as an unplanned failover, had no
   *   effect.
   * @returns The result of an automatic retry, or the operator's decision.
   */
  async function park<T>(step: ParkedStep<T>, error: unknown, refusal = ''): Promise<{ result: T } | 'retry' | 'skip'> {
    if (!operator || isCancellation(error)) throw error
    const { name } = identifyStep(step.name)
    step.canCorrect = correctTarget !== undefined

    // An operator who retries a step with a changed configuration asks the run to use that configuration.
    const changes = retriedStep === name ? getTargetChanges(error) : undefined
    retriedStep = undefined
    if (changes && correctTarget) {
      const problem = await explainFailure(correctTarget(changes))
      return problem ? park(step, error, `${refusal}. The correction was not accepted: ${problem}`) : 'retry'
    }

    const choices = step.isSkippable ? ['retryStep', 'skipStep'] : ['retryStep']
    if (step.canContinue && continueUnplanned)
      choices[isActivityTimeout(error) ? 'unshift' : 'push']('continueUnplanned')
    const needsOperator = step.needsOperator || isLeftToOperator(error)
    let success: { result: T } | undefined
    const scope = new CancellationScope()
    const retry = async () => {
      if (!needsOperator)
        success = await retryWithBackoff(run, step, (problem) => operator.showProblem(name, problem + refusal))
    }
    const retries = scope.run(retry).catch((cause: unknown) => {
      if (!isCancellation(cause)) throw cause
    })
    const decision = await operator
      .awaitDecision(
        name,
        describeProblem(run, step, error, !needsOperator) + refusal,
        choices,
        () => success !== undefined,
        step.lostIfSkipped,
      )
      .finally(() => {
        scope.cancel()
        return retries
      })
    if (success) return success
    if (decision === 'retry') retriedStep = name
    if (typeof decision === 'string') return decision
    const problem = await explainFailure(continueUnplanned?.(decision))
    if (problem) return park(step, error, `. The switch did not continue as an unplanned failover: ${problem}`)
    continueUnplanned = undefined
    return 'retry'
  }

  /**
   * Runs a failover step and returns its result, or undefined if an operator skipped the step.
   *
   * @param lostIfSkipped - The guarantee that is lost if an operator skips the step. If undefined, the step cannot be
   *   skipped.
   * @param action - Must be idempotent, unless `options.needsOperator` is set.
   * @param describe - Summarizes the result for the progress display.
   */
  async function skippable<T>(
    name: Step,
    lostIfSkipped: string | undefined,
    action: () => Promise<T>,
    describe?: (result: T) => string,
    options?: RetryOptions,
  ) {
    while (true) {
      await operator?.gate()
      try {
        const result = await run.step(name, action, { describe })
        retriedStep = undefined
        return result
      } catch (error) {
        const step = { name, action, describe, isSkippable: lostIfSkipped !== undefined, lostIfSkipped, ...options }
        const outcome = (await step.shouldSkip?.(error)) ? 'skip' : await park(step, error)
        if (typeof outcome === 'object') return outcome.result
        if (outcome === 'retry' || lostIfSkipped === undefined) continue
        run.setStep(name, 'skipped', lostIfSkipped)
        waive(name, lostIfSkipped)
        return undefined
      }
    }
  }

  /** Runs a step that an operator can retry, but not skip. */
  const required = <T>(
    name: Step,
    action: () => Promise<T>,
    describe?: (result: T) => string,
    options?: RetryOptions,
  ) => skippable(name, undefined, action, describe, options) as Promise<T>

  /**
   * Runs an action of a rollback. Parks the run if the action is refused for a changed target, or fails with one of the
   * error codes `waitsAt`. A drill does not wait. If an operator skips the step, the action's failure is thrown.
   *
   * @param consequence - A sentence without a full stop, which says what the wait means for the service.
   */
  async function undo<T>(
    name: Step,
    consequence: string,
    action: () => Promise<T>,
    waitsAt: string[] = [],
  ): Promise<T> {
    while (true) {
      try {
        return await action()
      } catch (error) {
        const { code, reason } = rootFailure(error)
        if (!getTargetChanges(error) && !waitsAt.includes(code)) throw error
        if (operator && !getDrillRules() && !isRehearsal()) {
          operator.beginRollback()
          run.setStep(name, 'failed', reason)
          const outcome = await park({ name, action, isSkippable: true, isUndo: true }, error, `. ${consequence}`)
          if (typeof outcome === 'object') return outcome.result
          if (outcome === 'retry') continue
        }
        throw workflowFailure(toErrorCode(code), reason, { next: 'correct holdfast.yaml, and undo this step by hand' })
      }
    }
  }

  return { guaranteesLost, waive, onContinue, onCorrect, park, skippable, required, undo }
}

/** Returns the reason why an operator's request has failed, or undefined if it succeeded. Rethrows the end of the run. */
async function explainFailure(request: Promise<void> | undefined): Promise<string | undefined> {
  try {
    return void (await request)
  } catch (error) {
    const { code, reason } = rootFailure(error)
    if (code === 'ABORTED' || isCancellation(error)) throw error
    return `${code}: ${reason}`
  }
}

/**
 * Repeats a parked step until it succeeds, and shows its latest error. Waits while the run is paused. Returns undefined
 * if all retries failed, or after a failure with `needsOperator` in its details.
 */
async function retryWithBackoff<T>(run: Run, step: ParkedStep<T>, showProblem: (problem: string) => void) {
  const { name, action, describe } = step
  for (const [index, delayMs] of RETRY_DELAYS_MS.entries()) {
    await sleep(delayMs, labelWait('an operator or the next automatic retry'))
    await condition(() => !run.view.paused)
    try {
      const result = await action()
      run.setStep(
        name,
        'done',
        [describe?.(result), `succeeded on automatic retry ${index + 1}`].filter(Boolean).join('; '),
      )
      return { result }
    } catch (error) {
      if (isCancellation(error)) throw error
      const isRetried = index + 1 < RETRY_DELAYS_MS.length && !isLeftToOperator(error)
      showProblem(describeProblem(run, step, error, isRetried))
      if (!isRetried) break
    }
  }
  return undefined
}

const isLeftToOperator = (error: unknown): boolean => rootFailure(error).details.needsOperator === true

function describeProblem<T>({ view }: Run, step: ParkedStep<T>, error: unknown, isRetried: boolean): string {
  const { isSkippable, canCorrect } = step
  const { code, message, reason } = rootFailure(error)
  const isChanged = getTargetChanges(error) !== undefined
  const sentences = [`${code}: ${(isChanged ? reason : message).replace(/\.$/, '')}`]

  // The worker's advice is a new run, which needs the lock of this run.
  if (isChanged)
    sentences.push(
      'If that change is a mistake, revert it in the holdfast.yaml of every worker',
      canCorrect
        ? 'If it is right, give it to every worker, and ask the run to use it: holdfast run retry-step <run> <step> --reason <text>'
        : 'If it is right, start the run again after: holdfast run cancel <run> --reason <text>',
    )

  // The advice for a broken standby is a rebuild, which needs the lock of this run.
  const end = view.isIrreversible || step.isUndo ? isSkippable && 'skip-step <run> <step>' : 'cancel <run>'
  if (code === 'STANDBY_UNHEALTHY' && end)
    sentences.push(`Before a rebuild, this run must end: holdfast run ${end} --reason <text>`)

  const outlook = isRetried
    ? 'The step is retried automatically for about a day'
    : 'The step is only repeated if an operator retries it'
  return [...sentences, outlook].join('. ')
}
