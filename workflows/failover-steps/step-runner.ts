/** Runs the steps of a failover, and lets an operator retry or skip a step that has exhausted its retries. */
import { isCancellation } from '@temporalio/workflow'
import { rootFailure } from '../lib/failure.ts'
import type { OperatorControl } from './operator-actions.ts'
import type { ProgressReporter } from '../lib/run.ts'

export interface FailoverStep<T> {
  name: string
  act: () => Promise<T>
  /** The guarantee that is lost if an operator skips the step. Without it, the step cannot be skipped. */
  lostWhenSkipped?: string
  /** Summarizes the result for the progress display. */
  say?: (result: T) => string
}

/** Runs one step. Returns undefined if an operator skipped it. */
export type StepRunner = <T>(step: FailoverStep<T>) => Promise<T | undefined>

/** Creates a runner that never waits for an operator: a failed step fails the run. */
export function createUnattendedStepRunner(view: ProgressReporter): StepRunner {
  return async ({ name, act, say }) => {
    view.step(name, 'running')
    try {
      const result = await act()
      view.step(name, 'done', say?.(result))
      return result
    } catch (error) {
      view.step(name, 'failed', rootFailure(error).message)
      throw error
    }
  }
}

/** Creates a runner that waits for an operator when a step fails. Appends the guarantee of each skipped step to `lostGuarantees`. */
export function createStepRunner(view: ProgressReporter, steering: OperatorControl, lostGuarantees: string[]): StepRunner {
  return async (step) => {
    while (true) {
      await steering.gate()
      view.step(step.name, 'running')
      try {
        const result = await step.act()
        view.step(step.name, 'done', step.say?.(result))
        return result
      } catch (error) {
        const { code, message } = rootFailure(error)
        view.step(step.name, 'failed', message)
        if (isCancellation(error)) throw error
        const decision = await steering.decide(step.name, `${code}: ${message}`, step.lostWhenSkipped !== undefined)
        if (decision === 'retry') continue
        view.step(step.name, 'skipped', step.lostWhenSkipped)
        lostGuarantees.push(`${step.name}: ${step.lostWhenSkipped}`)
        return undefined
      }
    }
  }
}
