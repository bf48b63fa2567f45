/** Runs the user's own steps of a failover plan: their prechecks, the steps before the fence, and the steps after the promotion. */
import { type ActivityOptions, CancellationScope, sleep } from '@temporalio/workflow'
import type { FailoverPlan, PlanStep } from '../../src/contract/failover.ts'
import { controlWith, siteWorker } from '../lib/activity-options.ts'
import { tolerate } from '../lib/failure.ts'
import type { SwitchJob } from './step-runner.ts'

type SwitchMode = SwitchJob['mode']
type SwitchDirection = Pick<FailoverPlan, 'group' | 'from' | 'to'>

/** A task of the timeline. `action` returns the text to show when it has succeeded. */
interface StepTask {
  name: string
  lostIfSkipped: string
  /** If true, a failed task is not retried automatically, because a repetition may disturb clients or have side effects. */
  needsOperator?: boolean
  action(): Promise<string | undefined>
}

/** A step that holds clients. `timer` releases them if the switch takes too long. */
interface ClientHold {
  releaseAt: number
  timer: CancellationScope
}

const stepWorker = ({ host, timeoutSeconds }: PlanStep, overrides: ActivityOptions = {}) => {
  // The activity applies the step's timeout itself, and then needs time to clean up.
  const options = { startToCloseTimeout: (timeoutSeconds + 30) * 1000, retry: { initialInterval: '1s', maximumAttempts: 3 }, ...overrides }
  return host ? siteWorker(host, options as ActivityOptions) : controlWith(options as ActivityOptions)
}

const toStepRef = ({ group, from, to }: SwitchDirection, { name }: PlanStep, mode: SwitchMode) => ({ group, from, to, mode, name })

const selectSteps = ({ steps = [] }: FailoverPlan, mode: SwitchMode) => steps.filter((step) => (step.mode ?? mode) === mode)

/** Runs the precheck of a step, which changes nothing. `mode` applies unless the step runs in only one mode. */
export async function precheckStep(direction: SwitchDirection, step: PlanStep, mode: SwitchMode): Promise<FailoverPlan['checks'][number]> {
  const worker = stepWorker(step, step.host ? { scheduleToStartTimeout: '6s' } : {})
  const result = await worker
    .checkPlanStep(toStepRef(direction, step, step.mode ?? mode), step.name)
    .catch(tolerate(({ message }) => ({ ok: false, blocking: mode === 'planned', detail: message })))
  const advice = result.ok || mode === 'planned' ? '' : `. To fail over without this step, add --skip-step ${step.name}`
  return { name: `step ${step.name}`, ...result, detail: result.detail + advice }
}

/**
 * Runs the prechecks of a plan's steps in parallel, and returns the plan with their results.
 *
 * @param hasBothModes - If true, also checks the steps that run only in the other mode.
 */
export async function addStepChecks(plan: FailoverPlan, mode: SwitchMode, hasBothModes: boolean): Promise<FailoverPlan> {
  const check = (step: PlanStep) => precheckStep(plan, step, mode)
  const checks = await Promise.all((hasBothModes ? (plan.steps ?? []) : selectSteps(plan, mode)).map(check))
  const problems = checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
  return { ...plan, checks: [...plan.checks, ...checks], text: [...plan.text, ...problems] }
}

/** The user's steps in one switch. */
export class PlanSteps {
  readonly #job: SwitchJob
  readonly #holds = new Map<PlanStep, ClientHold>()

  constructor(job: SwitchJob) {
    this.#job = job
  }

