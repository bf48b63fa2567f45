/**
 * Starts a run and shows its progress until it ends. Ctrl-C stops only the display, except at the prompt for a
 * confirmation.
 */
import { readSamples } from '../restore/tables/sample-file.ts'
import { setTimeout as delay } from 'node:timers/promises'
import { ServiceError, type WorkflowExecutionDescription, type WorkflowHandle } from '@temporalio/client'
import { readConfigSummary } from '../config/temporal-endpoint.ts'
import { DRILL_WAITING_PHASES } from '../contract/drills.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import { getStepTitle } from '../contract/steps.ts'
import { type RunCompletion, type RunView, type StepView, viewQuery } from '../contract/updates-and-signals.ts'
import { listRunCommands } from '../contract/run-commands.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { errors, messageOf } from '../core/errors.ts'
import { isRetentionDegraded } from '../core/retention/retention-policy.ts'
import type { OpenedServices } from '../history/opened-services.ts'
import { startRun, validateWorkflowInput } from '../temporal/runs/control.ts'
import { toFailure } from '../temporal/runs/convert-failure.ts'
import { formatProgress, readActivityProgress } from '../temporal/runs/describe.ts'
import { formatDecision } from '../results/format-decision.ts'
import { formatWorkflowResult } from '../results/format-result.ts'
import { describeMissingWorkers } from '../temporal/runs/missing-workers.ts'
import { askForConfirmation } from './confirm.ts'
import {
  type CommandContext,
  Detached,
  getCurrentUser,
  loadCommandConfig,
  selectCommandTemporal,
  withClientOf,
} from './context.ts'
import type { CommandOutput } from './output.ts'
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import type { Lines } from '../results/summarize-result.ts'
import { STOP_SIGNALS } from '../util/process/stop-signals.ts'

const POLL_INTERVAL_MS = 500
/** While the history of a run does not grow, the poll interval rises to the workers' heartbeat interval. */
const MAX_POLL_INTERVAL_MS = 2_000
const WORKER_CHECK_INTERVAL_MS = 3_000
/** An unchanged run is still queried this often, to notice that its worker is gone. */
const VIEW_MAX_AGE_MS = 10_000
/** The timeout of a workflow query. Without a worker, the server would hold the request for a long time. */
const QUERY_TIMEOUT_MS = 5_000
const NO_WORKER_HINT =
  'The run waits, because Temporal lists no worker. Start holdfast up, or with a Temporal server of your own, holdfast worker'
const NO_ANSWER_HINT =
  'The progress of the run is unknown, because the query for it got no answer in time. Still waiting'

/**
 * Starts a workflow, follows it to its end and returns its result. Rethrows the failure of the run.
 *
 * @throws INPUT_INVALID if the input does not match the workflow's schema.
 * @throws NOT_FOUND if the input has an unknown name. No run is started then.
 * @throws Detached if the user presses Ctrl-C.
 */
export function runWorkflow<T extends WorkflowType>(context: CommandContext, type: T, input: Record<string, unknown>) {
  return withStartedRun(context, type, input, (handle) => {
    context.output.note(`Started ${handle.workflowId}`)
    return followRun<WorkflowResult<T>>(context, handle)
  })
}

/**
 * Like {@link runWorkflow}, but also prints the result. With `detach`, prints only the workflow ID and returns
 * undefined.
 */
export async function runAndPrint<T extends WorkflowType>(
  context: CommandContext,
  type: T,
  input: Record<string, unknown>,
  { detach, format }: { detach?: boolean; format?: (result: WorkflowResult<T>) => Lines } = {},
): Promise<WorkflowResult<T> | undefined> {
  if (detach) {
    await withStartedRun(context, type, input, async ({ workflowId }) =>
      context.output.result({ workflowId }, [workflowId]),
    )
    return undefined
  }
  const finished = await runWorkflow(context, type, input)
  const result = type === 'copyBack' ? { ...finished, samples: await readSamples(finished) } : finished
  context.output.result(result, format ? format(result) : formatWorkflowResult(type, result))
  return result
}

async function withStartedRun<R>(
  context: CommandContext,
  type: WorkflowType,
  input: Record<string, unknown>,
  use: (handle: WorkflowHandle) => Promise<R>,
): Promise<R> {
  // Validate before connecting, so that invalid input is reported even if Temporal is down.
  validateWorkflowInput(type, input)
  const summary = await readConfigSummary(context.options.config).catch(() => undefined)
  const endpoint = summary
    ? await selectCommandTemporal(context.options.config, summary.endpoint)
    : (await loadCommandConfig(context)).temporal

  // Scripts wait for a plain backup, whose only name is checked without loading the configuration and the repository
  // code.
  const isChecked =
    type === 'backup' && input['repository'] === undefined && summary?.sources.includes(String(input['source']))
  if (!isChecked) await checkRequest(context, type, input)

  const startedBy = context.actor ?? getCurrentUser()
  return withClientOf(endpoint, async (client) => use(await startRun(client, type, input, { startedBy })))
}

