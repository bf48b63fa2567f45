/** Publishes the progress of a run through its query, the details pane of the Temporal UI, and search attributes. */
import { setCurrentDetails, setHandler, upsertSearchAttributes } from '@temporalio/workflow'
import { type RunView, type StepStatus, type StepView, viewQuery } from '../../src/contract/messages.ts'
import { type RunOutcome, SEARCH_ATTRIBUTES as S } from '../../src/contract/search-attributes.ts'
import { getFailureOutcome } from './failure.ts'

const STATUS_SYMBOLS: Record<StepStatus, string> = { waiting: '·', running: '▶', done: '✔', failed: '✘', skipped: '↷', undone: '↶' }
/** The details pane is about six lines high. */
const PANE_LINES = 6

/** Reports the phase, steps and outcome of a run. */
export interface ProgressReporter {
  readonly state: RunView
  phase(name: string): void
  step(name: string, status: StepStatus, detail?: string): void
  /** Shows the run that holds a lock that this run waits for. Pass undefined to clear it. */
  waitFor(holder: string | undefined): void
  /** Publishes a direct change to `state`. */
  refresh(): void
  outcome(outcome: RunOutcome): void
}

/** Creates the progress reporter of a run, registers its query handler, and sets `labels` as search attributes. */
export function createProgressReporter(labels: { source?: string; group?: string; kind?: string }): ProgressReporter {
  const state: RunView = { phase: 'starting', steps: [], paused: false, log: [], noReturn: false }
  const started = new Map<string, number>()
  setHandler(viewQuery, () => state, { description: 'the phase, the steps, and what waits for an operator' })
  upsertSearchAttributes([
    ...(labels.source ? [{ key: S.source, value: labels.source }] : []),
    ...(labels.group ? [{ key: S.group, value: labels.group }] : []),
    ...(labels.kind ? [{ key: S.kind, value: labels.kind }] : []),
    { key: S.outcome, value: 'running' },
  ])

  const refresh = () => setCurrentDetails(renderDetails(state))
  return {
    state,
    phase(name) {
      state.phase = name
      upsertSearchAttributes([{ key: S.phase, value: name }])
      refresh()
    },
    step(name, status, detail) {
      if (status === 'running' && !started.has(name)) started.set(name, Date.now())
      const from = started.get(name)
      const seconds = from !== undefined && status !== 'running' ? (Date.now() - from) / 1000 : undefined
      const row: StepView = { name, status, ...(seconds !== undefined && { seconds }), ...(detail !== undefined && { detail }) }
      const at = state.steps.findIndex((step) => step.name === name)
      if (at < 0) state.steps.push(row)
      else state.steps[at] = row
      refresh()
    },
    waitFor(holder) {
      if (holder === state.waitsFor) return
      if (holder === undefined) delete state.waitsFor
      else state.waitsFor = holder
      refresh()
    },
    refresh,
    outcome(outcome) {
      upsertSearchAttributes([{ key: S.outcome, value: outcome }])
      refresh()
    },
  }
}

/** Runs `body`, and sets the outcome search attribute if it fails or is cancelled. For runs that do not use `withAuditRecord`. */
export async function withFailureOutcome<T>(view: ProgressReporter, body: () => Promise<T>): Promise<T> {
  try {
    return await body()
  } catch (error) {
    view.outcome(getFailureOutcome(error))
    throw error
  }
}

function renderDetails(state: RunView): string {
  const head = state.awaiting
    ? `**waiting for an operator** ${state.awaiting.what}: ${state.awaiting.why} (${state.awaiting.can.join(', ')})`
    : `**${state.phase}**${state.paused ? ' — paused' : ''}${state.waitsFor ? ` — waiting for ${state.waitsFor}` : ''}`
  const plan = state.plan && state.phase === 'approval' ? [`plan \`${state.plan.hash}\`: ${state.plan.text.join('; ')}`] : []
  const room = PANE_LINES - 1 - plan.length
  const rows = state.steps
    .slice(-room)
    .map(
      (s) =>
        `- ${STATUS_SYMBOLS[s.status]} ${s.name}${s.seconds === undefined ? '' : ` ${s.seconds.toFixed(1)} s`}${s.detail ? ` — ${s.detail}` : ''}`,
    )
  return [head, ...plan, '', ...rows].join('\n')
}
