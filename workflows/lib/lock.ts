/** Acquires and releases resource locks from a workflow. Each lock is a `resourceLock` workflow. */
import {
  CancellationScope,
  condition,
  getExternalWorkflowHandle,
  isCancellation,
  proxyActivities,
  setHandler,
  workflowInfo,
} from '@temporalio/workflow'
import type { LockActivities } from '../../activities/runtime/lock.ts'
import { type LockAnswer, lockAnswerSignal, preemptSignal, releaseSignal } from '../../src/contract/messages.ts'
import { PRIORITY, type OperationKind } from '../../src/contract/constants.ts'
import { workflowFailure } from './failure.ts'
import { CONTROL_OPTIONS } from './activities.ts'
import type { ProgressReporter } from './run.ts'

const { acquireLock } = proxyActivities<LockActivities>(CONTROL_OPTIONS)

export interface LockOptions {
  work: OperationKind
  /** If true, waits for the holder instead of failing with BUSY. */
  wait: boolean
  /** Resources that are never waited for, even with `wait`. For example, a second failover must not start when the first one ends. */
  never?: string[]
  /** If true, requests the remaining resources in parallel, so that the grace periods of preempted holders overlap. */
  together?: boolean
  /** Describes this run to other runs that wait for the lock. */
  what: string
  /** If set, shows the holder that this run waits for. */
  view?: ProgressReporter
}

/** The lock answers by resource. Module-level, because a signal has only one handler, which nested `withLocks` calls share. */
const answers = new Map<string, LockAnswer>()
const preemptHandlers = new Map<string, (by: string) => void>()

/**
 * Runs `body` while holding all resources, and always releases them. Acquires them in a fixed order to prevent deadlocks.
 *
 * @throws BUSY if a resource is held and this run may not wait.
 * @throws PREEMPTED if a failover takes a resource. This cancels `body`.
 */
export async function withLocks<T>(resources: string[], options: LockOptions, body: () => Promise<T>): Promise<T> {
  const { workflowId, runId } = workflowInfo()
  let preemptedBy: string | undefined
  const scope = new CancellationScope()
  setHandler(lockAnswerSignal, (answer) => void answers.set(answer.resource, answer))
  setHandler(preemptSignal, ({ resource, by }) => preemptHandlers.get(resource)?.(by))
  const requested: string[] = []
  const take = async (resource: string): Promise<void> => {
    requested.push(resource)
    preemptHandlers.set(resource, (by) => {
      preemptedBy ??= by
      scope.cancel()
    })
    await takeLock(resource, options)
  }
  const never = options.never ?? []
  const refusable = [...resources].sort().filter((resource) => never.includes(resource))
  const others = [...resources].sort().filter((resource) => !never.includes(resource))
  try {
    // Acquisition is cancellable too, so that a run that waits for one lock releases a preempted lock immediately.
    return await scope.run(async () => {
      for (const resource of refusable) await take(resource)
      if (options.together) await Promise.all(others.map(take))
      else for (const resource of others) await take(resource)
      return body()
    })
  } catch (error) {
    if (preemptedBy && isCancellation(error))
      throw workflowFailure('PREEMPTED', `Stopped by ${preemptedBy}, which takes priority`, { object: preemptedBy })
    throw error
  } finally {
    await CancellationScope.nonCancellable(async () => {
      for (const resource of requested) {
        preemptHandlers.delete(resource)
        await getExternalWorkflowHandle(`lock/${resource}`)
          .signal(releaseSignal, { workflowId, runId })
          .catch(() => undefined)
      }
    })
  }
}

/** Resolves when this run holds the resource. Throws BUSY if the request is refused. */
async function takeLock(resource: string, { work, wait, never = [], what, view }: LockOptions): Promise<void> {
  const { workflowId, runId, parent } = workflowInfo()
  const requester = { workflowId, runId, ...(parent && { parent: { workflowId: parent.workflowId, runId: parent.runId } }) }
  answers.delete(resource)
  const response = await acquireLock.executeWithOptions({ summary: `lock ${resource}` }, [
    { resource, ...requester, work, priority: PRIORITY[work], wait: wait && !never.includes(resource), what },
  ])
  if (view && response?.behind !== undefined && !answers.has(resource)) view.waitFor(response.behind)
  try {
    await condition(() => answers.has(resource))
  } finally {
    view?.waitFor(undefined)
  }
  const answer = answers.get(resource)
  if (answer?.granted) return
  throw workflowFailure('BUSY', `${resource} is busy: ${answer?.holder ?? 'another run'} since ${answer?.since ?? 'a moment'}`, {
    object: resource,
    ...(answer?.holderId && { next: `wait for it, or cancel it: holdfast run cancel ${answer.holderId}` }),
    details: { holder: answer?.holder },
  })
}
