/** Hides the latency of a store, by opening the next object while the end of the current one is read. */

/** The next object is opened when this much content is left. A download that is opened too early may time out. */
export const READ_AHEAD_BYTES = 16 * 1024 ** 2

/** An opened stream, which buffers only as much as its pipeline does. Read it to its end, or call `return`. */
export type OpenedStream = AsyncIterableIterator<Buffer> & { return(): Promise<IteratorResult<Buffer>> }

/** Requests the first chunk of a stream now. An error is thrown only when the stream is read. */
export function readAhead(opening: Promise<AsyncIterable<Buffer>>): OpenedStream {
  let chunks: AsyncIterator<Buffer> | undefined
  let first: Promise<IteratorResult<Buffer>> | undefined = opening.then((stream) => {
    chunks = stream[Symbol.asyncIterator]()
    return chunks.next()
  })
  const settled = first.then(
    () => {},
    () => {},
  )
  return {
    [Symbol.asyncIterator]() {
      return this
    },
    next() {
      const result = first ?? (chunks as AsyncIterator<Buffer>).next()
      first = undefined
      return result
    },
    async return() {
      await settled
      await chunks?.return?.()
      return { done: true, value: undefined }
    },
  }
}
