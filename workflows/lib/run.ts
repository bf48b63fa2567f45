/** The state of one workflow run: its progress, its warnings and its rollback actions. */
import { ApplicationFailure } from '@temporalio/common'
import { CancellationScope, log, setCurrentDetails, setHandler, upsertSearchAttributes } from '@temporalio/workflow'
import { type RunCompletion, type RunView, type StepStatus, type StepView, viewQuery } from '../../src/contract/messages.ts'
import { type RunOutcome, SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { asFailure, ERRORS, type ErrorCode } from '../../src/core/errors.ts'
import { rootFailure } from './failure.ts'

interface StepOptions<T> {
  /** Shown while the step runs. */
  detail?: string
  /** Summarizes the result, which is shown when the step is done. */
  describe?: (result: T) => string | undefined
}

interface RollbackAction {
  name: string
  undo: () => Promise<unknown>
  failureCode?: ErrorCode
}

/** One workflow run. Its progress is published through a query, the details pane of the Temporal UI, and search attributes. */
export class Run {
  /** The answer to the progress query. Call `refresh` after a direct change. */
  readonly view: RunView = { phase: 'starting', steps: [], paused: false, log: [], noReturn: false }
  /** Any warning makes the outcome degraded. */
  readonly warnings: string[] = []
  /** Information for the operator that does not affect the outcome. */
  readonly notes: string[] = []
  readonly #scope = CancellationScope.current()
  readonly #startedAt = Date.now()
  readonly #stepStarts = new Map<string, number>()
  readonly #rollbacks: RollbackAction[] = []
  #isDegraded = false

  /** Registers the query handler, and sets `labels` as search attributes. */
  constructor(labels: { source?: string; group?: string; kind?: string }) {
    setHandler(viewQuery, () => this.view, { description: 'the phase, the steps, and what waits for an operator' })
    const names = (['source', 'group', 'kind'] as const).filter((name) => labels[name])
    const attributes = names.map((name) => ({ key: SEARCH_ATTRIBUTES[name], value: labels[name] as string }))
    upsertSearchAttributes([...attributes, { key: SEARCH_ATTRIBUTES.outcome, value: 'running' }])
  }

  /** Seconds since the start of the run. */
  get seconds(): number {
    return (Date.now() - this.#startedAt) / 1000
  }

  /** True if the workflow itself was cancelled, as opposed to an inner scope such as that of a preempted lock. */
  get isCancelled(): boolean {
    return this.#scope.consideredCancelled
  }

  /** The outcome that the run has if it completes now. */
  get outcome(): RunCompletion['outcome'] {
    return this.#isDegraded || this.warnings.length > 0 ? 'degraded' : 'success'
  }

  phase(name: string): void {
    this.view.phase = name
    upsertSearchAttributes([{ key: SEARCH_ATTRIBUTES.phase, value: name }])
    this.refresh()
  }

  /** Runs `action` as a named step, and shows it as running, and then as done or failed. Rethrows its error. */
  async step<T>(name: string, action: () => Promise<T>, { detail, describe }: StepOptions<T> = {}): Promise<T> {
    this.setStep(name, 'running', detail)
    try {
      const result = await action()
      this.setStep(name, 'done', describe?.(result))
      return result
    } catch (error) {
      this.setStep(name, 'failed', rootFailure(error).message)
      throw error
    }
  }

  /** Shows the status of a step, for the cases that `step` does not cover. */
  setStep(name: string, status: StepStatus, detail?: string): void {
    if (status === 'running' && !this.#stepStarts.has(name)) this.#stepStarts.set(name, Date.now())
    const start = this.#stepStarts.get(name)
    const seconds = start !== undefined && status !== 'running' ? (Date.now() - start) / 1000 : undefined
    const { steps } = this.view
    const index = steps.findIndex((step) => step.name === name)
    steps[index < 0 ? steps.length : index] = { name, status, seconds, detail }
    this.refresh()
  }

  /** Sets the search attribute that shows how the run ended, or that it waits for an operator. */
  showOutcome(outcome: RunOutcome): void {
    upsertSearchAttributes([{ key: SEARCH_ATTRIBUTES.outcome, value: outcome }])
    this.refresh()
  }

  refresh(): void {
    setCurrentDetails(renderDetails(this.view))
  }

  /** Adds warnings. Ignores undefined values, and repetitions, which occur when steps run again after a retrieval. */
  warn(...warnings: (string | undefined)[]): void {
    for (const warning of warnings) if (warning !== undefined && !this.warnings.includes(warning)) this.warnings.push(warning)
  }

  /** Makes the outcome degraded for a reason that the result reports in a field of its own. */
  degradeIf(condition: boolean | undefined): void {
    if (condition) this.#isDegraded = true
  }

  /**
   * Registers a rollback action (the saga pattern). Call it before the step; the action must be harmless if the step never ran.
   *
   * @param failureCode - Replaces the error code of the run if this action fails.
   */
  onRollback(name: string, undo: () => Promise<unknown>, failureCode?: ErrorCode): void {
    this.#rollbacks.push({ name, undo, failureCode })
  }

  /** Discards all rollback actions, and makes the run refuse an abort. */
  passPointOfNoReturn(): void {
    this.#rollbacks.length = 0
    this.view.noReturn = true
    this.refresh()
  }

  /** Runs `body`. If it fails, runs the rollback actions that it registered, and rethrows the error with any rollback failures added. */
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

  /** Runs the rollback actions from index `first` on in reverse order, even if some fail or the run is cancelled. Returns the failures. */
  rollBack(first = 0): Promise<RollbackFailure[]> {
    return CancellationScope.nonCancellable(async () => {
      const failures: RollbackFailure[] = []
      for (const { name, undo, failureCode } of this.#rollbacks.splice(first).reverse()) {
        try {
          await undo()
          this.setStep(name, 'undone')
        } catch (error) {
          const { message } = rootFailure(error)
          failures.push({ name, message, failureCode })
          log.error('undo failed', { name, error: message })
        }
      }
      return failures
    })
  }
}

/** Returns undefined for an empty list, for result fields that are absent unless they have entries. */
export const unlessEmpty = <T>(list: T[]): T[] | undefined => (list.length > 0 ? list : undefined)

type RollbackFailure = Omit<RollbackAction, 'undo'> & { message: string }

function addRollbackFailures(error: unknown, failures: RollbackFailure[]): ApplicationFailure {
  const { code, reason, next, details } = rootFailure(error)
  const failureCode = failures.find((failure) => failure.failureCode)?.failureCode
  const list = failures.map(({ name, message }) => `${name}: ${message}`).join('; ')
  return ApplicationFailure.create({
    type: failureCode ?? code,
    nonRetryable: true,
    ...asFailure(`${reason}. Some steps could not be undone: ${list}`, { ...details, next: failureCode ? ERRORS[failureCode].next : next }),
    cause: error instanceof Error ? error : undefined,
  })
}

const STATUS_SYMBOLS: Record<StepStatus, string> = { waiting: '·', running: '▶', done: '✔', failed: '✘', skipped: '↷', undone: '↶' }
/** The details pane is about six lines high. */
const PANE_LINES = 6

function renderDetails({ awaiting, phase, paused, waitsFor, plan, steps }: RunView): string {
  const head = awaiting
    ? `**waiting for an operator** ${awaiting.what}: ${awaiting.why} (${awaiting.can.join(', ')})`
    : `**${phase}**${paused ? ' — paused' : ''}${waitsFor ? ` — waiting for ${waitsFor}` : ''}`
  const lines = plan && phase === 'approval' ? [head, `plan \`${plan.hash}\`: ${plan.text.join('; ')}`] : [head]
  return [...lines, '', ...steps.slice(lines.length - PANE_LINES).map(renderStep)].join('\n')
}

const renderStep = ({ status, name, seconds, detail }: StepView): string =>
  `- ${STATUS_SYMBOLS[status]} ${name}${seconds === undefined ? '' : ` ${seconds.toFixed(1)} s`}${detail ? ` — ${detail}` : ''}`
