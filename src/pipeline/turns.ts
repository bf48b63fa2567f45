/** A concurrency limit. Who has to wait is told for whom, and the more urgent go first. */
import { allowSilence, unlessAbandoned } from '../process/watchdog.ts'
export interface Turns {
  /** Runs the body once there is room. An abort ends the waiting. */
  run<T>(body: () => Promise<T>, options?: TurnOptions): Promise<T>
}

export interface TurnOptions {
  signal?: AbortSignal
  /** What the others are told that they wait for. */
  name?: string
  /** As Temporal counts: 1 is the most urgent, 5 the least. Equal ones go in the order in which they came. */
  priority?: number
  /** Called with the names of those who have a turn, at first and whenever they change. */
  onWait?(behind: string[]): void
}

const URGENT = 1
export const NORMAL = 3

interface Turn extends Required<Pick<TurnOptions, 'name' | 'priority'>> {
  onWait: TurnOptions['onWait']
  enter(): void
}

/** `most` run at once, and `forUrgent` more where these are urgent: a restore does not wait for the end of a long backup. */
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
