/** Finds the boundaries and the digests of a stream's chunks. Neither depends on an index, so any thread can do it. */
import { constants, zstdCompressSync } from 'node:zlib'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { Hasher as GearHasher } from 'gearhash-jit'

/** The length of a keyed digest. */
export const DIGEST_BYTES = 12

/** Derives the key for one purpose from the secret of a chunk index. */
export const deriveKey = (secret: Buffer, purpose: string): Buffer =>
  Blake3Hasher.deriveKey(`holdfast/v1 chunk index ${purpose}`, secret)

/** Creates a keyed hash function. Its result is overwritten by the next call. */
export function createDigest(secret: Buffer, purpose: string): (input: Buffer | string) => Buffer {
  const hasher = Blake3Hasher.newKeyed(deriveKey(secret, purpose))
  const digest = Buffer.alloc(DIGEST_BYTES)
  return (input) => {
    hasher.reset()
    // A hex string is cheaper than a native buffer, which needs a finalizer.
    digest.write(hasher.update(input).digest('hex'), 'hex')
    return digest
  }
}

/** Cutters with equal settings find the same chunks. */
export interface ChunkSettings {
  /** The chunk size in bytes that callers of `cut` should aim for. A power of two. */
  averageChunkBytes: number
  /** The secret of the chunk index. Without it, chunks have no digests. */
  secret?: Uint8Array
  /** The zstd level at which a `ChunkBatcher` compresses its batches. Absent if the writer must see each chunk. */
  compressionLevel?: number
}

/** Collects the bytes of one chunk after another. All methods that take bytes copy them. */
export abstract class ChunkCutter {
  readonly settings: ChunkSettings
  /** The length of the stream so far, in bytes. */
  position = 0

  /** `append` ends a chunk at this size. */
  protected readonly maxChunkBytes: number
  // The block has the output so far, followed by the current chunk from `chunkStart` to `filled`.
  protected block: Buffer
  protected chunkStart = 0
  protected filled = 0

  readonly #gear: GearHasher
  readonly #digest: ((chunk: Buffer) => Buffer) | undefined

  constructor(settings: ChunkSettings) {
    const { averageChunkBytes, secret } = settings
    this.settings = settings
    this.#digest = secret && createDigest(Buffer.from(secret), 'chunk')
    // The high bits of a gear hash depend on the last 64 bytes. The first half of an average chunk is not searched.
    const bits = BigInt(Math.log2(averageChunkBytes) - 1)
    this.#gear = new GearHasher(((1n << bits) - 1n) << (64n - bits))
    this.maxChunkBytes = Math.max(256 * 1024, 8 * averageChunkBytes)
    this.block = Buffer.allocUnsafeSlow(2 * this.maxChunkBytes)
  }

  /** Appends bytes, and ends chunks at positions that depend on the content. */
  write(bytes: Buffer): void {
    for (let at = 0; at < bytes.length; ) {
      const length = this.filled - this.chunkStart
      const skip = this.#digest ? this.settings.averageChunkBytes / 2 - length : bytes.length
      // The hasher copies its input, so a small window is faster. A window never crosses the point where `#take` ends
      // the chunk.
      const window = bytes.subarray(at, at + (skip > 0 ? skip : Math.min(this.maxChunkBytes - length, 8192)))
      const match = skip > 0 ? -1 : this.#gear.nextMatch(window)
      this.#take(match < 0 ? window : window.subarray(0, match))
      at += match < 0 ? window.length : match
      if (match >= 0) this.cut()
    }
  }

  /** Appends bytes to the current chunk. It ends by itself only when it reaches 256 KiB or eight times the average. */
  append(bytes: Buffer): void {
    this.#take(bytes)
  }

  /** Ends the current chunk. */
  cut(): void {
    if (this.filled > this.chunkStart) this.endChunk(this.#digest?.(this.block.subarray(this.chunkStart, this.filled)))
  }

  /** Ends the current chunk and segment, so that the bytes before and after this point can be downloaded separately. */
  abstract endSegment(): void

  /** Consumes the current chunk. Afterwards, `chunkStart` must equal `filled`, with room for `maxChunkBytes`. */
  protected abstract endChunk(digest: Buffer | undefined): void

  #take(bytes: Buffer): void {
    for (let at = 0; at < bytes.length; ) {
      const length = this.filled - this.chunkStart
      if (length === 0) this.#gear.resetHash()
      const count = bytes.copy(this.block, this.filled, at, at + this.maxChunkBytes - length)
      at += count
      this.filled += count
      this.position += count
      if (length + count === this.maxChunkBytes) this.cut()
    }
  }
}

