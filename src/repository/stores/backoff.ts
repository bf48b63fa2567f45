/** Exponential backoff with jitter for transient store errors. */
import { setTimeout as delay } from 'node:timers/promises'
import { amendError, hasErrorCode } from '../../core/errors.ts'
import { progressWatchdog } from '../../util/concurrency/watchdog.ts'

export interface BackoffOptions {
  /** The files and references that have the store's credentials. A refusal names them. */
  credentialOrigins?: string[]
  /** Maximum number of attempts, including the first; 6 by default. */
  attempts?: number
  /**
   * Delay after the first failure; 200 ms by default. It doubles after each failure, and jitter shortens it by up to
   * half.
   */
  firstPauseMs?: number
}

const MAX_PAUSE_MS = 10_000

/** The retry state of one request or stream. For a stream, the failure count is reset whenever data arrives. */
export interface Backoff {
  /** Waits before the next attempt. Throws if the error is not transient or no attempts remain. */
  failed(error: unknown): Promise<void>
  progressed(): void
}

/**
 * Creates the retry state for one operation. `operation` is a description for the final error, such as `read <key>`.
 */
export type BackoffFactory = (operation: string, signal?: AbortSignal) => Backoff

/**
 * Returns a function that creates the retry state for each operation on a store. `store` is the store's name in error
 * messages.
 */
export function createBackoffFactory(
  store: string,
  { attempts = 6, firstPauseMs = 200, credentialOrigins = [] }: BackoffOptions = {},
): BackoffFactory {
  return (operation, signal) => {
    let failures: string[] = []
    let since = performance.now()
    const watchdog = progressWatchdog()
    return {
      async failed(error) {
        if (
          hasErrorCode(error, 'STORE_DENIED') &&
          credentialOrigins.length > 0 &&
          !error.details?.['credentialOrigins']
        )
          throw amendError(error, {
            message: `${error.message.replace(/\.$/, '')}. The credentials came from ${credentialOrigins.join(' and ')}`,
            details: { ...error.details, credentialOrigins },
          })
        // Other remedies, such as starting a new upload, are left to the caller.
        if (!hasErrorCode(error, 'STORE_UNREACHABLE') || !error.retryable) throw error
        failures.push(error.message)
        if (failures.length >= attempts) {
          const seconds = Math.max(1, Math.round((performance.now() - since) / 1000))
          const message = `Cannot ${operation} in ${store}: ${failures.length} attempts failed within ${seconds} s, the last one with: ${error.message}`
          throw amendError(error, { message, details: { tries: failures } })
        }
        const pause = Math.min(firstPauseMs * 2 ** (failures.length - 1), MAX_PAUSE_MS)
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
