/**
 * Runs the user's own steps of a failover plan: their prechecks, the steps before the fence, and the steps after the
 * promotion.
 */
import { type ActivityOptions, CancellationScope, sleep } from '@temporalio/workflow'
import type { ApplicationState } from '../../src/contract/application-holds.ts'
import type { FailoverPlan, PlanStep, ReadinessCheck } from '../../src/contract/failover.ts'
import { STEPS_PREFIX } from '../../src/contract/run-targets.ts'
import type { Step } from '../../src/contract/steps.ts'
import { controlWith, siteWorker } from '../lib/activity-options.ts'
import { requestApplicationState } from '../lib/application-holds.ts'
import { isActivityTimeout, tolerate } from '../lib/failure.ts'
import { getTargets, withTargets } from '../lib/run-context.ts'
import type { SwitchJob } from './step-runner.ts'

type SwitchMode = SwitchJob['mode']
type SwitchDirection = Pick<FailoverPlan, 'group' | 'from' | 'to'> & { isWarmStandby?: true }

/** A switch of a failover group, or the promotion of a warm standby. */
interface StepsJob extends Pick<SwitchJob, 'run' | 'operator' | 'steps' | 'mode' | 'isOldHostLost'> {
  plan: SwitchDirection & { steps?: readonly PlanStep[]; fromHost?: string }
}

/** A task of the timeline. `action` returns the text to show when it has succeeded. */
interface StepTask {
  name: Step
  lostIfSkipped: string
  /**
   * If true, a failed task is not retried automatically, because a repetition may disturb clients or have side effects.
   */
  needsOperator?: boolean
  action(): Promise<string | undefined>
  canContinue?: boolean
}

/** A step that holds clients. `timer` releases them if the switch takes too long. */
interface ClientHold {
  /** The input with which the step ran. */
  input: StepRef
  releaseAt: number
  timer: CancellationScope
}

const stepWorker = ({ host, timeoutSeconds }: PlanStep, overrides: ActivityOptions = {}) => {
  // The activity applies the step's timeout itself, and then needs time to clean up.
  const options = {
    startToCloseTimeout: (timeoutSeconds + 30) * 1000,
    retry: { initialInterval: '1s', maximumAttempts: 3 },
    ...overrides,
  }
  return host ? siteWorker(host, options as ActivityOptions) : controlWith(options as ActivityOptions)
}

const toStepRef = ({ group, from, to, isWarmStandby }: SwitchDirection, { name }: PlanStep, mode: SwitchMode) => ({
  group,
  from,
  to,
  isWarmStandby,
  mode,
  name,
})

type StepRef = ReturnType<typeof toStepRef>

const selectSteps = ({ steps = [] }: StepsJob['plan'], mode: SwitchMode) =>
  steps.filter((step) => (step.mode ?? mode) === mode)

/** Runs the precheck of a step, which changes nothing. `mode` applies unless the step runs in only one mode. */
export async function precheckStep(
  direction: SwitchDirection & { fromHost?: string },
  step: PlanStep,
  mode: SwitchMode,
): Promise<ReadinessCheck & { isLeftOut?: boolean }> {
  const check = { id: 'plan-step', name: `step ${step.name}` }
  const leftOut = {
    ...check,
    ok: false,
    blocking: false,
    isLeftOut: true,
    detail: `it is left out, because its host ${step.host} does not answer`,
  }
  if (step.isInLostSite && step.host === direction.fromHost) return leftOut
  const limit: ActivityOptions =
    mode === 'planned' ? { scheduleToStartTimeout: '6s' } : { scheduleToCloseTimeout: step.isInLostSite ? '5s' : '10s' }
  const result = await stepWorker(step, step.host ? limit : {})
    .checkPlanStep(toStepRef(direction, step, step.mode ?? mode), step.name)
    .catch((error: unknown) => {
      if (step.isInLostSite && isActivityTimeout(error)) return undefined
      return tolerate(({ message }) => ({ ok: false, blocking: mode === 'planned', detail: message }))(error)
    })
  if (!result) return leftOut
  const advice = result.ok || mode === 'planned' ? '' : `. To fail over without this step, add --skip-step ${step.name}`
  return { ...check, ...result, detail: result.detail + advice }
}

