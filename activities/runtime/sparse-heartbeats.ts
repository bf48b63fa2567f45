/**
 * Lets an activity that never ends send few heartbeats while nothing happens. Temporal stores each heartbeat, and
 * Temporal Cloud bills it.
 */
import type { Context } from '@temporalio/activity'
import { setHeartbeatCondition } from './heartbeat-context.ts'
import { findPendingAttempt } from './stale-attempt.ts'

/** The part of the heartbeat timeout that is left for a busy worker and a slow server. */
const MARGIN_MS = 8_000
const CANCELLATION_POLL_MS = 2_000
const POLL_TIMEOUT_MS = 5_000
/** The numeric value of the enum member PENDING_ACTIVITY_STATE_CANCEL_REQUESTED in Temporal's API. */
const CANCEL_REQUESTED = 3

/**
 * From now on, sends a heartbeat only if the result of `describeState` has changed, or the heartbeat timeout is near.
 *
 * Only a heartbeat delivers a cancellation. The activity therefore reads its own state from Temporal, which writes
 * nothing, and sends heartbeats as usual once it is cancelled or stale.
 */
export function sendSparseHeartbeats(activity: Context, describeState: () => string): void {
  const maxPauseMs = (activity.info.heartbeatTimeoutMs ?? 0) - MARGIN_MS
  let last: { state: string; at: number } | undefined
  let pollAt = 0
  let isUnwanted = false
  const poll = async () => {
    const find = () => findPendingAttempt(activity)
    const attempt = await activity.client.withDeadline(Date.now() + POLL_TIMEOUT_MS, find)
    isUnwanted = !attempt || attempt.state === CANCEL_REQUESTED
  }

  setHeartbeatCondition(activity, () => {
    const now = performance.now()
    if (now >= pollAt) {
      pollAt = now + CANCELLATION_POLL_MS
      poll().catch(() => {})
    }
    const state = describeState()
    if (!isUnwanted && state === last?.state && now - last.at < maxPauseMs) return false
    last = { state, at: now }
    return true
  })
}
