/** Runs asynchronous work concurrently: over an array, over a stream, or as a fixed group of tasks. */

/** Limits for `mapOrdered`. `concurrency` is the maximum number of pending items. */
interface MapOrderedLimits<T> {
  concurrency: number
  /**
   * Returns the cost of an item, such as its size. The total cost of all pending items is limited to `maxWeight`, but a
   * single item above that limit may run alone.
   */
  weight(item: T): number
  maxWeight: number
}

/**
 * Runs `work` on several items concurrently, and yields the results in input order. The generator does not finish until
 * every started `work` call has settled, even if the consumer stops early.
 */
export async function* mapOrdered<T, R>(
  items: AsyncIterable<T>,
  { concurrency, weight, maxWeight }: MapOrderedLimits<T>,
  work: (item: T) => Promise<R>,
): AsyncGenerator<R> {
  const pending: { result: Promise<R>; weight: number }[] = []
  const pendingWeight = () => pending.reduce((sum, entry) => sum + entry.weight, 0)
  async function* first(): AsyncGenerator<R> {
    // Keep the entry in `pending` until it has settled, so that the `finally` block waits for it.
    const result = await pending[0]?.result
    pending.shift()
    yield result as R
  }
  try {
    for await (const item of items) {
      const itemWeight = weight(item)
      while (pending.length > 0 && (pending.length >= concurrency || pendingWeight() + itemWeight > maxWeight))
        yield* first()
      const result = work(item)
      // Avoid an unhandled rejection. The error is thrown when this result is due.
      result.catch(() => {})
      pending.push({ result, weight: itemWeight })
    }
    while (pending.length > 0) yield* first()
  } finally {
    await Promise.allSettled(pending.map(({ result }) => result))
  }
}

/** The default concurrency limit. It suits small requests to a remote repository, which take about 30 ms each. */
const DEFAULT_CONCURRENCY = 16

/**
 * Maps the items with a concurrency limit and returns the results in input order. Rejects on the first failure and
 * starts no further items.
 */
export async function mapConcurrently<T, R>(
  items: readonly T[],
  work: (item: T) => Promise<R>,
  concurrency = DEFAULT_CONCURRENCY,
): Promise<R[]> {
  const results = new Array<R>(items.length)
  let next = 0
  let failed = false
  const worker = async () => {
    while (next < items.length && !failed) {
      const index = next++
      try {
        results[index] = await work(items[index] as T)
      } catch (error) {
        failed = true
        throw error
      }
    }
  }
  await Promise.all(Array.from({ length: Math.min(concurrency, items.length) }, worker))
  return results
}

/**
 * Runs `work` on the items of a stream in any order, with a concurrency limit. After a failure it starts no further
 * items, waits for the running work, and throws the first error.
 */
export async function forEachConcurrently<T>(
  items: AsyncIterable<T> | Iterable<T>,
  concurrency: number,
  work: (item: T) => Promise<unknown>,
): Promise<void> {
  const running = new Set<Promise<unknown>>()
  const failures: unknown[] = []
  try {
    for await (const item of items) {
      while (running.size >= concurrency) await Promise.race(running)
      if (failures.length > 0) break
      const task: Promise<unknown> = work(item)
        .catch((error: unknown) => failures.push(error))
        .finally(() => running.delete(task))
      running.add(task)
    }
  } finally {
    await Promise.all(running)
  }
  if (failures.length > 0) throw failures[0]
}

type Results<T extends readonly (() => Promise<unknown>)[]> = {
  [K in keyof T]: T[K] extends () => Promise<infer R> ? R : never
}

/**
 * Runs all tasks concurrently. On the first failure it calls `stop`, waits for the other tasks, and then throws that
 * error.
 */
export async function runAllOrStop<const T extends readonly (() => Promise<unknown>)[]>(
  tasks: T,
  stop: () => Promise<void>,
): Promise<Results<T>> {
  let failure: { error: unknown } | undefined
  const runTask = async (task: () => Promise<unknown>) => task()
  const stopOnFirstFailure = async (error: unknown) => {
    if (failure) return
    failure = { error }
    await stop()
  }
  const settled = await Promise.all(tasks.map((task) => runTask(task).catch(stopOnFirstFailure)))
  if (failure) throw failure.error
  return settled as Results<T>
}
