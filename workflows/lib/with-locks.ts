/** Acquires and releases resource locks from a workflow. Each lock is a `resourceLock` workflow. */
import {
  CancellationScope,
  condition,
  getExternalWorkflowHandle,
  isCancellation,
  setHandler,
  workflowInfo,
} from '@temporalio/workflow'
import { type OperationKind, PRIORITY } from '../../src/contract/queues-and-roles.ts'
import {
  declinePreemptionSignal,
  type LockAnswer,
  lockAnswerSignal,
  preemptSignal,
  releaseSignal,
} from '../../src/contract/updates-and-signals.ts'
import { control } from './activity-options.ts'
import { getDrillRules } from './drill-child.ts'
import { workflowFailure } from './failure.ts'
import type { Run } from './run-state.ts'

/** The locks that a run requests. */
export interface LockOptions {
  /** Names of the resources to lock, such as `source/orders`. */
  resources: string[]
  operation: OperationKind
  /** If true, the run waits for a held lock instead of failing with BUSY. */
  wait?: boolean
  /** A description of this run, such as `backup of orders`. Runs that wait for the lock display this text. */
  description: string
  /** If true, a preempted backup gets no time to stop, because its host is unreachable. */
  isHostLost?: boolean
  /** If true, a restore preempts this run. */
  yieldsToRestore?: true
  /**
   * Called if a lock is held, before the run waits for it. Throws to refuse a request that would fail after the wait.
   */
  beforeWait?(): Promise<void>
}

/**
 * The responses to this run's lock requests, by resource name. The responses arrive as a Temporal signal, and a signal
 * can have only one handler, so nested `withLocks` calls share this map.
 */
const answers = new Map<string, LockAnswer>()
const preemptHandlers = new Map<string, (by: string) => void>()

/** The preemptions that have arrived while they are deferred. */
let deferred: { by: string; preempt: () => void }[] | undefined

/**
 * Keeps a failover from cancelling this run, for work that must not stop halfway. The failover is not delayed beyond
 * the grace period, after which it takes the lock.
 *
 * @returns A function that applies the deferred preemptions, and returns the description of the preempting run, if any.
 */
export function deferPreemption(): () => string | undefined {
  const arrived: NonNullable<typeof deferred> = []
  deferred = arrived
  return () => {
    deferred = undefined
    for (const { preempt } of arrived) preempt()
    return arrived[0]?.by
  }
}

/**
 * Runs `body` while holding the locks of all resources, and always releases the locks. The acquisition order is fixed
 * to prevent deadlocks. If `body` fails, its rollback actions run before the release, so that no other run sees a
 * partial rollback.
 *
 * In a drill, a failover or failback preempts no other run, and can be preempted until its point of no return.
 *
 * @throws BUSY if a resource is held and this run may not wait.
 * @throws PREEMPTED if a failover takes a resource, or a restore takes it from a drill. This cancels `body`.
 */
export async function withLocks<T>(run: Run, lock: LockOptions, body: () => Promise<T>): Promise<T> {
  const isDrill = getDrillRules() !== undefined
  const options: LockOptions = isDrill
    ? { ...lock, operation: 'drill', description: `${lock.description} in a drill` }
    : lock
  const resources = options.resources.toSorted()
  const scope = new CancellationScope()
  const requested: string[] = []
  let preemptedBy: string | undefined
  for (const resource of resources)
    preemptHandlers.set(resource, (by) => {
      if (isDrill && run.view.isIrreversible) return void signalLock(resource, declinePreemptionSignal)
      const preempt = () => {
        preemptedBy ??= by
        scope.cancel()
      }
      if (deferred) deferred.push({ by, preempt })
      else preempt()
    })
  setHandler(lockAnswerSignal, (answer) => void answers.set(answer.resource, answer))
  setHandler(preemptSignal, ({ resource, by }) => preemptHandlers.get(resource)?.(by))
  const acquire = async (resource: string): Promise<void> => {
    requested.push(resource)
    await acquireLock(run, resource, options)
  }
  try {
    // Acquisition is cancellable too, so that a run that waits for one lock releases a preempted lock immediately.
    return await scope.run(async () => {
      // A failover requests its resources in parallel, so that the grace periods of the preempted holders overlap.
      if (options.operation === 'failover') await Promise.all(resources.map(acquire))
      else for (const resource of resources) await acquire(resource)
      return run.withRollback(body)
    })
  } catch (error) {
    if (preemptedBy && isCancellation(error))
      throw workflowFailure('PREEMPTED', `Stopped by ${preemptedBy}, which takes priority`, { object: preemptedBy })
    throw error
  } finally {
    for (const resource of resources) preemptHandlers.delete(resource)
    for (const resource of requested) await signalLock(resource, releaseSignal)
  }
}

/** Sends a signal in the name of this run, even if the run is cancelled. Ignores a lock workflow that has ended. */
async function signalLock(resource: string, signal: typeof releaseSignal): Promise<void> {
  const { workflowId, runId } = workflowInfo()
  const send = () => getExternalWorkflowHandle(`lock/${resource}`).signal(signal, { workflowId, runId })
  await CancellationScope.nonCancellable(send).catch(() => undefined)
}

/** Requests the lock of one resource, and waits until the lock is granted. Throws BUSY if the request is refused. */
async function acquireLock(run: Run, resource: string, options: LockOptions): Promise<void> {
  const { operation, wait = false, description, isHostLost, yieldsToRestore } = options
  const { workflowId, runId, parent } = workflowInfo()
  const requester = { workflowId, runId, parent: parent && { workflowId: parent.workflowId, runId: parent.runId } }
  const showHolder = (holder: string | undefined) => {
    run.view.blockedBy = holder
    run.refresh()
  }
  answers.delete(resource)
  const lockRequest = {
    resource,
    ...requester,
    operation,
    priority: PRIORITY[operation],
    wait,
    description,
    isHostLost,
    yieldsToRestore,
  }
  const response = await control.acquireLock(lockRequest, `lock ${resource}`)
  if (wait && response?.behind !== undefined && !answers.has(resource)) await options.beforeWait?.()
  if (!answers.has(resource)) showHolder(response?.behind)
  await condition(() => answers.has(resource)).finally(() => showHolder(undefined))
  const { granted, holder, holderId, since = 'a moment' } = answers.get(resource) as LockAnswer
  if (granted) return
  // The holder may be a parked switch, which cannot be cancelled.
  const advice = holderId && operation === 'failover' && (await control.adviseOnRun({ workflowId: holderId }))
  throw workflowFailure('BUSY', `${resource} is busy: ${holder ?? 'another run'} since ${since}`, {
    object: resource,
    next: advice || (holderId && `wait for it, or cancel it: holdfast run cancel ${holderId}`),
    details: { holder },
  })
}
