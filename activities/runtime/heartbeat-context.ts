/**
 * Provides cancellation, heartbeats, progress reporting and checkpoints to drivers, so that drivers do not depend on
 * Temporal.
 */
import { AsyncLocalStorage } from 'node:async_hooks'
import { Context } from '@temporalio/activity'
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { hostOfQueue, isDataWorker } from '../../src/contract/queues-and-roles.ts'
import { type Artifact, artifactSchema } from '../../src/core/records/schemas.ts'
import type { DriverContext, Progress } from '../../src/core/progress.ts'
import { currentWatchdog } from '../../src/util/concurrency/watchdog.ts'
import { estimateCompletion, notePhase } from './estimate-completion.ts'
import { requireCurrentAttempt } from './stale-attempt.ts'

/** The context of one activity attempt. */
export interface AttemptContext extends DriverContext {
  readonly attempt: number
  /** True if Temporal does not retry the activity after this attempt. */
  readonly isLastAttempt?: boolean
  readonly workflowId: string
  readonly runId: string
  /**
   * The host whose task queue runs this activity. Files that the activity creates are on this host. Undefined on a
   * shared queue.
   */
  readonly host: string | undefined
  /** The checkpoint that an earlier attempt of this activity saved. */
  readonly checkpoint: Artifact | undefined
  /** Saves a checkpoint from which the next attempt can resume. */
  saveCheckpoint(checkpoint: Artifact): void
  /**
   * Throws CANCELLED if Temporal no longer waits for this attempt. Call this method right before an action that must
   * not happen twice.
   */
  requireCurrent(): Promise<void>
}

/** Returns the configured host whose task queue runs the activity, or undefined on a control or data worker. */
export function getActivityHost(): string | undefined {
  const host = hostOfQueue(Context.current().info.taskQueue)
  return isDataWorker(host) ? undefined : host
}

/** Runs `body` with the context that drivers need, and sends its latest progress with each heartbeat. */
export async function withProgress<T>(body: (context: AttemptContext) => Promise<T>): Promise<T> {
  const activity = Context.current()
  const watchdog = currentWatchdog()
  const context: AttemptContext = {
    signal: watchdog ? AbortSignal.any([activity.cancellationSignal, watchdog.signal]) : activity.cancellationSignal,
    // Bound, because a callback of a shared socket runs in the async context of the code that opened the socket.
    onProgress: AsyncLocalStorage.bind((progress: Progress) => reportProgress(activity, progress)),
    attempt: activity.info.attempt,
    isLastAttempt: activity.info.attempt >= (activity.info.retryPolicy?.maximumAttempts || Number.POSITIVE_INFINITY),
    workflowId: activity.info.workflowExecution?.workflowId ?? '',
    runId: activity.info.workflowExecution?.runId ?? '',
    host: getActivityHost(),
    checkpoint: loadCheckpoint(activity),
    saveCheckpoint: (checkpoint) => saveCheckpoint(activity, checkpoint),
    requireCurrent: () => requireCurrentAttempt(activity),
  }
  return withHeartbeats(activity, () => body(context))
}

/**
 * Wraps a function as an activity. The function receives the activity's input and the context of the current attempt.
 */
export const withContext =
  <Input, Result>(body: (input: Input, context: AttemptContext) => Promise<Result>) =>
  (input: Input): Promise<Result> =>
    withProgress((context) => body(input, context))

const HEARTBEAT_INTERVAL_MS = 1_000
const progressByActivity = new WeakMap<Context, Progress>()

/**
 * The byte and part counts that each activity last reported, by phase. Used to distinguish real progress from a
 * repeated report.
 */
const amountsByActivity = new WeakMap<Context, Map<string, string>>()
const MAX_REMEMBERED_PHASES = 1_000

/**
 * Records an activity's progress for its next heartbeats. A new phase or a changed count also resets the stall
 * watchdog; a repeated report does not.
 */
export function reportProgress(activity: Context, progress: Progress): void {
  progressByActivity.set(activity, progress)
  notePhase(activity, progress)
  const byPhase = amountsByActivity.get(activity) ?? new Map<string, string>()
  amountsByActivity.set(activity, byPhase)
  const amount = `${progress.bytes} ${progress.parts}`
  if (byPhase.get(progress.phase) === amount) return
  if (byPhase.size >= MAX_REMEMBERED_PHASES) byPhase.clear()
  byPhase.set(progress.phase, amount)
  currentWatchdog()?.noteProgress()
}

/** Returns the progress that the activity reported last. */
export const latestProgress = (activity: Context): Progress | undefined => progressByActivity.get(activity)

const checkpoints = new WeakMap<Context, Artifact>()

/** Adds a checkpoint to all further heartbeats. Temporal passes the last heartbeat to the next attempt. */
function saveCheckpoint(activity: Context, checkpoint: Artifact): void {
  checkpoints.set(activity, checkpoint)
  sendHeartbeat(activity)
}

/**
 * Returns the checkpoint that an earlier attempt saved. Also adds the checkpoint to this attempt's heartbeats, so that
 * the checkpoint is not lost if this attempt fails early.
 */
function loadCheckpoint(activity: Context): Artifact | undefined {
  const details = activity.info.heartbeatDetails as { checkpoint?: unknown } | undefined
  const { data } = artifactSchema.safeParse(details?.checkpoint)
  if (data && !checkpoints.has(activity)) checkpoints.set(activity, data)
  return data
}

function sendHeartbeat(activity: Context): void {
  const checkpoint = checkpoints.get(activity)
  const progress = progressByActivity.get(activity)
  activity.heartbeat({ ...progress, ...estimateCompletion(activity, progress), ...(checkpoint && { checkpoint }) })
}

const conditions = new WeakMap<Context, () => boolean>()

/** Makes the periodic heartbeats of an activity depend on `isDue`, which is called once a second. */
export function setHeartbeatCondition(activity: Context, isDue: () => boolean): void {
  conditions.set(activity, isDue)
}

/** Sends heartbeats until `body` settles. Nested calls do not start a second timer. */
async function withHeartbeats<T>(activity: Context, body: () => Promise<T>): Promise<T> {
  if (progressByActivity.has(activity)) return body()
  reportProgress(activity, { phase: 'starting' })
  // Each heartbeat is a database write in Temporal, and most activities end before the first interval.
  if (loadCheckpoint(activity)) sendHeartbeat(activity)
  const timer = setInterval(() => {
    if (conditions.get(activity)?.() ?? true) sendHeartbeat(activity)
  }, HEARTBEAT_INTERVAL_MS)
  try {
    return await body()
  } finally {
    clearInterval(timer)
  }
}

/**
 * Sends heartbeats for every activity, even if the activity reports no progress. Heartbeats deliver cancellation and
 * let Temporal detect a dead worker.
 */
export class HeartbeatInterceptor implements ActivityInboundCallsInterceptor {
  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    return withHeartbeats(Context.current(), () => next(input))
  }
}
