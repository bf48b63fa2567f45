/** Starts a run and shows its progress until it ends. Ctrl-C stops only the display, never the run. */
import type { WorkflowHandle } from '@temporalio/client'
import type { WorkflowType } from '../contract/inputs.ts'
import { type RunCompletion, type RunView, type StepView, viewQuery } from '../contract/messages.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { messageOf } from '../core/errors.ts'
import { isRetentionDegraded } from '../core/retention.ts'
import { quoteShellArg } from '../core/shell.ts'
import { readActivityProgress, formatProgress } from '../temporal/runs/describe.ts'
import { validateWorkflowInput, startRun } from '../temporal/runs/control.ts'
import { type CommandContext, withTemporalClient } from './context.ts'

const POLL_INTERVAL_MS = 500

/** Thrown if the user interrupts the display. The run continues. */
export class Detached extends Error {
  readonly workflowId: string

  constructor(workflowId: string) {
    super(`${workflowId} continues`)
    this.workflowId = workflowId
  }

  /** Returns the output that tells the user how to watch or stop the run. */
  answer(): { value: object; lines: string[] } {
    const { workflowId } = this
    const follow = `holdfast follow ${quoteShellArg(workflowId)}`
    const stop = /^(failover|failback|rebuild-standby)\//.test(workflowId)
      ? `holdfast abort ${workflowId} --reason <text>`
      : `holdfast cancel ${workflowId}`
    return {
      value: { workflowId, detached: true, follow, stop },
      lines: [`${workflowId} continues without you`, `to watch it: ${follow}`, `to stop it:  ${stop}`],
    }
  }
}

/**
 * Shows the progress of a run until it ends, and returns its result. Rethrows the failure of the run.
 *
 * @throws Detached if the process receives SIGINT or SIGTERM first.
 */
export async function followRun<T>({ output }: CommandContext, handle: WorkflowHandle): Promise<T> {
  const interrupt = listenForInterrupt()
  const stop = new AbortController()
  let ended = false
  const resultRequest = handle.client.connection.withAbortSignal(stop.signal, () => handle.result() as Promise<T>)
  const result = resultRequest.finally(() => {
    ended = true
  })
  result.catch(() => {})
  const settled = result.then(
    () => undefined,
    () => undefined,
  )
  try {
    while (!ended && !interrupt.left()) {
      const view = await Promise.race([queryRunView(handle, stop.signal), settled, interrupt.promise])
      if (typeof view === 'string') output.settled(view)
      else if (view && !ended) showProgress(output, view, await fetchProgressText(handle, output.live))
      await Promise.race([new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS)), settled, interrupt.promise])
    }
    // Show the steps that finished after the last poll.
    if (ended) showFinishedSteps(output, await queryRunView(handle, stop.signal))
  } finally {
    interrupt.end()
    // Cancel pending requests, which would otherwise continue after the connection is closed.
    stop.abort()
  }
  if (!ended) throw new Detached(handle.workflowId)
  return result
}

function listenForInterrupt() {
  let left = false
  let leave = () => {}
  const promise = new Promise<undefined>((resolve) => {
    leave = () => {
      left = true
      resolve(undefined)
    }
  })
  const signals = ['SIGINT', 'SIGTERM'] as const
  for (const signal of signals) process.on(signal, leave)
  return {
    promise,
    left: () => left,
    // Keep the handlers after an interrupt, so that a second signal cannot kill the process before it prints how to watch the run.
    end: () => {
      if (!left) for (const signal of signals) process.off(signal, leave)
    },
  }
}

const NO_WORKER_MESSAGE = 'No worker has taken it yet. To start one: holdfast worker'
/** A running worker answers a query quickly. Without a worker, the server would hold the request for a long time. */
const QUERY_TIMEOUT_MS = 5_000

