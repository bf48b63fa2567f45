/**
 * The progress watchdog, which aborts an activity attempt that makes no progress.
 *
 * Shared code (programs, stores, database sessions) finds the current watchdog through AsyncLocalStorage, so drivers do
 * not have to pass it along. Without a watchdog, the reporting functions do nothing.
 */
import { AsyncLocalStorage } from 'node:async_hooks'
import { randomBytes } from 'node:crypto'
import { createReadStream, type PathLike } from 'node:fs'
import { copyFile } from 'node:fs/promises'

/** A program, connection or request that the watchdog monitors, and releases if the activity attempt stalls. */
interface WatchedResource {
  /** The name of the resource in the error that reports a stall, such as `pg_dump`. */
  label?: string
  /**
   * Returns true if the resource is busy. The watchdog polls this method while the attempt reports no other progress.
   * An error counts as false.
   */
  isWorking?(): Promise<boolean> | boolean
  /**
   * Releases the resource after a stall. Must be idempotent. If this method throws, its message is added to the error
   * that reports the stall.
   */
  stop?(): Promise<void> | void
}

interface Stall {
  /** Labels of the programs, connections and requests that were open when the attempt stalled. */
  waitingFor: string[]
  /** Messages of the errors that occurred while resources were released. */
  leftovers: string[]
}

interface WatchdogOptions {
  timeoutMs: number
  /** Builds the error that a stalled attempt throws. */
  createError(stall: Stall): Error
}

/**
 * Timeout for checking or releasing a watched resource. Both calls may hang on the same dead connection as the stalled
 * work.
 */
const RESOURCE_TIMEOUT_MS = 20_000
/**
 * How long the watchdog waits for an aborted attempt to clean up, before it reports the stall without waiting further.
 */
const CLEANUP_MS = 30_000
const LONGEST_TICK_MS = 30_000

const storage = new AsyncLocalStorage<{ watchdog: Watchdog; isPolling: boolean }>()

/** Monitors one activity attempt, and aborts it after `timeoutMs` without progress. */
export class Watchdog {
  /** A random ID of the attempt, which is used to name its database sessions. */
  readonly id = randomBytes(4).toString('hex')
  readonly timeoutMs: number
  readonly #createError: WatchdogOptions['createError']
  readonly #resources = new Map<unknown, WatchedResource>()
  readonly #probes = new Map<WatchedResource, Promise<void>>()
  readonly #stalled = new AbortController()
  readonly #abandoned = new AbortController()
  // Counted in timer ticks instead of clock time, so that time during which the worker was suspended does not count.
  #idleMs = 0
  #silentMs = 0
  #exemptions = 0

  constructor({ timeoutMs, createError }: WatchdogOptions) {
    this.timeoutMs = timeoutMs
    this.#createError = createError
  }

  /** A signal that is aborted when the watchdog detects a stall. */
  get signal(): AbortSignal {
    return this.#stalled.signal
  }

  /** A signal that is aborted when the watchdog stops waiting for stalled work to end. */
  get abandoned(): AbortSignal {
    return this.#abandoned.signal
  }

  /** True if the last progress report is older than `timeoutMs`, even if the timeout is currently suspended. */
  get isOverdue(): boolean {
    return this.#silentMs > this.timeoutMs
  }

  noteProgress(): void {
    this.#idleMs = 0
    this.#silentMs = 0
  }

  /**
   * Registers a resource with the watchdog, and returns a function that unregisters the resource. An earlier resource
   * with the same key is replaced.
   */
  watch(resource: WatchedResource, key: unknown = resource): () => void {
    this.#resources.set(key, resource)
    return () => void this.#resources.delete(key)
  }

  /** Suspends the timeout until the returned function is called. Call that function only once. */
  suspend(): () => void {
    this.#exemptions += 1
    return () => {
      this.#exemptions -= 1
    }
  }

