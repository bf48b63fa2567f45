/** Runs the steps of a failover, and lets an operator retry or skip a step that has exhausted its retries. */
import { isCancellation } from '@temporalio/workflow'
import type { FailoverPlan } from '../../src/contract/failover.ts'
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
}

/**
 * Creates the functions that run failover steps. After a step fails, the run waits for an operator to retry or skip the step. If `operator`
 * is undefined, the run fails instead.
 */
export function createStepRunner(run: Run, operator: OperatorControl | undefined) {
  const guaranteesLost: string[] = []

  /** Records that the failover no longer provides a guarantee, such as zero data loss. The run then ends as degraded. */
  function waive(step: string, guarantee: string): void {
    guaranteesLost.push(`${step}: ${guarantee}`)
    run.degradeIf(true)
  }

  /**
   * Runs a failover step and returns its result, or undefined if an operator skipped the step.
   *
   * @param lostIfSkipped - The guarantee that is lost if an operator skips the step. If undefined, the step cannot be skipped.
   * @param describe - Summarizes the result for the progress display.
   */
  async function skippable<T>(name: string, lostIfSkipped: string | undefined, action: () => Promise<T>, describe?: (result: T) => string) {
    while (true) {
      await operator?.gate()
      try {
        return await run.step(name, action, { describe })
      } catch (error) {
        if (!operator || isCancellation(error)) throw error
        const { code, message } = rootFailure(error)
        const decision = await operator.awaitDecision(name, `${code}: ${message}`, lostIfSkipped !== undefined)
        if (decision === 'retry' || lostIfSkipped === undefined) continue
        run.setStep(name, 'skipped', lostIfSkipped)
        waive(name, lostIfSkipped)
        return undefined
      }
    }
  }

  /** Runs a step that an operator can retry, but not skip. */
  const required = <T>(name: string, action: () => Promise<T>, describe?: (result: T) => string) =>
    skippable(name, undefined, action, describe) as Promise<T>

  return { guaranteesLost, waive, skippable, required }
}