/**
 * Runs the prechecks of a plan's steps in parallel, and returns the plan with their results.
 *
 * @param hasBothModes - If true, also checks the steps that run only in the other mode.
 */
export async function addStepChecks(
  plan: FailoverPlan,
  mode: SwitchMode,
  hasBothModes: boolean,
): Promise<FailoverPlan> {
  const check = async (step: PlanStep) => {
    const { isLeftOut, ...result } = await precheckStep(plan, step, mode)
    step.isLeftOut = isLeftOut
    return result
  }
  const checks = await Promise.all((hasBothModes ? (plan.steps ?? []) : selectSteps(plan, mode)).map(check))
  const problems = checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${name}: ${detail}`)
  return { ...plan, checks: [...plan.checks, ...checks], text: [...plan.text, ...problems] }
}

/** The user's steps in one switch. */
export class PlanSteps {
  readonly #job: StepsJob
  readonly #holds = new Map<PlanStep, ClientHold>()
  readonly #started = new Set<string>()

  constructor(job: StepsJob) {
    this.#job = job
  }

  /**
   * Runs the steps of a phase that have not run yet, stage by stage. Steps before the fence register their undo first.
   */
  async run(phase: PlanStep['phase']): Promise<void> {
    while (true) {
      // Selected again for each stage, because the mode can change while a step is parked.
      const pending = selectSteps(this.#job.plan, this.#job.mode).filter(
        (step) => step.phase === phase && !this.#started.has(step.name),
      )
      const stage = pending.filter((step) => step.stage === pending[0]?.stage)
      if (stage.length === 0) return
      for (const { name } of stage) this.#started.add(name)
      await this.#runParallel(stage.map((step) => this.#createTask(step)))
    }
  }

  /**
   * Releases the held clients to the new primary. `dnsCacheExpiresAt` is an ISO 8601 time, or empty if no record was
   * changed.
   */
  async releaseClients(dnsCacheExpiresAt = ''): Promise<void> {
    const tasks = [...this.#holds]
      .filter(([step]) => !this.#isLeftOut(step))
      .map(([step, { input, releaseAt, timer }]) => ({
        name: ['resume', step.name] as const,
        lostIfSkipped: 'clients of this pooler may not reach the new primary',
        action: async () => {
          const times = { releaseAt, dnsCacheExpiresAt: Date.parse(dnsCacheExpiresAt) || 0 }
          const result = await stepWorker(step).releasePlanStep({ ...input, ...times }, step.name)
          timer.cancel()
          return result?.detail
        },
      }))
    if (tasks.length > 0) await this.#runParallel(tasks)
  }

  /**
   * Runs tasks at the same time. Failed tasks then wait for an operator one by one, because a run has one pending
   * decision at a time.
   */
  async #runParallel(tasks: StepTask[]): Promise<void> {
    const { run, operator, steps } = this.#job
    const describe = (detail = '') => detail
    await operator.gate()
    const results = await Promise.allSettled(tasks.map(({ name, action }) => run.step(name, action, { describe })))
    for (const [index, { name, lostIfSkipped, needsOperator, canContinue, action }] of tasks.entries()) {
      const result = results[index]
      if (result?.status !== 'rejected') continue
      const failures = [result.reason]
      const failThenRetry = () => (failures.length > 0 ? Promise.reject(failures.pop()) : action())
      await steps.skippable(name, lostIfSkipped, failThenRetry, describe, { needsOperator, canContinue })
    }
  }

  #createTask(step: PlanStep): StepTask {
    const { run, operator, steps, plan } = this.#job
    const lostIfSkipped = `not done: ${step.text}`
    let needsUndo = step.hasUndo
    let heldState: ApplicationState | undefined
    const action = async () => {
      if (this.#isLeftOut(step) || (step.mode ?? this.#job.mode) !== this.#job.mode) {
        steps.waive(['named', step.name], lostIfSkipped)
        return 'left out'
      }
      const input = toStepRef(plan, step, this.#job.mode)
      if (needsUndo) {
        const state = step.hasState ? await stepWorker(step).inspectPlanStep(input, step.name) : undefined
        const undo = () => this.#undo(step, input, heldState ?? state)
        run.onRollback(['named', step.name], () =>
          steps.undo(['named', step.name], 'This step is not undone yet', undo),
        )
        needsUndo = false
      }
      if (step.application) {
        const { name, ...wanted } = step.application
        const held = await requestApplicationState(name, plan.group, wanted)
        heldState ??= held?.previous
        if (wanted.running && held?.holder) {
          steps.waive(
            ['named', step.name],
            `${name} stays stopped, because ${held.holder} needs that. The last restore starts it`,
          )
          return `left to ${held.holder}`
        }
      }
      if (step.instructions)
        return `completed by ${await operator.awaitCompletion(step.name, step.instructions, step.timeoutSeconds)}`
      this.#holds.get(step)?.timer.cancel()
      const attempt = stepWorker(step).runPlanStep(input, step.name)
      // A failed attempt may have paused the pooler too.
      if (step.maxPauseSeconds !== undefined)
        this.#limitHold(step, input, (await attempt.catch(() => undefined))?.releaseAt)
      return (await attempt).detail
    }
    return {
      name: ['named', step.name],
      lostIfSkipped,
      needsOperator: true,
      canContinue: step.phase === 'before',
      action,
    }
  }

  /**
   * Returns true if the host of a step is lost. The job's plan is newer than the step if the switch has continued as
   * unplanned.
   */
  #isLeftOut({ name, host }: PlanStep): boolean {
    const { plan, isOldHostLost } = this.#job
    return Boolean(
      (isOldHostLost && host === plan.fromHost) || plan.steps?.find((step) => step.name === name)?.isLeftOut,
    )
  }

  async #undo(step: PlanStep, input: StepRef, state?: unknown): Promise<void> {
    if (
      step.application &&
      (await requestApplicationState(step.application.name, input.group, state as ApplicationState))?.holder
    )
      return

    // Resuming a pooler involves no site, so a changed site must not keep its clients waiting.
    const targets = Object.entries(getTargets() ?? {}).filter(
      ([key]) => step.maxPauseSeconds === undefined || key.startsWith(STEPS_PREFIX),
    )
    await stepWorker(step, { retry: { initialInterval: '1s', maximumAttempts: 6 } }).undoPlanStep(
      withTargets({ ...input, state }, Object.fromEntries(targets)),
      step.name,
    )
    this.#holds.get(step)?.timer.cancel()
  }

  /**
   * Starts the timer that resumes a pooler if the switch does not finish, for example because a step waits for an
   * operator.
   */
  #limitHold(step: PlanStep, input: StepRef, releaseAt = 0): void {
    const { name, maxPauseSeconds = 0 } = step
    const { steps } = this.#job
    // Must outlive a cancellation of the run, which has no effect after the point of no return.
    const timer = new CancellationScope({ cancellable: true, parent: new CancellationScope({ cancellable: false }) })
    this.#holds.set(step, { input, releaseAt, timer })
    const resumeLater = async () => {
      await sleep(maxPauseSeconds * 1000)
      steps.waive(
        ['named', name],
        `clients were released after ${maxPauseSeconds} s, before the switch had finished, and may have seen errors`,
      )
      await this.#undo(step, input).catch(
        tolerate(({ message }) => steps.waive(['named', name], `it may still be paused: ${message}`)),
      )
    }
    // Only a cancellation rejects.
    timer.run(resumeLater).catch(() => {})
  }
}