async function checkRequest(context: CommandContext, type: WorkflowType, input: object): Promise<void> {
  // A machine that only starts runs needs nothing but the address of Temporal in its configuration.
  const config = await loadCommandConfig(context)
  if (Object.keys({ ...config.sources, ...config.failoverGroups }).length === 0) return

  // Most requests need no repository, so the services are opened on first use.
  const { checkRunRequest } = await import('../temporal/runs/check-request.ts')
  let services: OpenedServices | Promise<OpenedServices> | undefined
  const catalog = async (repository: string) => {
    services ??= context.wiring.openServices(config)
    return (await services).catalog(repository)
  }
  try {
    await checkRunRequest({ catalog }, config, type, input)
  } finally {
    // Not awaited, because a silent repository may never finish opening.
    Promise.resolve(services)
      .then((opened) => opened?.close())
      .catch(() => {})
  }
}

/**
 * Shows the progress of a run until it ends, and returns its result. Rethrows the failure of the run, and sets
 * `context.isDegraded` if the run ended as degraded.
 *
 * @throws Detached if the process receives a stop signal first.
 * @throws EarlyExit if the run needs a confirmation and does not get it.
 */
export async function followRun<T>(context: CommandContext, handle: WorkflowHandle): Promise<T> {
  const result = await showProgressUntilEnd(context, handle).catch((error: unknown) => {
    const { code, message } = toFailure(error)
    if (!(error instanceof ServiceError) || code !== 'TEMPORAL_UNREACHABLE') throw error
    throw errors.temporalUnreachable(message, {
      next: `the run continues when Temporal is back: holdfast run follow ${handle.workflowId}`,
    })
  })
  const { recordMissing, outcome } = (result ?? {}) as Partial<RunCompletion>
  if (recordMissing !== undefined)
    context.output.note(
      `The run finished, but its audit record is delayed until a repository accepts it: ${recordMissing}`,
    )
  // The retention workflow returns an array with one report per source.
  if (Array.isArray(result) ? result.some(isRetentionDegraded) : outcome === 'degraded') context.isDegraded = true
  return result as T
}

async function showProgressUntilEnd(context: CommandContext, handle: WorkflowHandle): Promise<unknown> {
  const { output } = context
  const requests = new AbortController()
  const stopped = Promise.withResolvers<undefined>()
  let hasEnded = false
  let isInterrupted = false
  // Identifies the request for approval that was printed last.
  let shownExpiry: string | undefined
  let shownCommands = ''
  let workersCheckedAt = Date.now()
  const onEnd = () => {
    hasEnded = true
    stopped.resolve(undefined)
  }
  const onInterrupt = () => {
    isInterrupted = true
    stopped.resolve(undefined)
  }
  for (const signal of STOP_SIGNALS) process.on(signal, onInterrupt)
  const result = handle.client.connection.withAbortSignal(requests.signal, () => handle.result())
  result.then(onEnd, onEnd)
  const poll = createRunPoller(handle, requests.signal)
  try {
    while (!hasEnded && !isInterrupted) {
      const { view, description } = (await Promise.race([poll(), stopped.promise])) ?? {}
      if (view === 'unanswered') {
        const hint = await Promise.race([explainUnansweredQuery(handle, requests.signal), stopped.promise])
        if (hint) output.settled(hint)
      } else if (view?.decision?.kind === 'confirmation' && !hasEnded)
        await askForConfirmation(context, handle, view.decision)
      else if (view && !hasEnded) {
        if (view.decision && view.decision.expiresAt !== shownExpiry)
          output.note(formatDecision(view.decision).join('\n'))
        shownExpiry = view.decision?.expiresAt
        const progress = description && formatActivityProgress(description, output.live)
        showFinishedSteps(output, view)
        if (description && Date.now() - workersCheckedAt > WORKER_CHECK_INTERVAL_MS) {
          workersCheckedAt = Date.now()
          for (const line of await describeMissingWorkers(handle, Date.now(), description).catch(() => []))
            output.settled(line)
        }
        const commands = formatRunCommands(listRunCommands(handle.workflowId, view)).join('\n')
        if (commands !== '' && commands !== shownCommands) output.note(commands)
        shownCommands = commands
        const line = [formatRunPhase(view, { hasPhaseName: output.live }), progress].filter(Boolean).join(': ')
        if (line) output.progress(line)
      }
    }
    if (!hasEnded) throw new Detached(handle.workflowId)
    // Show the steps that finished after the last poll.
    const finalView = (await readFinalSteps(handle)) ?? (await queryRunView(handle, requests.signal))
    if (typeof finalView === 'object') showFinishedSteps(output, finalView)
    return result
  } finally {
    // Keep the handlers after an interrupt, so that a second signal cannot kill the process before it prints how to
    // watch the run.
    if (!isInterrupted) for (const signal of STOP_SIGNALS) process.off(signal, onInterrupt)
    // Cancel pending requests and the timer, which would otherwise delay the exit of the process.
    requests.abort()
  }
}

/**
 * Returns a function that waits, and then reads the state of a run. A query costs Temporal and a worker much more than a
 * description does, and its answer changes only with the history, so the last answer is reused.
 */
