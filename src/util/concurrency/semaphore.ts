/** A semaphore with task priorities. Each waiting task receives the names of the running tasks. */
import { allowSilence, unlessAbandoned } from './watchdog.ts'
/** Limits how many tasks run concurrently. */
export interface Semaphore {
  /** Runs `body` once a slot is free. Aborting the signal cancels the wait. */
  run<T>(body: () => Promise<T>, options?: SemaphoreTaskOptions): Promise<T>
}

/** Options for one task that waits for a semaphore slot. */
export interface SemaphoreTaskOptions {
  signal?: AbortSignal
  /** The task name that is reported to waiting tasks. */
  name?: string
  /**
   * The priority of the task, from 1 (highest) to 5 (lowest), as in Temporal. Tasks of equal priority run in arrival
   * order.
   */
  priority?: number
  /** Called with the names of the running tasks when this task starts to wait, and again as tasks arrive or finish. */
  onWait?(behind: string[]): void
  /** True if the running tasks belong to the same attempt. The wait must then not hide that they have stalled. */
  isSameAttempt?: boolean
}

const URGENT_PRIORITY = 1
/** The default task priority. */
export const NORMAL_PRIORITY = 3

interface SemaphoreTask extends Required<Pick<SemaphoreTaskOptions, 'name' | 'priority'>> {
  onWait: SemaphoreTaskOptions['onWait']
  enter(): void
}

/**
 * Creates a semaphore with `limit` slots, plus `urgentSlots` that only tasks of priority 1 may use, so that a restore
 * does not wait for a long backup.
 */
export function createSemaphore(limit: number, urgentSlots = 0): Semaphore {
  const running: SemaphoreTask[] = []
  const waiting: SemaphoreTask[] = []
  const admit = () => {
    for (
      let next = waiting[0];
      next && running.length < limit + (next.priority <= URGENT_PRIORITY ? urgentSlots : 0);
      next = waiting[0]
    ) {
      running.push(next)
      waiting.shift()
      next.enter()
    }
    for (const { onWait } of waiting) onWait?.(running.map(({ name }) => name))
  }
  const acquire = ({ signal, name = '', priority = NORMAL_PRIORITY, onWait }: SemaphoreTaskOptions) =>
    new Promise<SemaphoreTask>((resolve, reject) => {
      const leave = () => {
        waiting.splice(waiting.indexOf(task), 1)
        reject(signal?.reason)
      }
      const enter = () => {
        signal?.removeEventListener('abort', leave)
        resolve(task)
      }
      const task: SemaphoreTask = { name, priority, onWait, enter }
      const behind = waiting.findIndex((other) => other.priority > priority)
      waiting.splice(behind < 0 ? waiting.length : behind, 0, task)
      signal?.addEventListener('abort', leave, { once: true })
      admit()
    })
  return {
    async run(body, options = {}) {
      options.signal?.throwIfAborted()
      const task = await (options.isSameAttempt ? acquire(options) : allowSilence(acquire(options)))
      try {
        return await unlessAbandoned(body())
      } finally {
        running.splice(running.indexOf(task), 1)
        admit()
      }
    },
  }
}

/** Runs a task once a slot is free. The waiting task with the lowest `priority` starts first. */
export type JobPool = <T>(task: () => Promise<T>, priority?: number) => Promise<T>

/** Limits the concurrent tasks of one attempt. Once `signal` is aborted, waiting and new tasks are rejected. */
export function createJobPool(limit: number, signal: AbortSignal): JobPool {
  const slots = createSemaphore(limit)
  return (task, priority = 0) => slots.run(task, { signal, priority, isSameAttempt: true })
}
