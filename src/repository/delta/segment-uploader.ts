/** Groups the blocks of a `ChunkWriter` into objects, decides whether to compress each object, and uploads them. */
import { once } from 'node:events'
import { PassThrough, type Readable } from 'node:stream'
import { constants, zstdCompressSync } from 'node:zlib'
import type { Artifact, StoredObject } from '../../core/records/schemas.ts'
import { releaseMemory } from '../../util/process/reclaim-buffers.ts'
import { INSTRUCTION_BYTES, type Instruction, writeInstruction } from './instructions.ts'

export interface ChunkedPart extends Pick<Artifact, 'part' | 'role' | 'required'> {
  /**
   * Splits the stream into the artifacts `part/000001`, `part/000002` and so on, each with about this many new bytes
   * before compression. The size grows every 200 artifacts. Without this option, the stream is one artifact, which also
   * gets a `contentBlake3`.
   */
  segmentBytes?: number
  /**
   * A lower limit for the average chunk size, for a source that may be much larger than its estimate. Must be a power
   * of two.
   */
  minChunkBytes?: number
  /**
   * `auto` compresses unless a sample is incompressible. The default is `auto` with `segmentBytes`, and otherwise true.
   */
  compress?: boolean | 'auto'
  /**
   * Keeps the index of a delta small. Set it unless later backups reuse items or ranges that a delta has stored in this
   * stream.
   */
  hasOnlyChunks?: boolean
}

/** Compresses, encrypts and uploads one object. */
export type ObjectUpload = (object: {
  part: string
  stream: Readable
  isCompressed: boolean
  /** True if the stream consists of zstd frames already. */
  hasFrames: boolean
  isDelta: boolean
  /** May be called with a chunk of the stream once nothing reads its memory any more. */
  onInputWritten(chunk: Buffer): void
}) => Promise<Artifact>

/**
 * An instruction whose space is reserved at `at` in a block. It is written once its object has a number in the segment.
 */
export interface PendingInstruction extends Omit<Instruction, 'base'> {
  at: number
  object?: StoredObject
}

interface Block {
  bytes: Buffer
  /** Empty unless the backup is a delta. */
  instructions: PendingInstruction[]
  /** The number of bytes of the stream that the block represents. */
  plainBytes: number
  /** The number of chunk index entries that were added for the block. */
  entries: number
}

interface Segment extends Pick<Block, 'plainBytes' | 'entries'> {
  stream: PassThrough
  isCompressed: boolean
  bases: Map<StoredObject, number>
  bytes: number
}

/** Maximum number of objects of one stream that upload at the same time. */
const MAX_UPLOADS = 2

export class SegmentUploader {
  readonly #options: ChunkedPart
  readonly #upload: ObjectUpload
  readonly #results: Promise<{ artifact: Artifact; entries: number }>[] = []
  readonly #running = new Map<PassThrough, Promise<unknown>>()
  readonly #failed = new AbortController()
  #open: Segment | undefined
  readonly #unwritten = new WeakSet<Buffer>()
  /**
   * The memory of blocks that were uploaded. Without reuse, V8 runs a full garbage collection for every 10 MB of the
   * stream.
   */
  readonly freeBlocks: Buffer[] = []

  constructor(options: ChunkedPart, upload: ObjectUpload) {
    this.#options = options
    this.#upload = upload
  }

