/**
 * Reads the state and progress of one run from Temporal and, if a worker answers, from the workflow's query handler.
 */
import type { Client, WorkflowExecutionDescription, WorkflowHandle } from '@temporalio/client'
import { defaultPayloadConverter } from '@temporalio/common'
import { refreshPreviewUpdate } from '../../contract/decisions.ts'
import type { UnprotectedSource } from '../../contract/failover.ts'
import { WORKFLOWS } from '../../contract/inputs.ts'
import type { RestoreScope } from '../../contract/restore-scope.ts'
import type { RunPhase } from '../../contract/search-attributes.ts'
import { type RunView, viewQuery } from '../../contract/updates-and-signals.ts'
import { formatBytes, formatDuration } from '../../core/format.ts'
import { formatClientName } from '../../core/person-names.ts'
import { errors, messageOf } from '../../core/errors.ts'
import type { Progress } from '../../core/progress.ts'
import { type Failure, toFailure } from './convert-failure.ts'
import { readInterruptedAttempt, toAttemptFailure } from './interrupted-attempt.ts'
import type { WarmStandbyState } from '../../contract/warm-standby.ts'
import type { SampleRows } from '../../contract/table-preview.ts'

/** A run as Temporal lists it. */
export interface RunListing {
  workflowId: string
  /** Temporal's ID of the execution. A later run can have the same workflow ID. */
  runId?: string
  type: string
  /** The current phase, or the last phase that the run reached. */
  phase?: RunPhase
  /** The name of the source or failover group that the run works on. */
  subject?: string
  /** True for a restore that replaces the live data. */
  isInPlace?: boolean
  /** The scope and the destination of a restore. */
  restore?: RestoreScope
  /** Set by a switch whose new primary has no standby. */
  unprotected?: UnprotectedSource
  /** Set by a run that has updated or promoted a warm standby. */
  warmStandby?: WarmStandbyState
  startedAt: string
  endedAt?: string
  outcome: 'running' | 'waiting' | 'success' | 'degraded' | 'failed' | 'cancelled' | 'skipped'
  /**
   * The cause of an attempt that an outage has interrupted. Such an attempt is listed as ended, although its workflow
   * may be open. Use this field instead of the workflow's result, which would wait for the last attempt.
   */
  failure?: Failure
  /** The ISO time at which this run, or its parent, retries after an outage. */
  nextAttemptAt?: string
}

/** The user, schedule or parent run that started a run, and the reason. */
export interface RunOrigin {
  /**
   * The user, or else the identity of the Temporal client. Absent for most runs that a schedule or a parent run
   * started.
   */
  startedBy?: string
  reason?: string
  /** The ID of the schedule that started the run. */
  schedule?: string
  /** The workflow ID of the parent run. */
  parent?: string
}

/** The state of one run. Times are in ISO 8601 format. */
export interface RunDescription extends Pick<RunListing, 'workflowId' | 'type' | 'startedAt' | 'endedAt'> {
  /** Temporal's ID of this execution, which also identifies its report. */
  runId?: string
  /** The Temporal status, such as RUNNING, COMPLETED or FAILED. */
  status: string
  /** The workflow input. */
  input?: Record<string, unknown>
  origin?: RunOrigin
  failure?: Failure
  /** Set while a scheduled run waits for the end of an outage. `nextAttemptAt` is absent if its schedule is paused. */
  lastAttempt?: { outcome: 'failed' | 'degraded'; failure: Failure; nextAttemptAt?: string }
  /** The workflow result, with the shape that src/contract/results.ts defines for the type. */
  result?: unknown
  /** Sample rows of a table restore. Only the server adds them, for a user who may see rows. */
  samples?: SampleRows[]
  /** The progress of the running activities, including the activities of child runs. */
  progress?: ActivityProgress[]
  view?: RunView
  /** The reason why the run's steps (`view`) could not be queried. Usually no worker answered. */
  viewProblem?: string
}

