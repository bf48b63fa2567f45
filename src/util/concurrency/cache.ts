/** Provides caches for state that is expensive to read. */
import { setTimeout as delay } from 'node:timers/promises'

/** A cached value that all readers share. It is refreshed in the background while it has listeners. */
export interface RefreshingCache<T> {
  /**
   * Returns the cached value. If the value is missing or expired, waits for a refresh. If the value is only due for a
   * refresh, waits up to two seconds and then returns the old value.
   *
   * @param maxWaitMs - After this time, returns even an expired value, and the refresh continues.
   */
  read(maxWaitMs?: number): Promise<T>
  /** Calls the listener after each refresh. Returns a function that unsubscribes. */
  watch(listener: (state: T) => void): () => void
  /** Invalidates the cached value if loading it began before the time `since`, in epoch milliseconds. */
  expire(since: number): void
  close(): void
}

/**
 * The pause between two cache refreshes, as a multiple of the time that a refresh takes. Values that load slowly are
 * therefore refreshed less often.
 */
const PAUSE_FACTOR = 20
const MAX_PAUSE_MS = 300_000
/** The lifetime of a cached value, as a multiple of the pause between refreshes. */
const EXPIRY_FACTOR = 4

/** How long a reader waits for a refresh before it receives the previous value. */
const MAX_REFRESH_WAIT_MS = 2_000

/**
 * Creates a cache for the result of the function `load`.
 *
 * @param everyMs - The minimum pause between refreshes. The pause grows if `load` is slow.
 * @param isComplete - Returns false for a partial result, for example while a server starts. A partial result is
 *   refreshed after `everyMs`, however slow `load` was.
 */
export function createRefreshingCache<T>(
  load: () => Promise<T>,
  everyMs: number,
  isComplete: (state: T) => boolean = () => true,
): RefreshingCache<T> {
  const listeners = new Set<(state: T) => void>()
  let last: { state: T; at: number; begun: number } | undefined
  let changedAt = 0
  let pendingRefresh: Promise<T> | undefined
  let timer: NodeJS.Timeout | undefined
  let pauseMs = everyMs
  let tookMs = 0

  const refresh = async (): Promise<T> => {
    const started = Date.now()
    try {
      const state = await load()
      last = { state, at: Date.now(), begun: started }
      // Use the faster of the last two refreshes. The first one reads everything, often while the machine is still
      // starting.
      const usualMs = Math.min(tookMs, last.at - started)
      tookMs = last.at - started
      pauseMs = isComplete(state) ? Math.min(MAX_PAUSE_MS, Math.max(everyMs, PAUSE_FACTOR * usualMs)) : everyMs
      for (const listener of listeners) listener(state)
      return state
    } catch (error) {
      // Drop the cached value, because it can no longer be confirmed.
      last = undefined
      throw error
    }
  }
  const refreshShared = () => {
    pendingRefresh ??= refresh().finally(() => {
      pendingRefresh = undefined
    })
    return pendingRefresh
  }
  const scheduleRefresh = () => {
    clearTimeout(timer)
    if (listeners.size > 0)
      timer = setTimeout(() => void refreshShared().then(scheduleRefresh, scheduleRefresh), pauseMs)
  }
  const isOutdated = () => last !== undefined && last.begun < changedAt
  const readCurrent = async () => {
    const state = await refreshShared()
    // The shared refresh may have started before the invalidation.
    return isOutdated() ? refreshShared() : state
  }
  return {
    async read(maxWaitMs) {
      if (!last) return readCurrent()
      const { state, at } = last
      const age = Date.now() - at
      const isExpired = isOutdated() || age > EXPIRY_FACTOR * pauseMs
      if (!isExpired && age <= pauseMs) return state

      // Most refreshes are fast, so a short wait usually avoids returning a stale value.
      const waitMs = isExpired ? maxWaitMs : MAX_REFRESH_WAIT_MS
      return waitMs === undefined ? readCurrent() : Promise.race([readCurrent(), delay(waitMs, state, { ref: false })])
    },
    watch(listener) {
      listeners.add(listener)
      if (listeners.size === 1) scheduleRefresh()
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

/**
 * A cache with one value per name. `key` identifies the version of the value, and `read` is called again only if `key`
 * changes.
 */
type KeyedCache<T> = (name: string, key: string, read: () => Promise<T>) => Promise<T>

export function createKeyedCache<T>(): KeyedCache<T> {
  const entries = new Map<string, { key: string; value: T }>()
  return async (name, key, read) => {
    const found = entries.get(name)
    if (found?.key === key) return found.value
    const value = await read()
    entries.set(name, { key, value })
    return value
  }
}
