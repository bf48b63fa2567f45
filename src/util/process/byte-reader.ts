/** Reads a stream in pieces of a requested length, for parsers of archive formats. */

/**
 * Reads a byte stream sequentially and tracks the position. If the stream ends too early, the methods throw the error
 * that the constructor's `createTruncatedError` callback returns.
 */
export class ByteReader {
  readonly #chunks: AsyncIterator<Buffer>
  readonly #createTruncatedError: () => Error
  #buffer: Buffer = Buffer.alloc(0)
  /** The number of bytes that were consumed from the stream so far. */
  position = 0

  constructor(stream: AsyncIterable<Buffer>, createTruncatedError: () => Error) {
    this.#createTruncatedError = createTruncatedError
    this.#chunks = stream[Symbol.asyncIterator]()
  }

  /** Returns exactly `count` bytes. */
  async take(count: number): Promise<Buffer> {
    while (this.#buffer.length < count) this.#buffer = Buffer.concat([this.#buffer, await this.#next()])
    return this.#cut(count)
  }

  /** Returns between 1 and `count` bytes, and reads from the stream only if the buffer is empty. */
  async takeAtMost(count: number): Promise<Buffer> {
    while (this.#buffer.length === 0) this.#buffer = await this.#next()
    return this.#cut(Math.min(count, this.#buffer.length))
  }

  /** Yields the next `count` bytes without buffering them. */
  async *stream(count: number): AsyncGenerator<Buffer> {
    const end = this.position + count
    while (this.position < end) yield await this.takeAtMost(end - this.position)
  }

  /** Yields the rest of the stream. */
  async *rest(): AsyncGenerator<Buffer> {
    yield this.#buffer
    yield* { [Symbol.asyncIterator]: () => this.#chunks }
  }

  async #next(): Promise<Buffer> {
    const { done, value } = await this.#chunks.next()
    if (done) throw this.#createTruncatedError()
    return value
  }

  #cut(count: number): Buffer {
    const bytes = this.#buffer.subarray(0, count)
    this.#buffer = this.#buffer.subarray(count)
    this.position += count
    return bytes
  }
}