/** Queries the state of a run. Returns a message for the user if no worker answers, and undefined for any other error or an abort. */
async function queryRunView(handle: WorkflowHandle, stop: AbortSignal): Promise<RunView | string | undefined> {
  const { connection } = handle.client
  try {
    return await connection.withAbortSignal(stop, () =>
      connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => handle.query(viewQuery)),
    )
  } catch (error) {
    const { cause } = error as { cause?: unknown }
    return !stop.aborted && /no poller|deadline/i.test(`${messageOf(error)} ${messageOf(cause)}`) ? NO_WORKER_MESSAGE : undefined
  }
}

/**
 * Returns the progress of the running activities. If the output is not a terminal, returns only activities that wait behind another run.
 */
async function fetchProgressText(handle: WorkflowHandle, live: boolean): Promise<string> {
  try {
    const shown = readActivityProgress(await handle.describe()).filter(({ behind }) => live || behind)
    return shown.map(formatProgress).filter(Boolean).join('; ')
  } catch {
    // Progress is optional, so an error must not fail the command.
    return ''
  }
}

function showProgress(output: CommandContext['output'], view: RunView, progress: string): void {
  showFinishedSteps(output, view)
  output.progress([formatRunPhase(view), progress].filter(Boolean).join(': '))
}

function showFinishedSteps(output: CommandContext['output'], view: RunView | string | undefined): void {
  if (typeof view !== 'object') return
  for (const step of view.steps) if (!['waiting', 'running'].includes(step.status)) output.settled(formatStep(step))
}

export function formatStep({ name, status, seconds, detail }: StepView): string {
  return `  ${status.padEnd(8)} ${name}${seconds === undefined ? '' : ` ${seconds.toFixed(1)} s`}${detail ? `: ${detail}` : ''}`
}

/** Formats the current phase of a run, or the approval or event that it waits for. */
export function formatRunPhase(view: RunView): string {
  if (view.awaiting) return `waiting for you: ${view.awaiting.what}: ${view.awaiting.why} (${view.awaiting.can.join(', ')})`
  if (view.phase === 'approval' && view.plan) {
    return `approval: plan ${view.plan.hash}: ${view.plan.text.join('; ')} (${view.plan.approvals.length} of ${view.plan.needed})`
  }
  if (view.waitsFor) return `${view.phase}: waiting for ${view.waitsFor}`
  const running = view.steps.findLast((step) => step.status === 'running')
  return [view.paused ? 'paused' : view.phase, running?.name].filter(Boolean).join(': ')
}

/**
 * Starts a workflow and follows it to its end. With `detach`, returns only the workflow ID. Rethrows the failure of the run.
 *
 * @throws INPUT_INVALID if the input does not match the workflow's schema.
 * @throws Detached if the user presses Ctrl-C.
 */
export async function runWorkflow<T extends WorkflowType>(
  context: CommandContext,
  type: T,
  input: Record<string, unknown>,
  { detach = false }: { detach?: boolean } = {},
): Promise<{ workflowId: string; result?: WorkflowResult<T> }> {
  // Validate before connecting, so that invalid input is reported even if Temporal is down.
  validateWorkflowInput(type, input)
  return withTemporalClient(context, async (client) => {
    const handle = await startRun(client, type, input)
    const { workflowId } = handle
    if (detach) return { workflowId }
    context.output.note(`Started ${workflowId}`)
    return { workflowId, result: await awaitRunResult<WorkflowResult<T>>(context, handle) }
  })
}

/** Follows a run to its end and returns its result. Sets `context.lacking` if the run ended as degraded. */
export async function awaitRunResult<T>(context: CommandContext, handle: WorkflowHandle): Promise<T & Partial<RunCompletion>> {
  const result = await followRun<T & Partial<RunCompletion>>(context, handle)
  if (result?.recordMissing !== undefined)
    context.output.note(`Done, but the record of the run could not be written: ${result.recordMissing}`)
  if (isDegradedResult(result)) context.lacking = true
  return result
}

/** The retention workflow returns an array with one report per source. */
const isDegradedResult = (result: Partial<RunCompletion> | undefined | Parameters<typeof isRetentionDegraded>[0][]): boolean =>
  Array.isArray(result) ? result.some(isRetentionDegraded) : result?.outcome === 'degraded'
