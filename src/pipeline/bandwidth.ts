/** A limit on bytes per second that all uploads through it share. */
import { setTimeout as delay } from 'node:timers/promises'
import { allowSilence } from '../process/watchdog.ts'

/** A limit on bytes per second that several uploads share. */
export interface BandwidthLimiter {
  /** Resolves when the bytes may be sent. */
  take(bytes: number, signal?: AbortSignal): Promise<void>
}

/**
 * Creates a limiter that paces callers evenly and allows no burst after an idle period.
 *
 * @param limit - Bytes per second. A function is evaluated for every request and may return undefined for no limit.
 * @param now - A clock in milliseconds.
 */
export function createBandwidthLimiter(
  limit: number | (() => number | undefined),
  now: () => number = () => performance.now(),
): BandwidthLimiter {
  const limitNow = typeof limit === 'number' ? () => limit : limit
  let nextFreeAt = 0
  return {
    async take(bytes, signal) {
      const bytesPerSecond = limitNow()
      if (bytesPerSecond === undefined) return
      const start = Math.max(nextFreeAt, now())
      nextFreeAt = start + (bytes / bytesPerSecond) * 1000
      const wait = start - now()
      if (wait > 0) await allowSilence(delay(wait, undefined, signal ? { signal } : {}))
    },
  }
}
