/** Connects an activity to a driver, which is independent of Temporal: cancellation, heartbeats, progress and checkpoints. */
import { AsyncLocalStorage } from 'node:async_hooks'
import { Context } from '@temporalio/activity'
import { hostOfQueue } from '../src/contract/vocabulary.ts'
import type { Artifact } from '../src/core/records.ts'
import type { DriverContext, Progress } from '../src/drivers/driver.ts'
import { currentWatchdog } from '../src/process/watchdog.ts'
import { withHeartbeats, saveCheckpoint, loadCheckpoint, reportProgress } from './heartbeat.ts'
import { requireCurrentAttempt } from './straggler.ts'

/** The context of one activity attempt. */
export interface AttemptContext extends DriverContext {
  readonly attempt: number
  readonly workflowId: string
  readonly runId: string
  /** The host of this activity's task queue, which has any files that the activity creates. Undefined on a shared queue. */
  readonly host: string | undefined
  /** The checkpoint that an earlier attempt of this activity saved. */
  readonly checkpoint: Artifact | undefined
  /** Saves a checkpoint from which the next attempt can resume. */
  keep(checkpoint: Artifact): void
  /** Throws CANCELLED if this attempt is stale. Call it right before an action that must not happen twice. */
  requireCurrent(): Promise<void>
}

/** Returns the host of the current activity's task queue, or undefined on a shared queue. */
export const getActivityHost = (): string | undefined => hostOfQueue(Context.current().info.taskQueue)

/** Runs `body` with the context that drivers need, and sends its latest progress with each heartbeat. */
export async function withProgress<T>(body: (context: AttemptContext) => Promise<T>): Promise<T> {
  const activity = Context.current()
  const watchdog = currentWatchdog()
  const context: AttemptContext = {
    signal: watchdog ? AbortSignal.any([activity.cancellationSignal, watchdog.signal]) : activity.cancellationSignal,
    // Bound, because a callback of a shared socket runs in the async context of the code that opened the socket.
    onProgress: AsyncLocalStorage.bind((progress: Progress) => reportProgress(activity, progress)),
    attempt: activity.info.attempt,
    workflowId: activity.info.workflowExecution?.workflowId ?? '',
    runId: activity.info.workflowExecution?.runId ?? '',
    host: getActivityHost(),
    checkpoint: loadCheckpoint(activity),
    keep: (checkpoint) => saveCheckpoint(activity, checkpoint),
    requireCurrent: () => requireCurrentAttempt(activity),
  }
  return withHeartbeats(activity, () => body(context))
}
