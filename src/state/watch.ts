/** A state that is expensive to read, read once for all who ask, and anew for as long as somebody looks. */
import { setTimeout as delay } from 'node:timers/promises'

export interface Watched<T> {
  /** The last that is known; waits only where nothing is known yet, or where it is too old to be shown. */
  read(): Promise<T>
  /** Told of each new state until it is called off. */
  watch(listener: (state: T) => void): () => void
  /** Something has changed since this moment: a state from before it is not shown again. */
  expire(since: number): void
  close(): void
}

/** A look that takes long is rare: one that takes a second is followed by 20 without any. */
const REST = 20
const LONGEST_REST_MS = 300_000
/** A state is too old to be shown after as many times as long. */
const OLD = 4

/** How long a reader waits for a new state where an old one is known. */
const PATIENCE_MS = 2_000

/** `isWhole` says whether a look found everything: one that did not, as while a server starts, is made again soon. */
export function createWatched<T>(look: () => Promise<T>, everyMs: number, isWhole: (state: T) => boolean = () => true): Watched<T> {
  const listeners = new Set<(state: T) => void>()
  let last: { state: T; at: number; begun: number } | undefined
  let changedAt = 0
  let looking: Promise<T> | undefined
  let timer: NodeJS.Timeout | undefined
  let restMs = everyMs
  let tookMs = 0

  const lookNow = async (): Promise<T> => {
    const started = Date.now()
    try {
      const state = await look()
      last = { state, at: Date.now(), begun: started }
      // One slow look says little: the first reads everything, often while the machine is busy starting.
      const usualMs = Math.min(tookMs, last.at - started)
      tookMs = last.at - started
      restMs = isWhole(state) ? Math.min(LONGEST_REST_MS, Math.max(everyMs, REST * usualMs)) : everyMs
      for (const listener of listeners) listener(state)
      return state
    } catch (error) {
      // What was known before says nothing while nobody can look.
      last = undefined
      throw error
    }
  }
  const lookOnce = () => {
    looking ??= lookNow().finally(() => {
      looking = undefined
    })
    return looking
  }
  const again = () => {
    clearTimeout(timer)
    if (listeners.size > 0) timer = setTimeout(() => void lookOnce().then(again, again), restMs)
  }
  return {
    async read() {
      const age = last === undefined ? Number.POSITIVE_INFINITY : Date.now() - last.at
      const isOutdated = () => last !== undefined && last.begun < changedAt
      if (!last || isOutdated() || age > OLD * restMs) {
        const state = await lookOnce()
        // It may have begun before the change.
        return isOutdated() ? lookOnce() : state
      }
      const { state } = last
      // Most looks are quick, and then nobody is shown what is old.
      return age > restMs ? Promise.race([lookOnce(), delay(PATIENCE_MS, state, { ref: false })]) : state
    },
    watch(listener) {
      listeners.add(listener)
      if (listeners.size === 1) again()
      return () => void listeners.delete(listener)
    },
    expire(since) {
      changedAt = Math.max(changedAt, since)
    },
    close() {
      listeners.clear()
      clearTimeout(timer)
    },
  }
}
