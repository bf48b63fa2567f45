/**
 * Detects stale attempts: activity attempts that keep running after Temporal has timed them out.
 *
 * A worker that resumes after a long pause learns of the timeout only with its next heartbeat, seconds later.
 * Activities therefore ask Temporal right before any action that must not happen twice.
 */
import { Context } from '@temporalio/activity'
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { errors } from '../../src/core/errors.ts'
import { currentWatchdog } from '../../src/util/concurrency/watchdog.ts'

/**
 * Confirms that Temporal still waits for this attempt.
 *
 * @throws CANCELLED if the attempt is stale.
 */
export async function requireCurrentAttempt(activity: Context = Context.current()): Promise<void> {
  // A stalled attempt must not record a result: the watchdog has killed its programs.
  currentWatchdog()?.signal.throwIfAborted()
  const { workflowExecution, activityType, attempt } = activity.info
  if (await findPendingAttempt(activity)) return
  throw errors.cancelled(`attempt ${attempt} of ${activityType} is stale: Temporal no longer waits for it`, {
    object: workflowExecution?.workflowId,
  })
}

/** Returns Temporal's state of this attempt, or undefined if Temporal no longer waits for it. */
export async function findPendingAttempt({ client, info }: Context) {
  const { workflowExecution: execution, activityId, attempt, namespace } = info
  const run = await client.workflowService.describeWorkflowExecution({ namespace, execution })
  // A terminated run still lists the activities that were pending when it ended.
  if (run.workflowExecutionInfo?.closeTime) return undefined
  return run.pendingActivities?.find((pending) => pending.activityId === activityId && pending.attempt === attempt)
}

/** Returns true if the activity has ended with a failure, timeout or cancellation and will not be retried. */
export async function isActivityAbandoned(): Promise<boolean> {
  const activity = Context.current()
  const { workflowExecution, activityId } = activity.info
  if (!workflowExecution) return false
  const { workflowId, runId } = workflowExecution
  const { events } = await activity.client.workflow.getHandle(workflowId, runId).fetchHistory()
  const step = events?.find((event) => event.activityTaskScheduledEventAttributes?.activityId === activityId)
  const ends = events?.flatMap(
    (event) =>
      event.activityTaskFailedEventAttributes ??
      event.activityTaskTimedOutEventAttributes ??
      event.activityTaskCanceledEventAttributes ??
      [],
  )
  return ends?.some(({ scheduledEventId }) => String(scheduledEventId) === String(step?.eventId)) ?? false
}

/**
 * An attempt that Temporal scheduled this recently cannot have timed out. The shortest timeout of an activity is
 * several times longer.
 */
const FRESH_ATTEMPT_MS = 1_000

/** Refuses to start a stale attempt, such as a task that a worker received just before a long pause. */
export class StaleAttemptInterceptor implements ActivityInboundCallsInterceptor {
  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    const { isLocal, currentAttemptScheduledTimestampMs } = Context.current().info
    // The absolute value makes a worker whose clock is behind ask Temporal. Temporal does not know local activities,
    // which only read.
    const isFresh = Math.abs(Date.now() - currentAttemptScheduledTimestampMs) < FRESH_ATTEMPT_MS
    if (!isLocal && !isFresh) await requireCurrentAttempt()
    return next(input)
  }
}
