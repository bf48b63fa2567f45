/** Collects the course of a run for its audit record, which outlives the workflow history. */
import { workflowInfo } from '@temporalio/workflow'
import { REPORTED_WORKFLOWS, type RunTrace, type TracedStep, type TracedWait } from '../../src/contract/run-trace.ts'
import type { RunView, StepView } from '../../src/contract/updates-and-signals.ts'

const now = (): string => new Date().toISOString()
const secondsSince = (at: string): number => (Date.now() - Date.parse(at)) / 1000

/** The reported child runs of this run. Each run has its own instance of this module. */
const children: RunTrace['children'] = []

/** Lets the report of this run include the steps and approvals of a child run. */
export function traceChildRun(workflow: string, runId: string): void {
  if (REPORTED_WORKFLOWS.includes(workflow)) children.push({ workflow, runId })
}

/** Returns the empty trace of the current run. */
export function startTrace(labels: Pick<RunTrace, 'subject' | 'kind'>): RunTrace {
  const { parent, searchAttributes } = workflowInfo()
  const schedule = searchAttributes['TemporalScheduledById']?.[0]?.toString()
  return {
    ...labels,
    startedAt: now(),
    schedule,
    parentRunId: parent?.runId,
    children,
    steps: [],
    waits: [],
    rollbacks: [],
  }
}

/**
 * Records the new status of a step. Consecutive failures of a step share one entry, so that retries cannot grow the
 * trace.
 */
export function traceStep({ steps }: RunTrace, { status, detail, ...identity }: StepView): void {
  const { name } = identity
  const open = steps.find((step) => step.name === name && step.status === 'running')
  const previous = steps.findLast((step) => step.name === name && step !== open)
  if (!open) {
    // The workflow has recognized the step's error as a cancellation or preemption.
    if (status === 'stopped' && previous?.status === 'failed') Object.assign(previous, { status, detail })
    else if (status !== 'waiting') steps.push({ ...identity, status, startedAt: now(), detail })
    return
  }
  const isRepeatedFailure = status === 'failed' && previous?.status === 'failed'
  const entry: TracedStep = isRepeatedFailure ? previous : open
  Object.assign(entry, { status, detail, seconds: status === 'running' ? undefined : secondsSince(entry.startedAt) })
  if (!isRepeatedFailure) return
  entry.failures = (entry.failures ?? 1) + 1
  steps.splice(steps.indexOf(open), 1)
}

/**
 * Records the start or end of a wait, the plan and the point of no return. Call it after each change of the run's
 * progress.
 */
export function traceProgress(trace: RunTrace, view: RunView): void {
  if (view.isIrreversible) trace.irreversibleAt ??= now()
  trace.plan = view.plan
  const current = findWait(view)
  const open = trace.waits.findLast(({ seconds }) => seconds === undefined)
  if (open?.cause === current?.cause && open?.subject === current?.subject) return
  if (open) open.seconds = secondsSince(open.startedAt)
  if (!current) return
  // A parked step that retries by itself continues its wait.
  const last = trace.waits.at(-1)
  if (last?.cause === 'operator' && last.subject !== 'pause' && last.subject === current.subject)
    last.seconds = undefined
  else trace.waits.push({ ...current, startedAt: now() })
}

/** A confirmation is not listed, because it is a step. */
function findWait({ decision, awaiting, blockedBy }: RunView): Pick<TracedWait, 'cause' | 'subject'> | undefined {
  if (decision?.kind === 'approval') return { cause: 'approval' }
  if (awaiting) return { cause: 'operator', subject: awaiting.subject }
  return blockedBy === undefined ? undefined : { cause: 'lock', subject: blockedBy }
}
