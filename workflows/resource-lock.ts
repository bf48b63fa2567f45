/** The workflow that implements the lock of one resource. */
import {
  allHandlersFinished,
  condition,
  continueAsNew,
  getExternalWorkflowHandle,
  setCurrentDetails,
  setHandler,
  workflowInfo,
} from '@temporalio/workflow'
import {
  acquireSignal,
  declinePreemptionSignal,
  lockAnswerSignal,
  lockQuery,
  type LockRequest,
  type LockView,
  preemptSignal,
  releaseSignal,
} from '../src/contract/updates-and-signals.ts'
import { PRIORITY } from '../src/contract/queues-and-roles.ts'
import { controlWith } from './lib/activity-options.ts'

/**
 * The activity that checks whether a run is still open. It is retried without limit, because a failure of the lock workflow would let a
 * second run acquire a held lock.
 */
const { isRunOpen } = controlWith({ retry: { initialInterval: '500ms', maximumInterval: '2s' } })
/**
 * The time that a lock holder has to stop before a failover takes its lock by force. A failover must get the lock within ten seconds, of
 * which two are reserved for timer rounding and signal delivery.
 */
const PREEMPT_GRACE_MS = 8_000
/**
 * The initial and maximum interval for polling whether the lock holder is still running. The backoff keeps the workflow history small. The
 * maximum limits how long a failover waits for the lock of a finished run.
 */
const HOLDER_POLL_MS = { first: 2_000, max: 10_000 }

interface LockHolder extends LockRequest {
  since: number
  preempted?: { by: string; takeoverAt: number }
}
interface LockState {
  resource: string
  granted: number
  holder?: LockHolder
  waiting: LockRequest[]
}

/**
 * Grants a resource to one run at a time, in order of priority. A child run shares the lock of its parent. A failover preempts holders of
 * lower priority, and a restore preempts drills and the closing backups of repairs. Requests arrive by signal-with-start, and answers are sent as signals. Ends when no run
 * holds or waits for the lock.
 */
export async function resourceLock(initialState: LockState): Promise<void> {
  const state: LockState = { ...initialState, waiting: [...initialState.waiting] }
  const inbox: LockRequest[] = []
  setHandler(acquireSignal, (request) => void inbox.push(request))
  setHandler(releaseSignal, (run) => {
    state.waiting = state.waiting.filter((request) => !isSameRun(request, run))
    const queued = inbox.findIndex((request) => isSameRun(request, run))
    if (queued >= 0) inbox.splice(queued, 1)
    if (state.holder && isSameRun(state.holder, run)) state.holder = undefined
  })
  setHandler(declinePreemptionSignal, (run) => {
    if (!state.holder || !isSameRun(state.holder, run)) return
    // The waiting failover is decided again, and is now refused as during any other failover.
    Object.assign(state.holder, { priority: PRIORITY.failover, preempted: undefined })
    inbox.push(...state.waiting.splice(0))
  })
  setHandler(lockQuery, () => describeLock(state), { description: 'which run holds this lock' })

  let pollMs = HOLDER_POLL_MS.first
  while (true) {
    const request = inbox.shift()
    if (request) await handleRequest(state, request)
    else if (!state.holder && state.waiting.length > 0) {
      await grantToNext(state)
      pollMs = HOLDER_POLL_MS.first
    } else if (state.holder && state.waiting.length > 0) {
      const deadline = getTakeoverTime(state.holder) - Date.now()
      const changed = await condition(() => inbox.length > 0 || !state.holder, Math.max(1, Math.min(deadline, pollMs)))
      if (!changed && state.holder) await releaseStaleHolder(state)
      pollMs = Math.min(pollMs * 2, HOLDER_POLL_MS.max)
    } else if (state.holder) await condition(() => inbox.length > 0 || !state.holder)
    else return
    const { holder, waiting } = state
    setCurrentDetails(
      holder ? `held by ${holder.description} since ${new Date(holder.since).toISOString()}; ${waiting.length} waiting` : 'free',
    )
    if (workflowInfo().continueAsNewSuggested && inbox.length === 0) {
      await condition(allHandlersFinished)
      await continueAsNew<typeof resourceLock>(state)
    }
  }
}

