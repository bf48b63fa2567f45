/** The state, the signal and the timing of a scheduled run that waits for the end of an outage. */
import { defineSignal } from '@temporalio/workflow'
import type { RunPhase } from './search-attributes.ts'

/** The phase of a run between two attempts. */
export const RETRY_PHASE = 'waiting for the next attempt' satisfies RunPhase

/** Ends the pause of a waiting run. The run then checks its schedule, and retries. */
export const retryNowSignal = defineSignal('retryNow')

/** The memo key of {@link InterruptedAttempt}. Listings include the memo, so the status needs no query. */
export const ATTEMPT_MEMO_KEY = 'interruptedAttempt'

/** The last attempt of a scheduled run that an outage has interrupted. Times are in ISO 8601 format. */
export interface InterruptedAttempt {
  /** The execution that made the attempt. The next attempt is a new execution with the same workflow ID. */
  runId: string
  outcome: 'failed' | 'degraded'
  startedAt: string
  endedAt: string
  failure: { code: string; reason: string; next?: string; object?: string }
  /** The number of pauses so far, including the current one. */
  pauses: number
  nextAttemptAt: string
  /** The number of attempts so far that have repeated successful work, such as the backups of a set's other members. */
  repetitions: number
}

const FIRST_PAUSE_MS = 30_000
const MAX_PAUSE_MS = 600_000
/** The minimum time between the expected end of the last attempt and the deadline. */
const MARGIN_MS = 60_000

/**
 * Returns the start of the next attempt, or undefined if no attempt fits before the deadline. The pause doubles from 30
 * seconds to ten minutes. The last pause is shortened, so that an attempt that fails again ends before the deadline.
 * Times are in epoch milliseconds.
 *
 * @param timing - `pauses` is the number of earlier pauses, and `attemptMs` is the duration of the last attempt.
 */
export function planNextAttempt(timing: {
  now: number
  deadline: number
  pauses: number
  attemptMs: number
}): number | undefined {
  const { now, deadline, pauses, attemptMs } = timing
  const latest = deadline - MARGIN_MS - Math.min(attemptMs, MAX_PAUSE_MS)
  if (latest < now + FIRST_PAUSE_MS) return undefined
  return Math.min(latest, now + Math.min(FIRST_PAUSE_MS * 2 ** pauses, MAX_PAUSE_MS))
}
