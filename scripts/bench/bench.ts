/** The context that is passed to every benchmark. */
import type { BenchRow } from './rows.ts'

export interface Bench {
  /** Temporary directory, removed when the benchmark group ends. The PostgreSQL OS user can access it. */
  dir: string
  signal: AbortSignal
  say(line: string): void
  /** Cleanup actions run in reverse order when the benchmark group ends, or on Ctrl-C. */
  cleanup: { add(action: () => Promise<void>): void }
  /** Size of the database, in bytes. */
  size: number
  /** Size of the stream and the dump in the memory benchmarks, in bytes. It also determines their number of files. */
  stream: number
  /** The number of sources in the scale benchmark. */
  sources: number
  rounds: number
  /**
   * The path of an installed `holdfast` command to measure. By default, benchmarks of whole commands install the
   * checkout.
   */
  command?: string
  /** The path of the `holdfast` command of an earlier build, which `repair`, `undo` and `speed-*` compare with. */
  baseline?: string
  cores: number
  add(row: BenchRow): void
}

/**
 * Waits for a promise, but rejects as soon as `signal` aborts. The work behind the promise continues until the caller
 * stops it.
 */
export function raceWithAbort<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  promise.catch(() => {})
  return Promise.race([
    promise,
    new Promise<never>((_, reject) => {
      if (signal.aborted) reject(signal.reason)
      signal.addEventListener('abort', () => reject(signal.reason), { once: true })
    }),
  ])
}
