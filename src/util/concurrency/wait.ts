/** Polls for a condition, with a timeout and cancellation. */
import { once } from 'node:events'
import { connect } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { asPolling } from './watchdog.ts'
import type { ProbeAnswer } from '../../core/timeouts.ts'

/** Options of `until` and `becomesTrue`. */
interface UntilOptions {
  timeoutMs: number
  /** The polling interval. The default is 50 ms. */
  everyMs?: number
  /** A description of the awaited condition. It completes the timeout message "waited 5 s for …". */
  label: string
  signal?: AbortSignal
  /**
   * Called after each unsuccessful check. Whenever its result changes, `timeoutMs` starts again. Undefined means that
   * nothing was observed, and does not count as a change.
   */
  getProgress?(): number | string | undefined
}

/**
 * Polls `check` until it returns a value other than undefined or false, and returns that value. An error from `check`
 * is rethrown, not retried.
 *
 * @throws PROCESS_TIMEOUT after `timeoutMs` without progress, even if `check` hangs.
 * @throws CANCELLED if the signal is aborted.
 */
export async function until<T>(
  check: () => Promise<T | undefined | false> | T | undefined | false,
  options: UntilOptions,
): Promise<T> {
  const { timeoutMs, everyMs = 50, label, signal, getProgress } = options
  const ended = new AbortController()
  const { promise: interrupted, reject } = Promise.withResolvers<never>()
  const timer = setTimeout(
    () => reject(errors.processTimeout(`waited ${timeoutMs / 1000} s for ${label}`, { object: label })),
    timeoutMs,
  )
  const cancel = () =>
    reject(errors.cancelled(`cancelled while waiting for ${label}`, { object: label, cause: signal?.reason }))
  if (signal?.aborted) cancel()
  signal?.addEventListener('abort', cancel, { once: true })
  try {
    let progress = getProgress?.()
    for (;;) {
      if (signal?.aborted) await interrupted
      const found = await Promise.race([asPolling(check), interrupted])
      if (found !== undefined && found !== false) return found
      const previous = progress
      progress = getProgress?.() ?? previous
      if (progress !== previous) timer.refresh()
      await Promise.race([delay(everyMs, undefined, { signal: ended.signal }), interrupted])
    }
  } finally {
    ended.abort()
    clearTimeout(timer)
    signal?.removeEventListener('abort', cancel)
    // Avoid an unhandled rejection from the promise that lost the race.
    interrupted.catch(() => {})
  }
}

/** Polls `check` until it returns true. Unlike `until`, returns false after the timeout instead of throwing. */
export async function becomesTrue(check: () => Promise<boolean>, options: UntilOptions): Promise<boolean> {
  return until(check, options).catch((error: unknown) => {
    if (hasErrorCode(error, 'PROCESS_TIMEOUT')) return false
    throw error
  })
}

/** Probes whether a TCP connection succeeds. The answer is unknown if it neither succeeds nor fails in two seconds. */
export async function probeListener(host: string, port: number): Promise<ProbeAnswer> {
  const socket = connect({ host, port })
  try {
    await once(socket, 'connect', { signal: AbortSignal.timeout(2_000) })
    return 'yes'
  } catch (error) {
    return (error as Error).name === 'AbortError' ? 'unknown' : 'no'
  } finally {
    socket.destroy()
  }
}

/**
 * Awaits `work`, and meanwhile calls `check` after every `intervalMs`. No check is still running when this function
 * returns or throws.
 *
 * @throws The error of `work`, or of `check`. In the latter case `work` keeps running, and the caller must stop it.
 */
export async function watchWhile<T>(work: Promise<T>, intervalMs: number, check: () => Promise<void>): Promise<T> {
  const ended = new AbortController()
  const end = () => ended.abort()
  work.then(end, end)
  while (await delay(intervalMs, true, { signal: ended.signal }).catch(() => false)) await check()
  return work
}
