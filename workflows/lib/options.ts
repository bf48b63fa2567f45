/** Options of activities, one group for each kind of work. Cancellation types are always stated: unset behaves as TRY_CANCEL. */
import { ActivityCancellationType, type ActivityOptions } from '@temporalio/workflow'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue, PRIORITY, type Work } from '../../src/contract/vocabulary.ts'

const wait = { cancellationType: ActivityCancellationType.WAIT_CANCELLATION_COMPLETED }

/** Small calls: the catalogue, the lock, DNS. */
export const control: ActivityOptions = {
  ...wait,
  taskQueue: CONTROL_QUEUE,
  startToCloseTimeout: '2m',
  heartbeatTimeout: '12s',
  retry: { initialInterval: '500ms', backoffCoefficient: 2, maximumInterval: '20s', maximumAttempts: 6 },
}
/** Bytes: few attempts, and a heartbeat short enough that a pre-emption gets through within ten seconds. */
const movement: ActivityOptions = {
  ...wait,
  // A day of work, and as long behind others that have the worker's slots.
  startToCloseTimeout: '48h',
  heartbeatTimeout: '10s',
  retry: { initialInterval: '2s', backoffCoefficient: 3, maximumInterval: '1m', maximumAttempts: 4 },
}
export const data: ActivityOptions = { ...movement, taskQueue: DATA_QUEUE }
/**
 * Where steps have to wait for each other, the work of higher priority goes first. A worker takes each step at once and lets it
 * wait itself: on a host, one that nobody takes in time means that no worker is there.
 */
export const dataOn = (host: string | undefined, work: Work): ActivityOptions => ({
  ...(host ? { ...movement, taskQueue: hostQueue(host), scheduleToStartTimeout: '90s' } : data),
  priority: { priorityKey: Math.max(1, 1 + PRIORITY.restore - PRIORITY[work]) },
})
/** A step on one host of a pair: a host whose worker does not answer is a finding, not a wait. */
export const onHost = (host: string, timeout: { start?: string; close?: string } = {}): ActivityOptions => ({
  ...wait,
  taskQueue: hostQueue(host),
  scheduleToStartTimeout: (timeout.start ?? '15s') as never,
  startToCloseTimeout: (timeout.close ?? '5m') as never,
  heartbeatTimeout: '10s',
  retry: { initialInterval: '500ms', backoffCoefficient: 2, maximumInterval: '10s', maximumAttempts: 3 },
})
/** Undoing goes on until it is done, except on a host whose worker is away: then the run ends and says what it left there. */
export const compensation: ActivityOptions = {
  ...wait,
  taskQueue: CONTROL_QUEUE,
  startToCloseTimeout: '5m',
  heartbeatTimeout: '30s',
  retry: { initialInterval: '1s', maximumInterval: '30s' },
}
/** Short: what waits for the lock that is held meanwhile may be a failover, and the host that is away the reason for it. */
export const undoOn = (host: string | undefined): ActivityOptions =>
  host
    ? { ...compensation, taskQueue: hostQueue(host), scheduleToStartTimeout: '15s', heartbeatTimeout: '10s' }
    : { ...compensation, taskQueue: DATA_QUEUE }
/** For removing the leftovers of a failed run. A source or repository that stays away must not keep the run, and its locks, for ever. */
export const cleanupOf = (options: ActivityOptions): ActivityOptions => ({ ...options, scheduleToCloseTimeout: '6m' })
