/** The state of one workflow run: its progress, its warnings and its rollback actions. */
import { ApplicationFailure } from '@temporalio/common'
import {
  CancellationScope,
  isCancellation,
  log,
  setCurrentDetails,
  setHandler,
  sleep,
  upsertMemo,
  upsertSearchAttributes,
  workflowInfo,
} from '@temporalio/workflow'
import { type RunCompletion, type RunView, type StepStatus, viewQuery } from '../../src/contract/updates-and-signals.ts'
import type { RunTrace } from '../../src/contract/run-trace.ts'
import { type RunOutcome, type RunPhase, SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { identifyStep, type Step } from '../../src/contract/steps.ts'
import { asFailure, type ErrorCode } from '../../src/core/errors.ts'
import { plural } from '../../src/core/format.ts'
import { formatWarning, toWarnings, type Warning, type WarningId } from '../../src/core/warnings.ts'
import { fillAdvice, getTargetChanges, rootFailure, workflowFailure } from './failure.ts'
import { renderDetails, type WaitDetails } from './run-details.ts'
import { startTrace, traceProgress, traceStep } from './trace-recorder.ts'

/** Temporal logs a warning for a memo of more than 2 kB. */
const MAX_MEMO_LENGTH = 1_500
/** A run can warn about each recovery point of a repository, and its result must stay small. */
const MAX_WARNINGS_PER_KIND = 200

/** How a rollback action that is refused for a changed target is repeated. The run holds its locks meanwhile. */
const REFUSED_ROLLBACK = { pauseMs: 5_000, limitMs: 600_000 }

/** The texts that the progress display shows for a step. */
export interface StepOptions<T> {
  /** Text that the progress display shows while the step runs. */
  detail?: string
  /** Returns the text that the progress display shows after the step has succeeded. */
  describe?: (result: T) => string | undefined
}

interface RollbackAction {
  step: Step
  undo: () => Promise<unknown>
  failureCode?: ErrorCode
}

/**
 * One workflow run. Its progress is published through a query, the details pane of the Temporal UI, and search
 * attributes.
 */
export class Run {
  /**
   * The run's progress, as returned by the progress query. Call `refresh` after changing a field, to update the
   * Temporal UI.
   */
  readonly view: RunView = { phase: 'starting', steps: [], paused: false, log: [], isIrreversible: false }
  /** Warnings for the operator. A run with any warning ends as degraded. */
  readonly warnings: Warning[] = []
  /** Information for the operator that does not affect the outcome. */
  readonly notes: string[] = []
  /** The course of the run, for its report. */
  readonly trace: RunTrace
  /** The start of the run, in epoch milliseconds. */
  readonly startedAt = Date.now()
  readonly #scope = CancellationScope.current()
  readonly #stepStarts = new Map<string, number>()
  readonly #rollbacks: RollbackAction[] = []
  readonly #discardedRollbacks: RollbackAction[] = []
  #isDegraded = false
  readonly #unlistedWarnings = new Map<WarningId, number>()
  #waitedMs = 0
  #waitingSince: number | undefined
  #wait: WaitDetails | undefined

  /**
   * Creates the state of a run. Registers the handler of the progress query, and sets `labels` as search attributes.
   */
  constructor(labels: { source?: string; group?: string; kind?: string }) {
    this.trace = startTrace({ subject: labels.source ?? labels.group, kind: labels.kind })
    setHandler(viewQuery, () => this.view, { description: 'the phase, the steps, and any pending operator decision' })
    const names = (['source', 'group', 'kind'] as const).filter((name) => labels[name])
    const attributes = names.map((name) => ({ key: SEARCH_ATTRIBUTES[name], value: labels[name] as string }))
    upsertSearchAttributes([...attributes, { key: SEARCH_ATTRIBUTES.outcome, value: 'running' }])
  }

  /** Seconds since the start of the run. */
  get seconds(): number {
    return (Date.now() - this.startedAt) / 1000
  }

  /**
   * Seconds that the run and its completed children have waited for people. The run counts as waiting while
   * `view.awaiting` or `view.decision` is set.
   */
  get waitingSeconds(): number {
    const currentMs = this.#waitingSince === undefined ? 0 : Date.now() - this.#waitingSince
    // The waits of parallel children can overlap.
    return Math.min(this.seconds, (this.#waitedMs + currentMs) / 1000)
  }

  /** Adds the waiting time of a child run. `runChild` calls this method. */
  addWaitingTime({ waitingSeconds = 0 }: Pick<RunCompletion, 'waitingSeconds'>): void {
    this.#waitedMs += waitingSeconds * 1000
  }

  /**
   * True if the whole workflow was cancelled. False if only an inner scope was cancelled, for example because a
   * failover took a lock.
   */
  get isCancelled(): boolean {
    return this.#scope.consideredCancelled
  }

  /** The outcome that the run has if it completes now. */
  get outcome(): RunCompletion['outcome'] {
    return this.#isDegraded || this.warnings.length > 0 ? 'degraded' : 'success'
  }

  phase(name: RunPhase): void {
    this.view.phase = name
    upsertSearchAttributes([{ key: SEARCH_ATTRIBUTES.phase, value: name }])
    this.refresh()
  }

  /**
   * Runs `action` as a named step, and shows the step's status in the progress display. Rethrows any error of `action`.
   */
  async step<T>(step: Step, action: () => Promise<T>, { detail, describe }: StepOptions<T> = {}): Promise<T> {
    this.setStep(step, 'running', detail)
    try {
      const result = await action()
      this.setStep(step, 'done', describe?.(result))
      return result
    } catch (error) {
      if (isCancellation(error)) this.setStep(step, 'stopped')
      else this.setStep(step, 'failed', rootFailure(error).message)
      throw error
    }
  }

  /**
   * Sets the status of a step in the progress display. Use this method if the step is not run through the `step`
   * method.
   */
  setStep(step: Step, status: StepStatus, text?: string): void {
    const identity = identifyStep(step)
    const { name } = identity
    const detail = text && fillAdvice(text, name)
    if (status === 'running' && !this.#stepStarts.has(name)) this.#stepStarts.set(name, Date.now())
    const start = this.#stepStarts.get(name)
    const seconds = start !== undefined && status !== 'running' ? (Date.now() - start) / 1000 : undefined
    const startedAt = start === undefined ? undefined : new Date(start).toISOString()
    const { steps } = this.view
    const index = steps.findIndex((shown) => shown.name === name)
    steps[index < 0 ? steps.length : index] = { ...identity, status, startedAt, seconds, detail }
    traceStep(this.trace, { ...identity, status, detail })
    this.refresh()
  }

  /** Sets the search attribute that shows how the run ended, or that it waits for an operator. */
  showOutcome(outcome: RunOutcome): void {
    const hasEnded = outcome !== 'running' && outcome !== 'awaiting-operator'
    for (const { id, subject, status, detail } of this.view.steps)
      if (hasEnded && status === 'running')
        this.setStep([id, subject], outcome === 'failed' ? 'failed' : 'stopped', detail)
    upsertSearchAttributes([{ key: SEARCH_ATTRIBUTES.outcome, value: outcome }])
    // The command line reads the final steps from the memo, because a query of an ended run replays its whole history.
    const { steps } = this.view
    if (hasEnded && !workflowInfo().parent && steps.length > 0 && JSON.stringify(steps).length < MAX_MEMO_LENGTH)
      upsertMemo({ steps })
    this.refresh()
  }

  /** Publishes the view in the Temporal UI, and starts or stops counting the waiting time. */
  refresh(): void {
    if (this.#waitingSince !== undefined) this.#waitedMs += Date.now() - this.#waitingSince
    this.#waitingSince = this.view.awaiting || this.view.decision ? Date.now() : undefined
    traceProgress(this.trace, this.view)
    setCurrentDetails(renderDetails(this.view, this.#wait))
  }

  /** Shows `details` in the Temporal UI while `wait` waits for a person. */
  async showWait<T>(details: WaitDetails, wait: () => Promise<T>): Promise<T> {
    this.#wait = details
    this.refresh()
    try {
      return await wait()
    } finally {
      this.#wait = undefined
      this.refresh()
    }
  }

  /** Runs a wait that an operator may end with a cancellation, after which the run continues. */
  async waitCancellably(wait: () => Promise<unknown>): Promise<void> {
    this.view.isCancellable = true
    try {
      await wait()
    } catch (error) {
      if (!isCancellation(error)) throw error
    } finally {
      this.view.isCancellable = undefined
    }
  }

  /** Adds a warning to the run for each message that is not undefined. */
  warn(id: WarningId, ...messages: (string | undefined)[]): void {
    this.addWarnings(toWarnings(id, ...messages))
  }

  /**
   * Adds the warnings of an activity or a child workflow to the run. Ignores duplicates, and only counts the excess of
   * one kind.
   */
  addWarnings(warnings: readonly Warning[] = []): void {
    for (const warning of warnings) {
      if (this.warnings.some((known) => formatWarning(known) === formatWarning(warning))) continue
      const { id } = warning
      const listed = this.warnings.filter((known) => known.id === id)
      if (listed.length < MAX_WARNINGS_PER_KIND) {
        this.warnings.push(warning)
        continue
      }
      const count = (this.#unlistedWarnings.get(id) ?? 0) + 1
      this.#unlistedWarnings.set(id, count)
      const summary = { id, message: `and ${plural(count, 'more warning')} of this kind (${id})` }
      const earlier = listed[MAX_WARNINGS_PER_KIND]
      if (earlier) Object.assign(earlier, summary)
      else this.warnings.push(summary)
    }
  }

  /**
   * Marks the run as degraded if `condition` is true, without adding a warning. Use this method if the result already
   * reports the problem.
   */
  degradeIf(condition: boolean | undefined): void {
    if (condition) this.#isDegraded = true
  }

  /**
   * Registers a rollback action (the saga pattern). Register the action before the step that it undoes. The action must
   * be harmless if that step never ran.
   *
   * @param failureCode - If this action fails, the run ends with this error code and with the action's advice.
   */
  onRollback(step: Step, undo: () => Promise<unknown>, failureCode?: ErrorCode): void {
    this.#rollbacks.push({ step, undo, failureCode })
  }

  /** The number of registered rollback actions. */
  get rollbackCount(): number {
    return this.#rollbacks.length
  }

  /** Marks the run as irreversible: discards all rollback actions, and refuses later abort requests. */
  passPointOfNoReturn(): void {
    this.#discardedRollbacks.push(...this.#rollbacks.splice(0))
    this.view.isIrreversible = true
    this.refresh()
  }

  /** Reverses `passPointOfNoReturn`. The history must prove that no irreversible activity has begun since. */
  returnBeforePointOfNoReturn(): void {
    this.#rollbacks.unshift(...this.#discardedRollbacks.splice(0))
    this.view.isIrreversible = false
    this.trace.irreversibleAt = undefined
    this.refresh()
  }

  /**
   * Runs `body`, and on failure runs the rollback actions that `body` registered. Then rethrows the error, extended
   * with any rollback failures.
   */
  async withRollback<T>(body: () => Promise<T>): Promise<T> {
    const first = this.#rollbacks.length
    try {
      return await body()
    } catch (error) {
      const failures = await this.rollBack(first)
      throw failures.length === 0 ? error : addRollbackFailures(error, failures)
    } finally {
      this.#rollbacks.splice(first)
    }
  }

  /**
   * Runs the registered rollback actions in reverse order, and returns their failures. Skips the actions before index
   * `first`. Continues if an action fails or the run is cancelled.
   */
  rollBack(first = 0): Promise<RollbackFailure[]> {
    return CancellationScope.nonCancellable(async () => {
      const failures: RollbackFailure[] = []
      const deadline = Date.now() + REFUSED_ROLLBACK.limitMs
      for (const { step, undo, failureCode } of this.#rollbacks.splice(first).reverse()) {
        const { name } = identifyStep(step)
        try {
          await this.#undoWhenAccepted(step, undo, deadline)
          this.setStep(step, 'undone')
          this.trace.rollbacks.push({ name })
        } catch (error) {
          const { message, reason, next } = rootFailure(error)
          failures.push({ name, message: failureCode ? reason : message, failureCode, next })
          this.trace.rollbacks.push({ name, problem: message })
          log.error('rollback failed', { name, error: message })
        }
      }
      return failures
    })
  }

  /** Repeats a rollback action while the workers refuse it for a changed target, so that a reverted file takes effect. */
  async #undoWhenAccepted(step: Step, undo: RollbackAction['undo'], deadline: number): Promise<unknown> {
    while (true) {
      try {
        return await undo()
      } catch (error) {
        if (!getTargetChanges(error)) throw error
        const { reason } = rootFailure(error)
        if (Date.now() >= deadline)
          throw workflowFailure('CONFIG_DIFFERS', reason, { next: 'undo this step by hand, then start the run again' })
        const limit = new Date(deadline).toISOString()
        this.setStep(step, 'running', `${reason}. The rollback continues if you revert that change before ${limit}`)
      }
      await sleep(REFUSED_ROLLBACK.pauseMs)
    }
  }
}

/** Returns the list, or undefined if the list is empty. Used to omit empty lists from results. */
export const unlessEmpty = <T>(list: T[]): T[] | undefined => (list.length > 0 ? list : undefined)

type RollbackFailure = Pick<RollbackAction, 'failureCode'> & { name: string; message: string; next?: string }

function addRollbackFailures(error: unknown, failures: RollbackFailure[]): ApplicationFailure {
  const { code, reason, next, details, isOutage } = rootFailure(error)
  const decisive = failures.find(({ failureCode }) => failureCode)
  const parts = { ...details, ...(isOutage && { isOutage }), isRollbackFailed: true }
  const list = failures.map(({ name, message }) => `${name}: ${message}`).join('; ')
  return ApplicationFailure.create({
    type: decisive?.failureCode ?? code,
    nonRetryable: true,
    ...asFailure(`${reason}. Rollback failed: ${list}`, { ...parts, next: decisive?.next ?? next }),
    cause: error instanceof Error ? error : undefined,
  })
}