  add(block: Block, isLast: boolean): void {
    if (this.#failed.signal.aborted) return
    const { segmentBytes, compress = segmentBytes ? 'auto' : true } = this.#options
    if (isLast && block.plainBytes === 0 && block.entries === 0 && this.#results.length > 0) return
    // An uncompressed segment ends early if the data becomes compressible. Compressing a few incompressible blocks
    // costs only time.
    if (segmentBytes && compress === 'auto' && this.#open?.isCompressed === false && isCompressible(block.bytes))
      this.close()
    if (isLast && !this.#open && this.#addWithoutDelta(block)) return
    const segment =
      this.#open ??
      this.#start({
        isCompressed: compress === 'auto' ? isCompressible(block.bytes) : compress,
        hasFrames: false,
        isDelta: block.instructions.length > 0,
      })
    for (const { object, at, ...instruction } of block.instructions) {
      if (object && !segment.bases.has(object)) segment.bases.set(object, segment.bases.size)
      writeInstruction(block.bytes, at, { ...instruction, base: (object && segment.bases.get(object)) ?? 0 })
    }
    this.#write(segment, block, block.bytes.length)
  }

  /** Adds a block that is one zstd frame. Its memory is released after the upload. */
  addFrame(frame: Omit<Block, 'instructions'>): void {
    if (this.#failed.signal.aborted) return
    const segment = this.#open ?? this.#start({ isCompressed: true, hasFrames: true, isDelta: false })
    this.#write(segment, frame, frame.plainBytes)
  }

  /** @param bytes - The length of the block before compression. */
  #write(segment: Segment, block: Omit<Block, 'instructions'>, bytes: number): void {
    const { segmentBytes } = this.#options
    this.#unwritten.add(block.bytes)
    segment.stream.write(block.bytes)
    segment.bytes += bytes
    segment.plainBytes += block.plainBytes
    segment.entries += block.entries
    if (segmentBytes && segment.bytes >= segmentBytes * Math.ceil(this.#results.length / 200) ** 2) this.close()
  }

  /**
   * Handles a whole segment that needs no delta, because it copies nothing or is one object of the base. Returns false
   * otherwise.
   */
  #addWithoutDelta(block: Block): boolean {
    const [only, second] = block.instructions
    if (!only || second) return false
    const { role, required } = this.#options
    const { entries } = block
    if (!only.object) this.add({ ...block, bytes: block.bytes.subarray(INSTRUCTION_BYTES), instructions: [] }, true)
    else if (only.insertBytes > 0 || only.offset > 0 || only.copyBytes !== only.object.plainBytes) return false
    else
      this.#results.push(
        Promise.resolve({ artifact: { ...only.object, part: this.#nextPart(), role, required }, entries }),
      )
    return true
  }

  #nextPart(): string {
    const { part, segmentBytes } = this.#options
    return segmentBytes ? `${part}/${String(this.#results.length + 1).padStart(6, '0')}` : part
  }

  #start(format: Record<'isCompressed' | 'hasFrames' | 'isDelta', boolean>): Segment {
    const { isCompressed, hasFrames, isDelta } = format
    const stream = new PassThrough({ highWaterMark: 1024 * 1024 })
    // The upload reports stream errors. This listener only prevents an unhandled `error` event.
    stream.on('error', () => {})
    const segment: Segment = { stream, isCompressed, bases: new Map(), bytes: 0, plainBytes: 0, entries: 0 }
    const onInputWritten = (chunk: Buffer) => {
      if (!this.#unwritten.delete(chunk)) return
      if (hasFrames) releaseMemory(chunk)
      else this.freeBlocks.push(Buffer.from(chunk.buffer))
    }
    const result = this.#upload({ part: this.#nextPart(), stream, ...format, onInputWritten }).then((artifact) => ({
      artifact: { ...artifact, plainBytes: segment.plainBytes, ...(isDelta && { bases: [...segment.bases.keys()] }) },
      entries: segment.entries,
    }))
    const settled = result
      .catch((error: unknown) => this.#failed.abort(error))
      .finally(() => this.#running.delete(stream))
    this.#running.set(stream, settled)
    this.#results.push(result)
    this.#open = segment
    return segment
  }

  /** Returns true if the open segment, with `moreBytes` added, has less than a sixteenth of its maximum size. */
  isSmall(moreBytes: number): boolean {
    return (this.#open?.bytes ?? 0) + moreBytes < (this.#options.segmentBytes ?? 0) / 16
  }

  /** Completes the open segment. The next block starts a new one. */
  close(): void {
    this.#open?.stream.end()
    this.#open = undefined
  }

  async drain(): Promise<void> {
    const { signal } = this.#failed
    while (this.#running.size > MAX_UPLOADS && !signal.aborted) await Promise.race(this.#running.values())
    if (this.#open?.stream.writableNeedDrain)
      await once(this.#open.stream, 'drain', { signal }).catch(() => Promise.all(this.#results))
    signal.throwIfAborted()
  }

  async end(): Promise<{ artifact: Artifact; entries: number }[]> {
    this.close()
    await Promise.all(this.#running.values())
    this.#failed.signal.throwIfAborted()
    return Promise.all(this.#results)
  }

  async abort(reason: unknown): Promise<void> {
    const error = reason instanceof Error ? reason : new Error(String(reason))
    this.#failed.abort(error)
    for (const stream of this.#running.keys()) stream.destroy(error)
    await Promise.all(this.#running.values())
  }
}

export const SAMPLE_BYTES = 32 * 1024

/** Returns true if zstd shrinks a sample from the middle of the data by at least 0.5 %. */
export function isCompressible(data: Buffer): boolean {
  const start = Math.max(0, (data.length - SAMPLE_BYTES) >>> 1)
  const sample = data.subarray(start, start + SAMPLE_BYTES)
  return zstdCompressSync(sample, { params: { [constants.ZSTD_c_compressionLevel]: 1 } }).length < 0.995 * sample.length
}
