/** Exponential backoff with jitter for transient store errors. */
import { setTimeout as delay } from 'node:timers/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { progressWatchdog } from '../../process/watchdog.ts'

export interface BackoffOptions {
  /** Maximum number of attempts, including the first; 6 by default. */
  attempts?: number
  /** Delay after the first failure; 200 ms by default. It doubles after each failure, and jitter shortens it by up to half. */
  firstPauseMs?: number
  maxPauseMs?: number
}

/** Tracks the failures of one request, or of one stream since it last made progress. */
export interface Backoff {
  /** Waits before the next attempt. Throws if the error is not transient or no attempts remain. */
  failed(error: unknown): Promise<void>
  progressed(): void
}

/** Starts a backoff for one operation. `what` describes it in the final error, such as `read <key>`. */
export type BackoffFactory = (what: string, signal?: AbortSignal) => Backoff

/** Returns a factory of backoffs for operations on the store named `store`. */
export function createBackoffFactory(
  store: string,
  { attempts = 6, firstPauseMs = 200, maxPauseMs = 10_000 }: BackoffOptions = {},
): BackoffFactory {
  return (what, signal) => {
    let failures: string[] = []
    let since = performance.now()
    const watchdog = progressWatchdog()
    return {
      async failed(error) {
        if (!isTransientStoreError(error)) throw error
        failures.push(messageOf(error))
        if (failures.length >= attempts) throw attemptsExhaustedError(store, what, error, failures, performance.now() - since)
        const pause = Math.min(firstPauseMs * 2 ** (failures.length - 1), maxPauseMs)
        await delay(pause * (1 - Math.random() / 2), undefined, { signal })
      },
      progressed() {
        watchdog?.noteProgress()
        if (failures.length === 0) return
        failures = []
        since = performance.now()
      },
    }
  }
}

/** Only STORE_UNREACHABLE is retried here. Other remedies, such as starting a new upload, are left to the caller. */
function isTransientStoreError(error: unknown): error is HoldfastError {
  return error instanceof HoldfastError && error.code === 'STORE_UNREACHABLE' && error.retryable
}

function attemptsExhaustedError(store: string, what: string, last: HoldfastError, failures: string[], elapsedMs: number): HoldfastError {
  const seconds = Math.max(1, Math.round(elapsedMs / 1000))
  return new HoldfastError(
    last.code,
    `Cannot ${what} in ${store}: ${failures.length} attempts failed within ${seconds} s, the last one with: ${messageOf(last)}`,
    {
      object: last.object,
      next: last.next,
      cause: last,
      details: { tries: failures },
    },
  )
}
