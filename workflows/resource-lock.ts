/** The workflow that implements the lock of one resource. */
import {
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
  type LockView,
  preemptSignal,
  releaseSignal,
  type RunRef,
} from '../src/contract/updates-and-signals.ts'
import { holdsQuery, NO_HOLDS, updateHoldsSignal } from '../src/contract/application-holds.ts'
import { PRIORITY } from '../src/contract/queues-and-roles.ts'
import { controlWith } from './lib/activity-options.ts'
import {
  applyLockEvent,
  canPreempt,
  getTakeoverTime,
  isReentrant,
  type LockEvent,
  type LockMessage,
  type LockState,
} from './lib/lock-state.ts'

/**
 * The activity that checks whether a run is still open. It is retried without limit, because a failure of the lock
 * workflow would let a second run acquire a held lock.
 */
const { isRunOpen } = controlWith({ retry: { initialInterval: '500ms', maximumInterval: '2s' } })
/**
 * The initial and maximum interval for polling whether the lock holder is still running. The backoff keeps the workflow
 * history small. The maximum limits how long a failover waits for the lock of a finished run.
 */
const HOLDER_POLL_MS = { first: 2_000, max: 10_000 }

/**
 * Grants a resource to one run at a time, by the rules of {@link applyLockEvent}. Requests arrive by signal-with-start,
 * and answers are sent as signals. Ends when no run holds or waits for the lock. The lock of an application also stores
 * its holds, and stays open while any exist.
 */
export async function resourceLock(initialState: LockState, initialHolds = NO_HOLDS): Promise<void> {
  let state = initialState
  let holds = initialHolds
  const inbox: LockEvent[] = []
  setHandler(acquireSignal, (run) => void inbox.push({ type: 'acquire', run }))
  setHandler(releaseSignal, (run) => void inbox.push({ type: 'release', run }))
  setHandler(declinePreemptionSignal, (run) => void inbox.push({ type: 'declinePreemption', run }))
  setHandler(lockQuery, () => describeLock(state), { description: 'which run holds this lock' })
  setHandler(updateHoldsSignal, (change) => {
    holds = { ...holds, ...change }
  })
  setHandler(holdsQuery, () => holds, { description: 'which runs need this application stopped' })

  let pollMs = HOLDER_POLL_MS.first
  const apply = async (event: LockEvent): Promise<void> => {
    const next = applyLockEvent(state, event, Date.now())
    if (next.state.holder?.runId !== state.holder?.runId) pollMs = HOLDER_POLL_MS.first
    state = next.state
    // A signal fails only if its run has ended.
    for (const message of next.messages)
      await send(state.resource, message).catch(() => inbox.unshift({ type: 'release', run: message.to }))
  }
  // A terminated run cannot release its lock.
  const releaseIfEnded = async ({ workflowId, runId }: RunRef): Promise<void> => {
    if (!(await isRunOpen({ workflowId, runId }))) await apply({ type: 'release', run: { workflowId, runId } })
  }
  const hasEvent = () => inbox.length > 0

  while (hasEvent() || state.holder || holds.runs.length > 0) {
    const event = inbox.shift()
    if (event) {
      if (event.type === 'acquire' && state.holder && !isReentrant(event.run, state.holder))
        await releaseIfEnded(state.holder)
      await apply(event)
    } else if (!state.holder || state.waiting.length === 0) await condition(hasEvent)
    else if (!(await condition(hasEvent, Math.max(1, Math.min(getTakeoverTime(state) - Date.now(), pollMs))))) {
      pollMs = Math.min(pollMs * 2, HOLDER_POLL_MS.max)
      await (Date.now() >= getTakeoverTime(state) ? apply({ type: 'tick' }) : releaseIfEnded(state.holder))
    }

    const { holder, waiting } = state
    setCurrentDetails(
      holder
        ? `held by ${holder.description} since ${new Date(holder.since).toISOString()}; ${waiting.length} waiting`
        : 'free',
    )
    if (workflowInfo().continueAsNewSuggested && !hasEvent()) await continueAsNew<typeof resourceLock>(state, holds)
  }
}

function send(resource: string, message: LockMessage): Promise<void> {
  const run = getExternalWorkflowHandle(message.to.workflowId, message.to.runId)
  return 'answer' in message
    ? run.signal(lockAnswerSignal, message.answer)
    : run.signal(preemptSignal, { resource, by: message.preemptedBy })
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
