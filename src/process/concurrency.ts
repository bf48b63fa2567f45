/** Concurrent mapping over an async iterable that preserves the input order. */

/** Limits for `mapOrdered`. `width` is the maximum number of pending items. */
export interface MapOrderedLimits<T> {
  width: number
  /** The cost of an item, such as its size. The total of all pending items stays within `most`, but a heavier item may run alone. */
  weight(item: T): number
  most: number
}

/**
 * Runs `work` on several items concurrently, and yields the results in input order. It waits for all started work before it ends, even if
 * the consumer stops early.
 */
export async function* mapOrdered<T, R>(
  items: AsyncIterable<T>,
  { width, weight, most }: MapOrderedLimits<T>,
  work: (item: T) => Promise<R>,
): AsyncGenerator<R> {
  const pending: { result: Promise<R>; weight: number }[] = []
  const pendingWeight = () => pending.reduce((sum, one) => sum + one.weight, 0)
  async function* first(): AsyncGenerator<R> {
    // Keep the entry in `pending` until it has settled, so that the `finally` block waits for it.
    const result = await pending[0]?.result
    pending.shift()
    yield result as R
  }
  try {
    for await (const item of items) {
      const own = weight(item)
      while (pending.length > 0 && (pending.length >= width || pendingWeight() + own > most)) yield* first()
      const result = work(item)
      // Avoid an unhandled rejection. The error is thrown when this result is due.
      result.catch(() => {})
      pending.push({ result, weight: own })
    }
    while (pending.length > 0) yield* first()
  } finally {
    await Promise.allSettled(pending.map(({ result }) => result))
  }
}
