/** Defines the task queues, timeouts and retry policies of activities. */
import { ActivityCancellationType, type ActivityOptions, proxyActivities } from '@temporalio/workflow'
import type { HostActivities } from '../../activities/failover/host-steps.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue, PRIORITY, type OperationKind } from '../../src/contract/constants.ts'

/** Always set explicitly, because an unset cancellation type behaves like TRY_CANCEL. */
const WAIT_FOR_CANCELLATION = { cancellationType: ActivityCancellationType.WAIT_CANCELLATION_COMPLETED }

/** Options for short activities on the control queue, such as catalog reads, locks and DNS updates. */
export const CONTROL_OPTIONS: ActivityOptions = {
  ...WAIT_FOR_CANCELLATION,
  taskQueue: CONTROL_QUEUE,
  startToCloseTimeout: '2m',
  heartbeatTimeout: '12s',
  retry: { initialInterval: '500ms', backoffCoefficient: 2, maximumInterval: '20s', maximumAttempts: 6 },
}
/** Options for data transfers. The heartbeat timeout is short enough for a preemption to take effect within ten seconds. */
const TRANSFER_OPTIONS: ActivityOptions = {
  ...WAIT_FOR_CANCELLATION,
  // One day of work, plus one day of waiting for a free slot on the worker.
  startToCloseTimeout: '48h',
  heartbeatTimeout: '10s',
  retry: { initialInterval: '2s', backoffCoefficient: 3, maximumInterval: '1m', maximumAttempts: 4 },
}
/** Options for data transfers on the shared data queue. */
export const DATA_OPTIONS: ActivityOptions = { ...TRANSFER_OPTIONS, taskQueue: DATA_QUEUE }
/**
 * Returns the options for a data transfer on `host`, or on any data worker. `work` sets the priority for the worker's concurrency limit.
 * Workers accept every task immediately, so a schedule-to-start timeout on a host means that no worker is running.
 */
export const dataOptions = (host: string | undefined, work: OperationKind): ActivityOptions => ({
  ...(host ? { ...TRANSFER_OPTIONS, taskQueue: hostQueue(host), scheduleToStartTimeout: '90s' } : DATA_OPTIONS),
  priority: { priorityKey: Math.max(1, 1 + PRIORITY.restore - PRIORITY[work]) },
})
/**
 * Returns the options for an activity on a site's host. The short schedule-to-start timeout detects a missing worker quickly.
 *
 * @param timeout - Overrides the schedule-to-start (`start`) and start-to-close (`close`) timeouts.
 */
export const hostOptions = (host: string, timeout: { start?: string; close?: string } = {}): ActivityOptions => ({
  ...WAIT_FOR_CANCELLATION,
  taskQueue: hostQueue(host),
  scheduleToStartTimeout: (timeout.start ?? '15s') as never,
  startToCloseTimeout: (timeout.close ?? '5m') as never,
  heartbeatTimeout: '10s',
  retry: { initialInterval: '500ms', backoffCoefficient: 2, maximumInterval: '10s', maximumAttempts: 3 },
})
/** Options for rollback activities on the control queue, which are retried without limit. */
export const ROLLBACK_OPTIONS: ActivityOptions = {
  ...WAIT_FOR_CANCELLATION,
  taskQueue: CONTROL_QUEUE,
  startToCloseTimeout: '5m',
  heartbeatTimeout: '30s',
  retry: { initialInterval: '1s', maximumInterval: '30s' },
}
/**
 * Returns the options for a rollback on `host`, or on any data worker. Fails after 15 seconds if the host has no worker, because a failover
 * may be waiting for this run's locks.
 */
export const rollbackOptions = (host: string | undefined): ActivityOptions =>
  host
    ? { ...ROLLBACK_OPTIONS, taskQueue: hostQueue(host), scheduleToStartTimeout: '15s', heartbeatTimeout: '10s' }
    : { ...ROLLBACK_OPTIONS, taskQueue: DATA_QUEUE }
/** Limits a cleanup to six minutes, so that an unreachable source or repository cannot keep a failed run and its locks open forever. */
export const withCleanupDeadline = (options: ActivityOptions): ActivityOptions => ({ ...options, scheduleToCloseTimeout: '6m' })

/** Returns a proxy for the failover activities that run on one host's task queue. */
export const activitiesOnHost = (host: string, timeout?: Parameters<typeof hostOptions>[1]) =>
  proxyActivities<HostActivities>(hostOptions(host, timeout))
