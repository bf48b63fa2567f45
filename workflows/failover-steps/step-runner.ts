/** Runs the steps of a failover. A failed step parks the run until an automatic retry succeeds, or an operator retries or skips it. */
import { CancellationScope, condition, isCancellation, sleep } from '@temporalio/workflow'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import type { RecoveryObjectives } from '../../src/core/measurement.ts'
import { rootFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import type { OperatorControl } from './operator-actions.ts'

/** The context of the steps that execute a plan on a failover group. */
export interface GroupJob {
  run: Run
  steps: ReturnType<typeof createStepRunner>
  plan: FailoverPlan
}

/** The context of the steps that move the primary to the other site. */
export interface SwitchJob extends GroupJob {
  operator: OperatorControl
  mode: 'planned' | 'unplanned'
  acceptLoss: boolean
  objectives: RecoveryObjectives
}

/** Controls how a failed step is retried. */
export interface RetryOptions {
  /** If true, only an operator repeats the step. Set it if a repetition is expensive, or has side effects that a person must weigh. */
  needsOperator?: boolean
}

/** The options of a step that copies data. Repeating it unattended would load the primary or fill the repository. */
export const EXPENSIVE_STEP: RetryOptions = { needsOperator: true }

interface Step<T> extends RetryOptions {
  name: string
  action(): Promise<T>
  describe?(result: T): string
  isSkippable?: boolean
}

/**
 * The delays before the automatic retries of a parked step: from 5 seconds up to 15 minutes, and about one day in total. The number of
 * retries is limited, because each one adds events to the workflow history.
 */
const RETRY_DELAYS_MS = Array.from({ length: 120 }, (_, index) => Math.round(Math.min(5_000 * 1.2 ** index, 900_000)))

/**
 * Creates the functions that run failover steps. After a step fails, the run parks: it retries the step with backoff, and an operator can
 * retry or skip it. If `operator` is undefined, the run fails instead.
 */
export function createStepRunner(run: Run, operator: OperatorControl | undefined) {
  const guaranteesLost: string[] = []

  /** Records that the failover no longer provides a guarantee, such as zero data loss. The run then ends as degraded. */
  function waive(step: string, guarantee: string): void {
    guaranteesLost.push(`${step}: ${guarantee}`)
    run.degradeIf(true)
  }

  /**
   * Parks the run after `step` failed with `error`. The run stays parked during automatic retries, so an operator can decide at any time.
   * A decision cancels the attempt in progress.
   *
   * @returns The result of an automatic retry, or the operator's decision.
   */
  async function park<T>(step: Step<T>, error: unknown): Promise<{ result: T } | 'retry' | 'skip'> {
    if (!operator || isCancellation(error)) throw error
    const { name, isSkippable = false } = step
    const needsOperator = step.needsOperator || isLeftToOperator(error)
    let success: { result: T } | undefined
    const scope = new CancellationScope()
    const retry = async () => {
      if (!needsOperator) success = await retryWithBackoff(run, step)
    }
    const retries = scope.run(retry).catch((cause: unknown) => {
      if (!isCancellation(cause)) throw cause
    })
    const decision = await operator
      .awaitDecision(name, describeProblem(error, !needsOperator), isSkippable, () => success !== undefined)
      .finally(() => {
        scope.cancel()
        return retries
      })
    return success ?? decision
  }

  /**
   * Runs a failover step and returns its result, or undefined if an operator skipped the step.
   *
   * @param lostIfSkipped - The guarantee that is lost if an operator skips the step. If undefined, the step cannot be skipped.
   * @param action - Must be idempotent, unless `options.needsOperator` is set.
   * @param describe - Summarizes the result for the progress display.
   */
  async function skippable<T>(
    name: string,
    lostIfSkipped: string | undefined,
    action: () => Promise<T>,
    describe?: (result: T) => string,
    options?: RetryOptions,
  ) {
    while (true) {
      await operator?.gate()
      try {
        return await run.step(name, action, { describe })
      } catch (error) {
        const outcome = await park({ name, action, describe, isSkippable: lostIfSkipped !== undefined, ...options }, error)
        if (typeof outcome === 'object') return outcome.result
        if (outcome === 'retry' || lostIfSkipped === undefined) continue
        run.setStep(name, 'skipped', lostIfSkipped)
        waive(name, lostIfSkipped)
        return undefined
      }
    }
  }

  /** Runs a step that an operator can retry, but not skip. */
  const required = <T>(name: string, action: () => Promise<T>, describe?: (result: T) => string, options?: RetryOptions) =>
    skippable(name, undefined, action, describe, options) as Promise<T>

  return { guaranteesLost, waive, park, skippable, required }
}

/**
 * Repeats a parked step until it succeeds, and shows its latest error. Waits while the run is paused. Returns undefined if all retries
 * failed, or after a failure with `needsOperator` in its details.
 */
async function retryWithBackoff<T>(run: Run, { name, action, describe }: Step<T>): Promise<{ result: T } | undefined> {
  for (const [index, delayMs] of RETRY_DELAYS_MS.entries()) {
    await sleep(delayMs)
    await condition(() => !run.view.paused)
    try {
      const result = await action()
      run.setStep(name, 'done', [describe?.(result), `succeeded on automatic retry ${index + 1}`].filter(Boolean).join('; '))
      return { result }
    } catch (error) {
      if (isCancellation(error)) throw error
      const isRetried = index + 1 < RETRY_DELAYS_MS.length && !isLeftToOperator(error)
      if (run.view.awaiting?.subject === name) run.view.awaiting.reason = describeProblem(error, isRetried)
      run.refresh()
      if (!isRetried) break
    }
  }
  return undefined
}

const isLeftToOperator = (error: unknown): boolean => rootFailure(error).details.needsOperator === true

function describeProblem(error: unknown, isRetried: boolean): string {
  const { code, message } = rootFailure(error)
  const outlook = isRetried ? 'The step is retried automatically until it succeeds' : 'The step is only repeated if an operator retries it'
  return `${code}: ${message.replace(/\.$/, '')}. ${outlook}`
}
