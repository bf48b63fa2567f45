/**
 * Limits how many long activities, such as backups and restores, run concurrently on a worker.
 *
 * Other activities bypass the limit, so failovers, rollbacks and health checks never wait for a backup. The worker
 * accepts a long activity from Temporal immediately and queues it in memory. A busy worker therefore never causes a
 * schedule-to-start timeout. The exception is `BULK_QUEUE`, whose backlog stays in Temporal.
 */
import { Context } from '@temporalio/activity'
import type { ActivityExecuteInput, ActivityInboundCallsInterceptor, Next } from '@temporalio/worker'
import { isLongActivity } from '../../src/contract/queues-and-roles.ts'
import {
  NORMAL_PRIORITY,
  type SemaphoreTaskOptions,
  type Semaphore,
  createSemaphore,
} from '../../src/util/concurrency/semaphore.ts'
import { reportProgress } from './heartbeat-context.ts'

/** Makes long activities wait for a free slot, and reports the wait as progress. */
export class ConcurrencyLimitInterceptor implements ActivityInboundCallsInterceptor {
  readonly #slots: Semaphore
  /** Warm standbys have slots of their own, so that a rebuild never delays a backup. */
  readonly #standbySlots = createSemaphore(2)

  constructor(semaphore: Semaphore) {
    this.#slots = semaphore
  }

  async execute(input: ActivityExecuteInput, next: Next<ActivityInboundCallsInterceptor, 'execute'>): Promise<unknown> {
    const activity = Context.current()
    const isStandby = activity.info.activityType === 'updateWarmStandby'
    if (!isStandby && !isLongActivity(activity.info.activityType)) return next(input)
    const begin = () => {
      reportProgress(activity, { phase: 'starting' })
      return next(input)
    }
    return runInSlot(isStandby ? this.#standbySlots : this.#slots, begin)
  }
}

/**
 * Returns the name and priority with which an activity waits for a slot. The workflow sets the priority; lower values
 * go first.
 */
export function getSlotRequest({
  info,
  cancellationSignal,
}: Pick<Context, 'info' | 'cancellationSignal'>): SemaphoreTaskOptions {
  const { workflowExecution, activityType } = info
  const priority = info.priority?.priorityKey ?? NORMAL_PRIORITY
  return {
    signal: cancellationSignal,
    name: workflowExecution?.workflowId ?? activityType,
    // A snapshot uses space on the source until it is uploaded, so uploads go before backups that have not started.
    priority: activityType === 'upload' ? priority - 0.5 : priority,
  }
}

/** Runs `body` once a slot is free. Until then, the current activity reports the reason for the wait. */
export function runInSlot<T>(slots: Semaphore, body: () => Promise<T>): Promise<T> {
  const activity = Context.current()
  return slots.run(body, {
    ...getSlotRequest(activity),
    onWait: (behind) => reportProgress(activity, { phase: 'waiting for a free slot', behind }),
  })
}
