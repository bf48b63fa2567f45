/**
 * Runs an activity outside a worker, with a fake context whose client reports this attempt as the current one. By
 * default, heartbeats are discarded and the activity is never cancelled.
 */
import { asyncLocalStorage, type Context } from '@temporalio/activity'

export interface Heartbeats {
  /** Heartbeat details of the previous attempt. */
  heartbeatDetails?: unknown
  heartbeat?(details: unknown): void
  /** The cancellation signal of the activity. */
  signal?: AbortSignal
}

export function inActivity<T>(
  run: () => Promise<T>,
  attempt = 1,
  { heartbeatDetails, heartbeat = () => {}, signal = new AbortController().signal }: Heartbeats = {},
): Promise<T> {
  const describeWorkflowExecution = async () => ({ pendingActivities: [{ activityId: 'activity', attempt }] })
  const context = {
    heartbeat,
    log: { warn: () => {} },
    client: { workflowService: { describeWorkflowExecution } },
    cancellationSignal: signal,
    info: {
      attempt,
      retryPolicy: { maximumAttempts: 4 },
      heartbeatDetails,
      taskQueue: 'holdfast',
      activityId: 'activity',
      activityType: 'test',
      workflowExecution: { workflowId: 'workflow', runId: 'run' },
    },
  }
  return asyncLocalStorage.run(context as unknown as Context, run)
}