/** Bytes of the chain that a batch refers to, as in `ChunkWriter.reuseRange`. */
interface ReusedRange {
  key: string
  offset: number
  length: number
}

/** Consecutive chunks of a stream, for `ChunkWriter.addChunks`. */
export interface ChunkBatch {
  /** The chunks, or one zstd frame of them. Nothing else uses its memory. */
  bytes: Uint8Array<ArrayBuffer>
  isCompressed: boolean
  /** The length of each chunk, and the reused ranges between the chunks. */
  pieces: (number | ReusedRange)[]
  /** `DIGEST_BYTES` for each chunk. Empty if the settings have no secret. */
  digests: Uint8Array
  endsSegment: boolean
}

const BATCH_BYTES = 1024 ** 2
/** A frame cannot refer to the data before it, so smaller frames compress less. */
const FRAME_BYTES = 4 * 1024 ** 2
/** From the next level on, the window of zstd is as large as a frame. */
export const MAX_FRAME_LEVEL = 8
const MAX_BATCH_PIECES = 2048

/** Cuts a stream for a `ChunkWriter` in another thread. Call `flush` at its end. */
export class ChunkBatcher extends ChunkCutter {
  /** The blocks that the receiver has given back. */
  readonly freeBlocks: ArrayBuffer[] = []
  readonly #send: (batch: ChunkBatch) => void
  readonly #batchBytes: number
  readonly #pieces: ChunkBatch['pieces'] = []
  readonly #digests = new Uint8Array(MAX_BATCH_PIECES * DIGEST_BYTES)
  #digestBytes = 0

  constructor(settings: ChunkSettings, send: (batch: ChunkBatch) => void) {
    super(settings)
    this.#send = send
    this.#batchBytes = settings.compressionLevel === undefined ? BATCH_BYTES : FRAME_BYTES
    this.#nextBlock()
  }

  /** Like `ChunkWriter.reuseRange`. */
  reuseRange(key: string, offset: number, length: number): void {
    this.cut()
    this.position += length
    this.#addPiece({ key, offset, length })
  }

  endSegment(): void {
    this.flush({ endsSegment: true })
  }

  /** Ends the current chunk, and sends all chunks that were not sent yet. */
  flush({ endsSegment = false } = {}): void {
    this.cut()
    const { compressionLevel } = this.settings
    const plain = this.block.subarray(0, this.filled)
    const isCompressed = compressionLevel !== undefined && plain.length > 0
    const bytes = (isCompressed ? compressFrame(plain, compressionLevel) : plain) as ChunkBatch['bytes']
    const digests = this.#digests.slice(0, this.#digestBytes)
    this.#send({ bytes, isCompressed, pieces: this.#pieces.splice(0), digests, endsSegment })

    if (!isCompressed) this.#nextBlock()
    this.chunkStart = 0
    this.filled = 0
    this.#digestBytes = 0
  }

  protected endChunk(digest: Buffer | undefined): void {
    if (digest) this.#digestBytes += digest.copy(this.#digests, this.#digestBytes)
    const length = this.filled - this.chunkStart
    this.chunkStart = this.filled
    this.#addPiece(length)
  }

  #addPiece(piece: number | ReusedRange): void {
    this.#pieces.push(piece)
    if (this.filled >= this.#batchBytes || this.#pieces.length === MAX_BATCH_PIECES) this.flush()
  }

  #nextBlock(): void {
    this.block = Buffer.from(this.freeBlocks.pop() ?? new ArrayBuffer(this.#batchBytes + this.maxChunkBytes))
  }
}

/** Returns a zstd frame with a checksum, as the program zstd writes it, in memory of its own. */
function compressFrame(plain: Buffer, level: number): Buffer {
  // With room for the worst case, zstd needs no buffers in between. Only the used part of the memory is ever touched.
  const chunkSize = plain.length + (plain.length >> 7) + Buffer.poolSize
  const params = { [constants.ZSTD_c_compressionLevel]: level, [constants.ZSTD_c_checksumFlag]: 1 }
  const { buffer, length } = zstdCompressSync(plain, { chunkSize, params })
  // The unused memory would count towards a full garbage collection in the receiver.
  return Buffer.from((buffer as ArrayBuffer).transfer(length))
}
