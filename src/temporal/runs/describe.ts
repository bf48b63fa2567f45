/** Reads the state and progress of one run from Temporal and, if a worker answers, from the workflow's query handler. */
import type { Client, WorkflowExecutionDescription, WorkflowHandle } from '@temporalio/client'
import { defaultPayloadConverter } from '@temporalio/common'
import { type RunView, viewQuery } from '../../contract/updates-and-signals.ts'
import { formatBytes } from '../../core/format.ts'
import { messageOf } from '../../core/errors.ts'
import type { Progress } from '../../core/progress.ts'
import { type Failure, toFailure } from './convert-failure.ts'
import { requireHoldfastRun } from './control.ts'

/** A run as Temporal lists it. */
export interface RunListing {
  workflowId: string
  type: string
  /** The current phase, or the last phase that the run reached. */
  phase?: string
  /** The name of the source or failover group that the run works on. */
  subject?: string
  startedAt: string
  endedAt?: string
  outcome: 'running' | 'waiting' | 'success' | 'degraded' | 'failed' | 'cancelled' | 'skipped'
}

/** The state of one run. Times are in ISO 8601 format. */
export interface RunDescription extends Pick<RunListing, 'workflowId' | 'type' | 'startedAt' | 'endedAt'> {
  /** The Temporal status, such as RUNNING, COMPLETED or FAILED. */
  status: string
  /** The workflow input. */
  input?: Record<string, unknown>
  failure?: Failure
  /** The workflow result, with the shape that src/contract/results.ts defines for the type. */
  result?: unknown
  /** The progress of the running activities. */
  progress?: ActivityProgress[]
  view?: RunView
  /** The reason why the run's steps (`view`) could not be queried. Usually no worker answered. */
  viewProblem?: string
}

/**
 * The timeout of a workflow query. A running worker answers a query quickly. Without a worker, the server would hold the request for 30
 * seconds.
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
  const pending = readActivityProgress(description)
  const progress = pending.length > 0 ? pending : undefined
  const [end, view, input] = await Promise.all([
    status.name === 'RUNNING' ? {} : readOutcome(handle),
    queryView(client, handle),
    readInput(client, run),
  ])
  const times = { startedAt: startTime.toISOString(), endedAt: closeTime?.toISOString() }
  return { workflowId: run, type, status: status.name, input, ...times, ...end, progress, ...view }
}

async function readInput({ connection, options }: Client, workflowId: string): Promise<Record<string, unknown> | undefined> {
  const request = { namespace: options.namespace, execution: { workflowId }, maximumPageSize: 1 }
  const { history } = await connection.workflowService.getWorkflowExecutionHistory(request)
  const [payload] = history?.events?.[0]?.workflowExecutionStartedEventAttributes?.input?.payloads ?? []
  return payload ? defaultPayloadConverter.fromPayload(payload) : undefined
}

/** Reads the result or failure from the workflow history, which needs no worker. */
async function readOutcome(handle: WorkflowHandle): Promise<Pick<RunDescription, 'failure' | 'result'>> {
  try {
    return { result: await handle.result() }
  } catch (error) {
    return { failure: toFailure(error) }
  }
}

async function queryView({ connection }: Client, handle: WorkflowHandle): Promise<Pick<RunDescription, 'view' | 'viewProblem'>> {
  try {
    return { view: await connection.withDeadline(Date.now() + QUERY_TIMEOUT_MS, () => handle.query(viewQuery)) }
  } catch (error) {
    return { viewProblem: messageOf(error) }
  }
}

export type ActivityProgress = Partial<Pick<Progress, 'phase' | 'bytes' | 'totalBytes' | 'behind'>>

/** Decodes the progress from the last heartbeat of each pending activity. */
export function readActivityProgress({ raw }: Pick<WorkflowExecutionDescription, 'raw'>): ActivityProgress[] {
  return (raw.pendingActivities ?? []).flatMap(({ heartbeatDetails }) => {
    const data = heartbeatDetails?.payloads?.[0]?.data
    return data ? [JSON.parse(Buffer.from(data).toString('utf8')) as ActivityProgress] : []
  })
}

/** Formats the progress of an activity: its phase, the processed bytes, and any other runs that it is waiting for. */
export function formatProgress({ phase, bytes, totalBytes, behind }: ActivityProgress): string {
  const total = totalBytes ? ` of about ${formatBytes(totalBytes)}` : ''
  const amount = bytes === undefined ? '' : `${formatBytes(bytes)}${total}`
  return [phase, amount, behind && `behind ${behind.join(', ')}`].filter(Boolean).join(' ')
}
