/**
 * The rules of a resource lock, as a pure state machine. The `resourceLock` workflow supplies its events and sends its
 * messages.
 */
import { PRIORITY } from '../../src/contract/queues-and-roles.ts'
import type { LockAnswer, LockRequest, RunRef } from '../../src/contract/updates-and-signals.ts'

/**
 * The time that a lock holder has to stop before a failover takes its lock by force. A failover must get the lock
 * within ten seconds, of which two are reserved for timer rounding and signal delivery.
 */
const PREEMPT_GRACE_MS = 8_000

/** The state of one lock. Times are in epoch milliseconds. */
export interface LockState {
  resource: string
  holder?: LockRequest & { since: number; preemptedAt?: number }
  /** Ordered by priority, and then by arrival. Empty if the lock is free. */
  waiting: LockRequest[]
}

/**
 * `release` also withdraws a waiting request, and reports a run that has ended. `tick` only reports that time has
 * passed.
 */
export type LockEvent =
  | { type: 'acquire'; run: LockRequest }
  | { type: 'release' | 'declinePreemption'; run: RunRef }
  | { type: 'tick' }

/** The answer to a request, or the demand that the holder stops. */
export type LockMessage = { to: RunRef; answer: LockAnswer } | { to: RunRef; preemptedBy: string }

/** Returns true if both references name the same workflow execution. */
export const isSameRun = (a: RunRef, b: RunRef | undefined): boolean =>
  a.workflowId === b?.workflowId && a.runId === b.runId

/** Returns true if the requesting run or its parent holds the lock. */
export const isReentrant = (request: LockRequest, holder: RunRef): boolean =>
  isSameRun(holder, request) || isSameRun(holder, request.parent)

/** A failover preempts holders of lower priority. A restore preempts drills and the closing backups of repairs. */
export const canPreempt = (
  { operation, priority }: Pick<LockRequest, 'operation' | 'priority'>,
  holder: LockRequest,
): boolean =>
  priority > holder.priority &&
  (operation === 'failover' ||
    (operation === 'restore' && (holder.operation === 'drill' || holder.yieldsToRestore === true)))

/**
 * Returns the time at which the next run takes the lock by force, in epoch milliseconds, or infinity. A drill is never
 * forced, because it may be rolling back its fence or promoting a site.
 */
export function getTakeoverTime({ holder, waiting: [next] }: LockState): number {
  if (holder?.preemptedAt === undefined || holder.operation === 'drill' || !next || !canPreempt(next, holder))
    return Number.POSITIVE_INFINITY
  return holder.preemptedAt + (next.isHostLost && holder.priority <= PRIORITY.backup ? 0 : PREEMPT_GRACE_MS)
}

/**
 * Computes the effect of one event, without changing its arguments.
 *
 * @param now - The time in epoch milliseconds.
 * @returns The next state, and the messages to send, in order.
 */
export function applyLockEvent(
  state: LockState,
  event: LockEvent,
  now: number,
): { state: LockState; messages: LockMessage[] } {
  const { resource } = state
  let { holder } = state
  let waiting = [...state.waiting]
  const messages: LockMessage[] = []
  const grant = (to: RunRef) => messages.push({ to, answer: { resource, granted: true } })

  // A request can arrive twice, because the activity that sends it is retried.
  if (event.type === 'acquire') {
    if (holder && isReentrant(event.run, holder)) grant(event.run)
    else if (!waiting.some((request) => isSameRun(request, event.run))) waiting.push(event.run)
    waiting.sort((a, b) => b.priority - a.priority)
  } else if (event.type === 'tick') {
    if (now >= getTakeoverTime(state)) holder = undefined
  } else if (event.type === 'release') {
    waiting = waiting.filter((request) => !isSameRun(request, event.run))
    if (isSameRun(event.run, holder)) holder = undefined
  } else if (holder && isSameRun(event.run, holder))
    holder = { ...holder, priority: PRIORITY.failover, preemptedAt: undefined }

  // A free lock is granted in the same transition, so that the next request always finds the holder.
  if (!holder) {
    const next = waiting.shift()
    if (!next) return { state: { resource, waiting }, messages }
    holder = { ...next, since: now }
    grant(next)
  }

  // The holder receives only one request to stop, so that later requests do not extend its grace period.
  const preemptor = waiting[0] && canPreempt(waiting[0], holder) ? waiting[0] : undefined
  if (preemptor && holder.preemptedAt === undefined) {
    holder = { ...holder, preemptedAt: now }
    messages.push({ to: holder, preemptedBy: preemptor.description })
  }

  // A request without `wait` stays only as the successor of a preempted holder. Otherwise a second failover would undo
  // the first.
  const canStay = (request: LockRequest) => request.wait || request === preemptor
  const { description, workflowId } = preemptor ?? holder
  const since = new Date((preemptor && holder.preemptedAt) ?? holder.since).toISOString()
  const answer = { resource, granted: false, holder: `${description} (${workflowId})`, holderId: workflowId, since }
  for (const to of waiting) if (!canStay(to)) messages.push({ to, answer })
  return { state: { resource, holder, waiting: waiting.filter(canStay) }, messages }
}