type RunRef = Pick<LockRequest, 'workflowId' | 'runId'>
const isSameRun = (a: RunRef, b: RunRef) => a.workflowId === b.workflowId && a.runId === b.runId

/** Signals a run that its lock request was granted or refused. Returns false if the run has ended and cannot receive the signal. */
function sendAnswer({ resource, granted: number, holder }: LockState, to: LockRequest, granted: boolean): Promise<boolean> {
  const refusal = holder && {
    holder: `${holder.description} (${holder.workflowId})`,
    holderId: holder.workflowId,
    since: new Date(holder.since).toISOString(),
  }
  return getExternalWorkflowHandle(to.workflowId, to.runId)
    .signal(lockAnswerSignal, { resource, granted, number, ...(!granted && refusal) })
    .then(() => true)
    .catch(() => false)
}

const canPreempt = ({ operation, priority }: Pick<LockRequest, 'operation' | 'priority'>, holder: LockHolder): boolean =>
  priority > holder.priority &&
  (operation === 'failover' || (operation === 'restore' && (holder.operation === 'drill' || holder.yieldsToRestore === true)))

async function handleRequest(state: LockState, request: LockRequest): Promise<void> {
  const { holder } = state
  const isReentrant = holder && (isSameRun(holder, request) || (request.parent && isSameRun(holder, request.parent)))
  if (isReentrant) return void (await sendAnswer(state, request, true))
  if (holder && !(await isRunOpen({ workflowId: holder.workflowId, runId: holder.runId }))) state.holder = undefined
  const preempts = state.holder !== undefined && canPreempt(request, state.holder)
  if (state.holder && !request.wait && !preempts) return void (await sendAnswer(state, request, false))
  state.waiting.push(request)
  state.waiting.sort((a, b) => b.priority - a.priority)
  if (preempts && state.holder && !state.holder.preempted) {
    const graceMs = request.isHostLost && state.holder.priority <= PRIORITY.backup ? 0 : PREEMPT_GRACE_MS
    state.holder.preempted = { by: request.description, takeoverAt: Date.now() + graceMs }
    await getExternalWorkflowHandle(state.holder.workflowId, state.holder.runId)
      .signal(preemptSignal, { resource: state.resource, by: request.description })
      .catch(() => undefined)
  }
}

async function grantToNext(state: LockState): Promise<void> {
  const next = state.waiting.shift()
  if (!next) return
  state.granted += 1
  state.holder = { ...next, since: Date.now() }
  if (!(await sendAnswer(state, next, true))) state.holder = undefined
}

/**
 * Returns the time at which a failover takes the lock by force, in epoch milliseconds. It never forces a drill, which may be rolling back
 * its fence or promoting a site.
 */
const getTakeoverTime = ({ preempted, operation }: LockHolder): number =>
  preempted && operation !== 'drill' ? preempted.takeoverAt : Number.POSITIVE_INFINITY

/** Frees the lock if its holder has ended, or was preempted and has exceeded the grace period. */
async function releaseStaleHolder(state: LockState): Promise<void> {
  const { holder } = state
  if (!holder) return
  const overdue = Date.now() >= getTakeoverTime(holder)
  if (overdue || !(await isRunOpen({ workflowId: holder.workflowId, runId: holder.runId }))) {
    if (state.holder === holder) state.holder = undefined
  }
}

function describeLock({ resource, holder, waiting }: LockState): LockView {
  return {
    resource,
    holder: holder && {
      workflowId: holder.workflowId,
      description: holder.description,
      operation: holder.operation,
      since: new Date(holder.since).toISOString(),
      // In a query, the workflow's own clock still shows the time of its last event.
      ageSeconds: Math.max(0, workflowInfo().unsafe.now() - holder.since) / 1000,
      mayBePreemptedBy: (['failover', 'restore'] as const).filter((operation) =>
        canPreempt({ operation, priority: PRIORITY[operation] }, holder),
      ),
    },
    waiting: waiting.map(({ description }) => description),
  }
}
