/** The workflow that implements the lock of one resource. */
import {
  allHandlersFinished,
  condition,
  continueAsNew,
  getExternalWorkflowHandle,
  proxyActivities,
  setCurrentDetails,
  setHandler,
  workflowInfo,
} from '@temporalio/workflow'
import type { LockActivities } from '../activities/runtime/lock.ts'
import { acquireSignal, lockAnswerSignal, lockQuery, type LockRequest, preemptSignal, releaseSignal } from '../src/contract/messages.ts'
import { PRIORITY } from '../src/contract/constants.ts'
import { CONTROL_OPTIONS } from './lib/activities.ts'

/** Retried without limit, because a failed lock workflow would let a second run acquire a held lock. */
const { isRunOpen } = proxyActivities<LockActivities>({ ...CONTROL_OPTIONS, retry: { initialInterval: '500ms', maximumInterval: '2s' } })
/** Grace period of a preempted holder. Timer rounding and signal delivery take the other two seconds of the ten-second target. */
const PREEMPT_GRACE_MS = 8_000
/**
 * Interval for checking that the holder still runs while others wait. It grows to limit the history size, and is capped because a failover
 * may be waiting.
 */
const HOLDER_POLL_MS = { first: 2_000, most: 10_000 }

interface LockHolder extends LockRequest {
  since: number
  preempted?: { by: string; at: number }
}
export interface LockState {
  resource: string
  granted: number
  holder?: LockHolder
  waiting: LockRequest[]
}

/**
 * Grants a resource to one run at a time, in order of priority. A child run shares the lock of its parent, and a failover preempts holders
 * of lower priority. Requests arrive by signal-with-start, and answers are sent as signals. Ends when no run holds or waits for the lock.
 */
export async function resourceLock(given: LockState): Promise<void> {
  const state: LockState = { ...given, waiting: [...given.waiting] }
  const inbox: LockRequest[] = []
  setHandler(acquireSignal, (request) => void inbox.push(request))
  setHandler(releaseSignal, ({ workflowId, runId }) => {
    const same = (r: LockRequest) => isSameRun(r, { workflowId, runId })
    state.waiting = state.waiting.filter((r) => !same(r))
    const queued = inbox.findIndex(same)
    if (queued >= 0) inbox.splice(queued, 1)
    if (state.holder && same(state.holder)) state.holder = undefined
  })
  setHandler(
    lockQuery,
    () => ({
      resource: state.resource,
      ...(state.holder && { holder: describeHolder(state.holder) }),
      waiting: state.waiting.map((r) => r.what),
    }),
    { description: 'which run holds this lock' },
  )

  const answer = (to: LockRequest, granted: boolean) =>
    getExternalWorkflowHandle(to.workflowId, to.runId)
      .signal(lockAnswerSignal, {
        resource: state.resource,
        granted,
        number: state.granted,
        ...(state.holder &&
          !granted && {
            holder: `${state.holder.what} (${state.holder.workflowId})`,
            holderId: state.holder.workflowId,
            since: new Date(state.holder.since).toISOString(),
          }),
      })
      .then(
        () => true,
        () => false,
      )

  let pollMs = HOLDER_POLL_MS.first
  while (true) {
    const request = inbox.shift()
    if (request) await handleRequest(state, request, answer)
    else if (!state.holder && state.waiting.length > 0) {
      await grantToNext(state, answer)
      pollMs = HOLDER_POLL_MS.first
    } else if (state.holder && state.waiting.length > 0) {
      const deadline = state.holder.preempted ? Math.max(0, state.holder.preempted.at + PREEMPT_GRACE_MS - Date.now()) : pollMs
      const changed = await condition(() => inbox.length > 0 || !state.holder, Math.max(1, Math.min(deadline, pollMs)))
      if (!changed && state.holder) await releaseStaleHolder(state)
      pollMs = Math.min(pollMs * 2, HOLDER_POLL_MS.most)
    } else if (state.holder) await condition(() => inbox.length > 0 || !state.holder)
    else return
    setCurrentDetails(
      state.holder
        ? `held by ${state.holder.what} since ${new Date(state.holder.since).toISOString()}; ${state.waiting.length} waiting`
        : 'free',
    )
    if (workflowInfo().continueAsNewSuggested && inbox.length === 0) {
      await condition(allHandlersFinished)
      await continueAsNew<typeof resourceLock>(state)
    }
  }
}

type RunRef = Pick<LockRequest, 'workflowId' | 'runId'>
const isSameRun = (one: RunRef, other: RunRef) => one.workflowId === other.workflowId && one.runId === other.runId

type SendAnswer = (to: LockRequest, granted: boolean) => Promise<boolean>

async function handleRequest(state: LockState, request: LockRequest, answer: SendAnswer): Promise<void> {
  const { holder } = state
  const isReentrant = holder && (isSameRun(holder, request) || (request.parent && isSameRun(holder, request.parent)))
  if (isReentrant) return void (await answer(request, true))
  if (holder && !(await isRunOpen({ workflowId: holder.workflowId, runId: holder.runId }))) state.holder = undefined
  const preempts = state.holder !== undefined && request.work === 'failover' && request.priority > state.holder.priority
  if (state.holder && !request.wait && !preempts) return void (await answer(request, false))
  state.waiting.push(request)
  state.waiting.sort((a, b) => b.priority - a.priority)
  if (preempts && state.holder && !state.holder.preempted) {
    state.holder.preempted = { by: request.what, at: Date.now() }
    await getExternalWorkflowHandle(state.holder.workflowId, state.holder.runId)
      .signal(preemptSignal, { resource: state.resource, by: request.what })
      .catch(() => undefined)
  }
}

async function grantToNext(state: LockState, answer: SendAnswer): Promise<void> {
  const next = state.waiting.shift()
  if (!next) return
  state.granted += 1
  state.holder = { ...next, since: Date.now() }
  if (!(await answer(next, true))) state.holder = undefined
}

/** Frees the lock if its holder has ended, or was preempted and has exceeded the grace period. */
async function releaseStaleHolder(state: LockState): Promise<void> {
  const { holder } = state
  if (!holder) return
  const overdue = holder.preempted && Date.now() >= holder.preempted.at + PREEMPT_GRACE_MS
  if (overdue || !(await isRunOpen({ workflowId: holder.workflowId, runId: holder.runId }))) {
    if (state.holder === holder) state.holder = undefined
  }
}

function describeHolder(holder: LockHolder) {
  return {
    workflowId: holder.workflowId,
    what: holder.what,
    work: holder.work,
    since: new Date(holder.since).toISOString(),
    // In a query, the workflow's own clock still shows the time of its last event.
    ageSeconds: Math.max(0, workflowInfo().unsafe.now() - holder.since) / 1000,
    mayBePreemptedBy: Object.entries(PRIORITY)
      .filter(([work, p]) => work === 'failover' && p > holder.priority)
      .map(([work]) => work),
  }
}