function createRunPoller(handle: WorkflowHandle, signal: AbortSignal) {
  const { connection } = handle.client
  const describe = () => connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => handle.describe())
  let intervalMs = POLL_INTERVAL_MS
  let last: { position?: string; view?: Awaited<ReturnType<typeof queryRunView>>; at: number } = { at: 0 }
  return async () => {
    // The first poll waits too, so that it does not compete with the start of the run.
    await delay(intervalMs, undefined, { signal })

    // Progress is optional, so an error must not fail the command.
    const description = await connection.withAbortSignal(signal, describe).catch(() => undefined)
    const position = description && `${description.runId} ${description.historyLength}`
    const isUnchanged = position !== undefined && position === last.position && typeof last.view === 'object'
    intervalMs = isUnchanged ? Math.min(1.5 * intervalMs, MAX_POLL_INTERVAL_MS) : POLL_INTERVAL_MS
    if (!isUnchanged || Date.now() - last.at > VIEW_MAX_AGE_MS)
      last = { position, view: await queryRunView(handle, signal), at: Date.now() }
    return { view: last.view, description }
  }
}

/** Returns the steps that an ended run has left in its memo, or undefined if it has left none or the request fails. */
async function readFinalSteps(handle: WorkflowHandle): Promise<Pick<RunView, 'steps'> | undefined> {
  const steps = (await handle.describe().catch(() => undefined))?.memo?.['steps']
  return Array.isArray(steps) ? { steps } : undefined
}

async function explainUnansweredQuery({ client }: WorkflowHandle, signal: AbortSignal): Promise<string> {
  // Imported lazily, because it loads the registry of the drivers.
  const { probeWorkers } = await import('../temporal/task-queues.ts')
  const probe = () => probeWorkers(client, client.options.namespace, CONTROL_QUEUE)
  return (await client.connection.withAbortSignal(signal, probe)) === 'no' ? NO_WORKER_HINT : NO_ANSWER_HINT
}

/**
 * Queries the state of a run. Returns `'unanswered'` after a timeout, and undefined if the query is aborted or
 * fails otherwise.
 */
async function queryRunView(handle: WorkflowHandle, signal: AbortSignal): Promise<RunView | 'unanswered' | undefined> {
  const { connection } = handle.client
  try {
    const query = () => connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => handle.query(viewQuery))
    return await connection.withAbortSignal(signal, query)
  } catch (error) {
    const { cause } = error as { cause?: unknown }
    return !signal.aborted && /no poller|deadline/i.test(`${messageOf(error)} ${messageOf(cause)}`)
      ? 'unanswered'
      : undefined
  }
}

/**
 * Returns the progress of the running activities as text. If the output is not a terminal, includes only activities
 * that are waiting for another run.
 */
function formatActivityProgress(description: WorkflowExecutionDescription, live: boolean): string {
  try {
    const shown = readActivityProgress(description).filter(({ behind }) => live || behind)
    return shown.map(formatProgress).filter(Boolean).join('; ')
  } catch {
    // A heartbeat that is not JSON must not fail the command.
    return ''
  }
}

function showFinishedSteps(output: CommandOutput, view: Pick<RunView, 'steps'>): void {
  for (const step of view.steps) if (!['waiting', 'running'].includes(step.status)) output.settled(formatStep(step))
}

/** Formats one step of a run, with its duration and detail. */
export function formatStep({ status, seconds, detail, ...step }: StepView): string {
  if (step.id === 'note') return `  note: ${detail}`
  return `  ${status.padEnd(8)} ${getStepTitle(step)}${seconds === undefined ? '' : ` ${seconds.toFixed(1)} s`}${detail ? `: ${detail}` : ''}`
}

/** Formats the commands that a run accepts now. Returns no lines if there are none. */
export const formatRunCommands = (commands: string[]): string[] =>
  commands.length > 0 ? ['Possible now:', ...commands.map((command) => `  ${command}`)] : []

/**
 * Formats the current phase of a run, or the approval or event that it waits for.
 *
 * @param hasPhaseName - If false, a step is shown without the name of its phase, and the text is empty between steps.
 */
export function formatRunPhase(view: RunView, { hasPhaseName = true } = {}): string {
  if (view.decision?.kind === 'confirmation') return 'waiting for a confirmation'
  if (view.awaiting)
    return `waiting for you: ${view.awaiting.subject}: ${view.awaiting.reason} (${view.awaiting.actions.join(', ')})`
  if ((view.phase === 'approval' || view.decision) && view.plan) {
    return `approval: plan ${view.plan.hash}: ${view.plan.text.join('; ')} (${view.plan.approvals.length} of ${view.plan.requiredApprovals})`
  }
  if (view.blockedBy) return `${view.phase}: waiting for ${view.blockedBy}`
  const running = view.steps.findLast((step) => step.status === 'running')
  if (running?.detail && DRILL_WAITING_PHASES.includes(view.phase)) return `${getStepTitle(running)}: ${running.detail}`
  return [view.paused ? 'paused' : hasPhaseName && view.phase, running && getStepTitle(running)]
    .filter(Boolean)
    .join(': ')
}