/**
 * The timeout of a workflow query. A running worker answers a query quickly. Without a worker, the server would hold
 * the request for 30 seconds.
 */
const QUERY_TIMEOUT_MS = 10_000

/**
 * Returns the state of the run with this workflow ID. If no worker answers, the result lacks the run's steps (`view`).
 *
 * @throws NOT_FOUND if the workflow is not a Holdfast run.
 * @throws WorkflowNotFoundError if the ID is unknown.
 */
export async function describeRun(client: Client, run: string): Promise<RunDescription> {
  const handle = client.workflow.getHandle(run)
  const description = await handle.describe()
  const { status, type, startTime, closeTime } = description
  requireHoldfastRun(type, run)
  const isRunning = status.name === 'RUNNING'
  const [end, { view, viewProblem }, start, pending] = await Promise.all([
    isRunning ? readLastAttempt(client, description) : readOutcome(handle),
    queryView(client, handle),
    readStart(client, description),
    isRunning ? readProgressWithChildren(client, description) : [],
  ])
  const times = { startedAt: startTime.toISOString(), endedAt: closeTime?.toISOString() }
  const progress = pending.length > 0 ? pending : undefined
  const state = {
    ...start,
    ...times,
    ...end,
    progress,
    view: view && !isRunning ? toEndedView(view) : view,
    viewProblem,
  }
  return { workflowId: run, runId: description.runId, type, status: status.name, ...state }
}

/**
 * Checks that a workflow is a Holdfast run. Rejects internal lock workflows and workflows of other applications in the
 * namespace.
 *
 * @throws NOT_FOUND if `type` is not a public Holdfast workflow.
 */
export function requireHoldfastRun(type: string, workflowId: string): void {
  if (Object.hasOwn(WORKFLOWS, type)) return
  throw errors.notFound(`${workflowId} is not a Holdfast run`, { object: workflowId, next: 'holdfast status' })
}

/**
 * A preview that is younger than this is not computed again. Without this limit, each new preview would cause a reload
 * and another one.
 */
const PREVIEW_MAX_AGE_MS = 10_000
const PREVIEW_TIMEOUT_MS = 4_000

/**
 * Like {@link describeRun}, but first computes the preview of a waiting request again. If that takes longer than a few
 * seconds, it continues in the background, and the result has the previous preview with its time.
 */
export async function describeRunNow(client: Client, run: string): Promise<RunDescription> {
  const description = await describeRun(client, run)
  const decision = description.view?.decision
  if (!decision || Date.now() - Date.parse(decision.refreshedAt) < PREVIEW_MAX_AGE_MS) return description
  const refresh = () => client.workflow.getHandle(run).executeUpdate(refreshPreviewUpdate)
  return client.withDeadline(Date.now() + PREVIEW_TIMEOUT_MS, refresh).then(
    () => describeRun(client, run),
    () => description,
  )
}

/**
 * Removes all pending work from the view of an ended run. A run that was terminated or timed out could not do that
 * itself.
 */
function toEndedView({ decision: _, awaiting: __, blockedBy: ___, ...view }: RunView): RunView {
  return {
    ...view,
    paused: false,
    isCancellable: undefined,
    steps: view.steps.map((step) => (step.status === 'running' ? { ...step, status: 'stopped' } : step)),
  }
}