  /** Runs the steps of a phase, stage by stage. Steps before the fence register their undo first. */
  async run(phase: PlanStep['phase']): Promise<void> {
    const steps = selectSteps(this.#job.plan, this.#job.mode).filter((step) => step.phase === phase)
    for (const stage of new Set(steps.map((step) => step.stage)))
      await this.#runParallel(steps.filter((step) => step.stage === stage).map((step) => this.#createTask(step)))
  }

  /** Releases the held clients to the new primary. `dnsCacheExpiresAt` is an ISO 8601 time, or empty if no record was changed. */
  async releaseClients(dnsCacheExpiresAt = ''): Promise<void> {
    const { plan, mode } = this.#job
    const tasks = [...this.#holds].map(([step, { releaseAt, timer }]) => ({
      name: `resume ${step.name}`,
      lostIfSkipped: 'clients of this pooler may not reach the new primary',
      action: async () => {
        const input = { ...toStepRef(plan, step, mode), releaseAt, dnsCacheExpiresAt: Date.parse(dnsCacheExpiresAt) || 0 }
        const result = await stepWorker(step).releasePlanStep(input, step.name)
        timer.cancel()
        return result?.detail
      },
    }))
    if (tasks.length > 0) await this.#runParallel(tasks)
  }

  /** Runs tasks at the same time. Failed tasks then wait for an operator one by one, because a run has one pending decision at a time. */
  async #runParallel(tasks: StepTask[]): Promise<void> {
    const { run, operator, steps } = this.#job
    const describe = (detail = '') => detail
    await operator.gate()
    const results = await Promise.allSettled(tasks.map(({ name, action }) => run.step(name, action, { describe })))
    for (const [index, { name, lostIfSkipped, needsOperator, action }] of tasks.entries()) {
      const result = results[index]
      if (result?.status !== 'rejected') continue
      const failures = [result.reason]
      const failThenRetry = () => (failures.length > 0 ? Promise.reject(failures.pop()) : action())
      await steps.skippable(name, lostIfSkipped, failThenRetry, describe, { needsOperator })
    }
  }

  #createTask(step: PlanStep): StepTask {
    const { run, operator, plan, mode } = this.#job
    const input = toStepRef(plan, step, mode)
    let needsUndo = step.hasUndo
    const action = async () => {
      if (needsUndo) {
        const state = step.hasState ? await stepWorker(step).inspectPlanStep(input, step.name) : undefined
        run.onRollback(step.name, () => this.#undo(step, state))
        needsUndo = false
      }
      if (step.instructions) return `completed by ${await operator.awaitCompletion(step.name, step.instructions, step.timeoutSeconds)}`
      this.#holds.get(step)?.timer.cancel()
      const attempt = stepWorker(step).runPlanStep(input, step.name)
      // A failed attempt may have paused the pooler too.
      if (step.maxPauseSeconds !== undefined) this.#limitHold(step, (await attempt.catch(() => undefined))?.releaseAt)
      return (await attempt).detail
    }
    return { name: step.name, lostIfSkipped: `not done: ${step.text}`, needsOperator: true, action }
  }

  async #undo(step: PlanStep, state?: unknown): Promise<void> {
    const { plan, mode } = this.#job
    await stepWorker(step, { retry: { initialInterval: '1s', maximumAttempts: 6 } }).undoPlanStep(
      { ...toStepRef(plan, step, mode), state },
      step.name,
    )
    this.#holds.get(step)?.timer.cancel()
  }

  /** Starts the timer that resumes a pooler if the switch does not finish, for example because a step waits for an operator. */
  #limitHold(step: PlanStep, releaseAt = 0): void {
    const { name, maxPauseSeconds = 0 } = step
    const { steps } = this.#job
    // Must outlive a cancellation of the run, which has no effect after the point of no return.
    const timer = new CancellationScope({ cancellable: true, parent: new CancellationScope({ cancellable: false }) })
    this.#holds.set(step, { releaseAt, timer })
    const resumeLater = async () => {
      await sleep(maxPauseSeconds * 1000)
      steps.waive(name, `clients were released after ${maxPauseSeconds} s, before the switch had finished, and may have seen errors`)
      await this.#undo(step).catch(tolerate(({ message }) => steps.waive(name, `it may still be paused: ${message}`)))
    }
    // Only a cancellation rejects.
    timer.run(resumeLater).catch(() => {})
  }
}
