/** Finds the hosts for whose workers a run is waiting. */
import type { WorkflowExecutionDescription, WorkflowHandle } from '@temporalio/client'
import { defaultPayloadConverter } from '@temporalio/common'
import { hostOfQueue, isDataWorker } from '../../contract/queues-and-roles.ts'
import { toRestoreScope } from '../../contract/restore-scope.ts'
import { formatOfflineAdvice } from '../../core/shell.ts'

/** Workers accept every task immediately, so after this long the worker is missing or overloaded. */
const MAX_START_DELAY_MS = 10_000
/** The numeric value of the enum member PENDING_ACTIVITY_STATE_SCHEDULED in Temporal's API. */
const SCHEDULED = 1

/**
 * Returns a message for each host whose worker has not started a step of the run, with the commands to run next.
 *
 * @param now - The present, in epoch milliseconds.
 * @param description - Saves a request if the caller has it already.
 */
export async function describeMissingWorkers(
  handle: WorkflowHandle,
  now = Date.now(),
  description?: WorkflowExecutionDescription,
): Promise<string[]> {
  const { raw, type } = description ?? (await handle.describe())
  const waiting = (raw.pendingActivities ?? []).filter(
    ({ state, scheduledTime }) =>
      state === SCHEDULED && now - Number(scheduledTime?.seconds) * 1000 > MAX_START_DELAY_MS,
  )
  if (waiting.length === 0) return []

  // Only the history has the task queue of an activity.
  const events = (await handle.fetchHistory()).events ?? []
  const hosts = events.flatMap(({ activityTaskScheduledEventAttributes: task }) =>
    waiting.some(({ activityId }) => activityId === task?.activityId)
      ? (hostOfQueue(task?.taskQueue?.name ?? '') ?? [])
      : [],
  )

  const payload = events[0]?.workflowExecutionStartedEventAttributes?.input?.payloads?.[0]
  const input = payload && defaultPayloadConverter.fromPayload<{ source?: string; recoveryPoint?: string }>(payload)
  const restore = toRestoreScope(type, input)
  const progress = describeRestoreProgress(events)
  const alternative = restore
    ? `. ${progress ?? formatOfflineAdvice(restore, input?.source, input?.recoveryPoint)}`
    : ''
  return [...new Set(hosts)]
    .filter((host) => !isDataWorker(host))
    .map(
      (host) =>
        `Waiting for a worker on the host ${host}. If none runs there, start it: holdfast worker --roles host:${host}${alternative}`,
    )
}

type HistoryEvents = NonNullable<Awaited<ReturnType<WorkflowHandle['fetchHistory']>>['events']>

/** Describes the changes that a restore in place has made so far. Undefined if there are none to report. */
function describeRestoreProgress(events: HistoryEvents): string | undefined {
  const completedIds = events.map((event) => String(event.activityTaskCompletedEventAttributes?.scheduledEventId))
  const hasCompleted = (name: string) =>
    events.some(
      ({ eventId, activityTaskScheduledEventAttributes: task }) =>
        task?.activityType?.name === name && completedIds.includes(String(eventId)),
    )
  const isRestored = hasCompleted('commitRestore')
  const isPaused = hasCompleted('pausePatroni') && !hasCompleted('resumePatroni')
  if (!isPaused) return isRestored ? 'The data is already restored' : undefined
  return `The data is ${isRestored ? 'already' : 'not yet'} restored, and Patroni is still paused, so it does not fail over. If that host is lost, see docs/patroni.md#restore-in-place`
}