/** Reads the input and the origin of a run from the first event of its history. */
export async function readStart(
  { connection, options }: Client,
  run: WorkflowExecutionDescription,
): Promise<Pick<RunDescription, 'input' | 'origin'>> {
  const request = { namespace: options.namespace, execution: { workflowId: run.workflowId }, maximumPageSize: 1 }
  const { history } = await connection.workflowService.getWorkflowExecutionHistory(request)
  const started = history?.events?.[0]?.workflowExecutionStartedEventAttributes
  const [payload] = started?.input?.payloads ?? []
  const input: Record<string, unknown> | undefined = payload ? defaultPayloadConverter.fromPayload(payload) : undefined
  const firstText = (...values: unknown[]) =>
    values.find((value): value is string => typeof value === 'string' && value !== '')
  const schedule = firstText(run.searchAttributes['TemporalScheduledById']?.[0])
  const parent = firstText(run.parentExecution?.workflowId)
  const clientName = !schedule && !parent && started?.identity && formatClientName(started.identity)
  const startedBy = firstText(input?.['requestedBy'], run.memo?.['startedBy'], clientName)
  return {
    input,
    origin: { startedBy, reason: firstText(input?.['reason'], input?.['description']), schedule, parent },
  }
}

async function readProgressWithChildren(
  client: Client,
  run: WorkflowExecutionDescription,
): Promise<ActivityProgress[]> {
  const children = (run.raw.pendingChildren ?? []).map(async ({ workflowId }) => {
    // A child that was requested but has not started yet cannot be described.
    const child = await client.workflow
      .getHandle(workflowId ?? '')
      .describe()
      .catch(() => undefined)
    return child ? readProgressWithChildren(client, child) : []
  })
  return [...readActivityProgress(run), ...(await Promise.all(children)).flat()]
}

async function readLastAttempt(
  client: Client,
  run: WorkflowExecutionDescription,
): Promise<Pick<RunDescription, 'lastAttempt'>> {
  const attempt = readInterruptedAttempt(run)
  if (attempt?.runId !== run.runId) return {}
  const schedule = client.schedule.getHandle(String(run.searchAttributes['TemporalScheduledById']?.[0]))
  const isPaused = (await schedule.describe().catch(() => undefined))?.state.paused
  const nextAttemptAt = isPaused ? undefined : attempt.nextAttemptAt
  return { lastAttempt: { outcome: attempt.outcome, failure: toAttemptFailure(attempt), nextAttemptAt } }
}

/** Reads the result or failure from the workflow history, which needs no worker. */
async function readOutcome(handle: WorkflowHandle): Promise<Pick<RunDescription, 'failure' | 'result'>> {
  try {
    return { result: await handle.result() }
  } catch (error) {
    return { failure: toFailure(error) }
  }
}

async function queryView(
  { connection }: Client,
  handle: WorkflowHandle,
): Promise<Pick<RunDescription, 'view' | 'viewProblem'>> {
  try {
    return { view: await connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => handle.query(viewQuery)) }
  } catch (error) {
    return { viewProblem: messageOf(error) }
  }
}

type ActivityProgress = Partial<Pick<Progress, 'phase' | 'bytes' | 'totalBytes' | 'behind'> & { secondsLeft: number }>

/** Decodes the progress from the last heartbeat of each pending activity. */
export function readActivityProgress({ raw }: Pick<WorkflowExecutionDescription, 'raw'>): ActivityProgress[] {
  return (raw.pendingActivities ?? []).flatMap(({ heartbeatDetails }) => {
    const data = heartbeatDetails?.payloads?.[0]?.data
    return data ? [JSON.parse(Buffer.from(data).toString('utf8')) as ActivityProgress] : []
  })
}

/** Formats the progress of an activity: its phase, the processed bytes, and any other runs that it is waiting for. */
export function formatProgress(progress: ActivityProgress): string {
  const { phase, behind } = progress
  return [phase, formatAmount(progress), behind && `behind ${behind.join(', ')}`].filter(Boolean).join(' ')
}

/** Formats the processed bytes of an activity, with the total and the remaining time if they are known. */
export function formatAmount({ bytes, totalBytes, secondsLeft }: ActivityProgress): string {
  if (bytes === undefined) return ''
  const total = totalBytes ? ` of about ${formatBytes(totalBytes)}` : ''
  return `${formatBytes(bytes)}${total}${secondsLeft === undefined ? '' : `, about ${formatDuration(secondsLeft)} left`}`
}