  /**
   * Runs `body` under the watchdog. After a stall, throws the error that the option `createError` builds, even if
   * `body` ignores the abort signal and never settles.
   */
  async run<T>(body: () => Promise<T>): Promise<T> {
    const work = storage.run({ watchdog: this, isPolling: false }, async () => body())
    const settled = work.then(
      () => true,
      () => true,
    )
    if (!(await this.#awaitStall(settled))) return work
    const waitingFor = [...new Set([...this.#resources.values()].flatMap(({ label }) => label ?? []))]
    this.#stalled.abort(this.#createError({ waitingFor, leftovers: [] }))
    const [leftovers, hasEnded] = await Promise.all([
      this.#stopAll(),
      raceTimeout(Math.min(this.timeoutMs, CLEANUP_MS), settled),
    ])
    // The clean-up of the work may have opened connections that hang too.
    const stopErrors = hasEnded ? leftovers : await this.#stopAll()
    const error = this.#createError({ waitingFor, leftovers: stopErrors })
    this.#abandoned.abort(error)
    throw error
  }

  /** Monitors the work. Resolves with true if the work stalls, or with false once the work has settled. */
  #awaitStall(settled: Promise<unknown>): Promise<boolean> {
    const tickMs = Math.min(this.timeoutMs / 5, LONGEST_TICK_MS)
    const { promise, resolve } = Promise.withResolvers<boolean>()
    const tick = async () => {
      const wasQuiet = this.#idleMs > 0
      this.#silentMs += tickMs
      this.#idleMs = this.#exemptions > 0 ? 0 : this.#idleMs + tickMs
      if (!wasQuiet) return
      const probed = this.#probeAll()
      if (this.#idleMs <= this.timeoutMs) return
      await raceTimeout(RESOURCE_TIMEOUT_MS, probed)
      if (this.#idleMs > this.timeoutMs) resolve(true)
    }
    const timer = setInterval(() => void tick(), tickMs)
    void settled.then(() => resolve(false))
    return promise.finally(() => clearInterval(timer))
  }

  #probeAll(): Promise<unknown> {
    for (const resource of this.#resources.values()) {
      if (!resource.isWorking || this.#probes.has(resource)) continue
      const probe = async () => {
        if (await resource.isWorking?.()) this.noteProgress()
      }
      const done = () => void this.#probes.delete(resource)
      this.#probes.set(resource, probe().then(done, done))
    }
    return Promise.all(this.#probes.values())
  }

  async #stopAll(): Promise<string[]> {
    const problems = new Set<string>()
    const stops = [...this.#resources.values()].map(async (resource) => resource.stop?.())
    await raceTimeout(
      RESOURCE_TIMEOUT_MS,
      Promise.all(stops.map((stop) => stop.catch((error: Error) => problems.add(error.message)))),
    )
    return [...problems]
  }
}

/** Returns the result of `work`, or undefined if `work` takes longer than `ms` milliseconds. */
function raceTimeout<T>(ms: number, work: Promise<T>): Promise<T | undefined> {
  const timeout = Promise.withResolvers<undefined>()
  const timer = setTimeout(() => timeout.resolve(undefined), ms)
  return Promise.race([work, timeout.promise]).finally(() => clearTimeout(timer))
}

/** Returns the watchdog of the current attempt, if any. */
export const currentWatchdog = (): Watchdog | undefined => storage.getStore()?.watchdog

/**
 * Returns the watchdog that receives progress reports, or undefined inside `asPolling` (polling does not count as
 * progress).
 *
 * The result depends on the async context. For use in an event callback, get the watchdog before registering the
 * callback.
 */
export function progressWatchdog(): Watchdog | undefined {
  const store = storage.getStore()
  return store?.isPolling ? undefined : store?.watchdog
}

/**
 * Tells the watchdog that a unit of work was completed, such as a request or a chunk. Never call this from a timer,
 * which would hide a stall.
 */
export const noteProgress = (): void => progressWatchdog()?.noteProgress()

/**
 * Runs a status check without counting its queries and programs as progress. Otherwise an endless polling loop would
 * never be detected as a stall.
 */
export function asPolling<T>(check: () => T): T {
  const watchdog = currentWatchdog()
  return watchdog ? storage.run({ watchdog, isPolling: true }, check) : check()
}

/**
 * Calls `start` outside the current watchdog. Use this to open a resource that outlives the attempt, such as a shared
 * connection.
 */
export const withoutWatchdog = <T>(start: () => T): T => storage.exit(start)

/** Registers the resource with the watchdog until the request settles. A successful request counts as progress. */
export async function watchRequest<T>(resource: WatchedResource, request: Promise<T>): Promise<T> {
  const unwatch = currentWatchdog()?.watch(resource)
  try {
    const result = await request
    noteProgress()
    return result
  } finally {
    unwatch?.()
  }
}

/**
 * Time limit for local file operations that report no progress, such as copying a large file or removing a large tree.
 */
export const LOCAL_IO_MS = 6 * 3_600_000

/**
 * Suspends the stall timeout during a deliberate wait or a step that cannot report progress, for at most `limitMs` if
 * it is given.
 */
export async function allowSilence<T>(work: Promise<T>, limitMs?: number): Promise<T> {
  const resume = progressWatchdog()?.suspend()
  if (!resume) return work
  // `setTimeout` treats a longer delay as 1 ms.
  const ended = limitMs === undefined ? work : raceTimeout(Math.min(limitMs, 2 ** 31 - 1), work)
  void ended.then(resume, resume)
  return watchRequest({}, work)
}

/**
 * Waits for `work`, but rejects if the watchdog abandons the stalled attempt. This lets the caller's `finally` block
 * run even if `work` hangs.
 */
export async function unlessAbandoned<T>(work: Promise<T>): Promise<T> {
  const signal = currentWatchdog()?.abandoned
  if (!signal) return work
  const { promise, reject } = Promise.withResolvers<never>()
  const onAbort = () => reject(signal.reason)
  if (signal.aborted) onAbort()
  signal.addEventListener('abort', onAbort, { once: true })
  return Promise.race([work, promise]).finally(() => signal.removeEventListener('abort', onAbort))
}

/** Yields the file in chunks of up to 1 MiB. Each chunk counts as progress. */
export async function* readChunks(path: PathLike, signal?: AbortSignal): AsyncGenerator<Buffer> {
  for await (const chunk of createReadStream(path, { highWaterMark: 1024 * 1024, signal })) {
    noteProgress()
    yield chunk as Buffer
  }
}

/**
 * Copies a file with `fs.copyFile`. The kernel reports no progress, so the stall timeout is suspended for up to
 * {@link LOCAL_IO_MS}.
 */
export const copyLargeFile = (from: PathLike, to: PathLike): Promise<void> =>
  allowSilence(copyFile(from, to), LOCAL_IO_MS)
