import { HoldfastError } from '../../core/errors.ts'

/** Reads a stream in pieces of a requested length. */
export class ByteReader {
  readonly #chunks: AsyncIterator<Buffer>
  #buffer: Buffer = Buffer.alloc(0)

  constructor(stream: AsyncIterable<Buffer>) {
    this.#chunks = stream[Symbol.asyncIterator]()
  }

  /** Returns exactly `bytes` bytes. Throws INTEGRITY if the stream ends first. */
  async take(bytes: number): Promise<Buffer> {
    if (this.#buffer.length < bytes) {
      const parts = [this.#buffer]
      for (let have = this.#buffer.length; have < bytes; ) {
        const chunk = await this.#next()
        parts.push(chunk)
        have += chunk.length
      }
      this.#buffer = Buffer.concat(parts)
    }
    return this.#cut(bytes)
  }

  /** Returns between 1 and `atMost` bytes, and reads from the stream only if the buffer is empty. */
  async some(atMost: number): Promise<Buffer> {
    if (this.#buffer.length === 0) this.#buffer = await this.#next()
    return this.#cut(Math.min(atMost, this.#buffer.length))
  }

  /** Discards the rest of the stream, so that its producer can finish normally. */
  async drain(): Promise<void> {
    while (!(await this.#chunks.next()).done) this.#buffer = Buffer.alloc(0)
  }

  async #next(): Promise<Buffer> {
    for (;;) {
      const { done, value } = await this.#chunks.next()
      if (done) throw new HoldfastError('INTEGRITY', 'the tar archive is cut off', { object: 'tar' })
      if (value.length > 0) return value
    }
  }

  #cut(bytes: number): Buffer {
    const cut = this.#buffer.subarray(0, bytes)
    this.#buffer = this.#buffer.subarray(bytes)
    return cut
  }
}

/** Combines small buffers into larger chunks. Otherwise each small file would cause several writes. */
export class OutputBuffer {
  readonly #size: number
  #parts: Buffer[] = []
  #bytes = 0

  constructor(size: number) {
    this.#size = size
  }

  *add(...parts: Buffer[]): Generator<Buffer> {
    for (const part of parts) {
      this.#parts.push(part)
      this.#bytes += part.length
    }
    if (this.#bytes >= this.#size) yield* this.flush()
  }

  *flush(): Generator<Buffer> {
    if (this.#bytes === 0) return
    const whole = this.#parts.length === 1 && this.#parts[0] ? this.#parts[0] : Buffer.concat(this.#parts)
    this.#parts = []
    this.#bytes = 0
    yield whole
  }
}
