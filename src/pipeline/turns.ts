/** A semaphore with priorities that reports the running tasks to the waiting tasks. */
import { allowSilence, unlessAbandoned } from '../process/watchdog.ts'
/** Limits how many tasks run concurrently. */
export interface Turns {
  /** Runs `body` once a slot is free. Aborting the signal cancels the wait. */
  run<T>(body: () => Promise<T>, options?: TurnOptions): Promise<T>
}

/** Options for one task that waits for a semaphore slot. */
export interface TurnOptions {
  signal?: AbortSignal
  /** The task name that is reported to waiting tasks. */
  name?: string
  /** From 1 (highest) to 5 (lowest), as in Temporal. Tasks of equal priority run in arrival order. */
  priority?: number
  /** Called with the names of the running tasks when this task starts to wait, and again as tasks arrive or finish. */
  onWait?(behind: string[]): void
}

const URGENT = 1
/** The default task priority. */
export const NORMAL = 3

interface Turn extends Required<Pick<TurnOptions, 'name' | 'priority'>> {
  onWait: TurnOptions['onWait']
  enter(): void
}

/**
 * Creates a semaphore with `limit` slots, plus `urgentSlots` that only tasks of priority 1 may use, so that a restore does not wait for a
 * long backup.
 */
export function createTurns(most: number, forUrgent = 0): Turns {
  const running: Turn[] = []
  const waiting: Turn[] = []
  const admit = () => {
    for (let next = waiting[0]; next && running.length < most + (next.priority <= URGENT ? forUrgent : 0); next = waiting[0]) {
      running.push(next)
      waiting.shift()
      next.enter()
    }
    for (const { onWait } of waiting) onWait?.(running.map(({ name }) => name))
  }
  const room = ({ signal, name = '', priority = NORMAL, onWait }: TurnOptions) =>
    new Promise<Turn>((resolve, reject) => {
      const leave = () => {
        waiting.splice(waiting.indexOf(turn), 1)
        reject(signal?.reason)
      }
      const enter = () => {
        signal?.removeEventListener('abort', leave)
        resolve(turn)
      }
      const turn: Turn = { name, priority, onWait, enter }
      const behind = waiting.findIndex((other) => other.priority > priority)
      waiting.splice(behind < 0 ? waiting.length : behind, 0, turn)
      signal?.addEventListener('abort', leave, { once: true })
      admit()
    })
  return {
    async run(body, options = {}) {
      options.signal?.throwIfAborted()
      const turn = await allowSilence(room(options))
      try {
        return await unlessAbandoned(body())
      } finally {
        running.splice(running.indexOf(turn), 1)
        admit()
      }
    },
  }
}
