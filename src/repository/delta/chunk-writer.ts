/**
 * Cuts a stream into chunks. In a full backup, every chunk is stored and added to the chunk index. In a delta backup, a chunk that the full
 * backup already has is replaced by an instruction to copy it.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { Hasher as GearHasher } from 'gearhash-jit'
import type { Artifact, StoredObject } from '../../core/records.ts'
import { noteProgress } from '../../concurrency/watchdog.ts'
import { type BaseRange, ChunkIndex, chooseChunkBytes, createDigest, IndexBuilder, type StreamEntries } from './chunk-index.ts'
import { INSTRUCTION_BYTES } from './instructions.ts'
import { type ChunkedPart, type ObjectUpload, type PendingInstruction, SegmentUploader } from './segment-uploader.ts'

/** The index that a full backup builds, or the index that a delta backup searches. */
export type Deltas = IndexBuilder | ChunkIndex

/**
 * A restore reads base objects sequentially, so returning to earlier data means reading an object again. This is allowed once the new data
 * since the last return amounts to this fraction of the object. Otherwise one moved chunk could double the time of a restore.
 */
const REREAD_FRACTION = 1 / 16
/** The cost of opening an object, as a number of bytes that could be read in the same time. */
const OPEN_COST_BYTES = 1024 * 1024
const getRereadCost = ({ object }: BaseRange): number => OPEN_COST_BYTES + (object.plainBytes ?? 0)
const MAX_FOUND_ITEMS = 8192

/**
 * Writes one logical stream of a backup. All methods that take bytes copy them. Call `drain` regularly, and finally `end` or `abort`.
 *
 * An item is a part of the stream, such as a file, that a later backup can reuse by its identity without reading it.
 */
export class ChunkWriter {
  /** The chunk size in bytes that callers of `cut` should aim for. */
  readonly averageChunkBytes: number
  /** The length of the stream so far, in bytes. */
  position = 0

  readonly #uploader: SegmentUploader
  readonly #base: ChunkIndex | undefined
  readonly #entries: StreamEntries | undefined
  readonly #digests: Record<'chunk' | 'item', (input: Buffer | string) => Buffer> | undefined
  readonly #gear: GearHasher
  /** `append` ends a chunk at this size. */
  readonly #maxChunkBytes: number
  #content: Blake3Hasher | undefined

  // The block has the output so far, followed by the current chunk from `#chunkStart` to `#filled`.
  #block: Buffer
  #chunkStart = 0
  #filled = 0
  #instructions: PendingInstruction[] = []
  /** The stream position and the number of index entries at the start of the block. */
  #flushed = { position: 0, entries: 0 }
  #itemChunks = 0

  /** The end of the last copied range, and the index entry after it. */
  #cursor: { object?: StoredObject; offset: number; entry: number } = { offset: 0, entry: 0 }
  readonly #visited = new Set<StoredObject>()
  #rereadCredit = 0
  /** Recent results of `has`, so that `reuse` does not hash the identity again. */
  readonly #found = new Map<string, number>()

  constructor(options: ChunkedPart, upload: ObjectUpload, deltas?: Deltas) {
    this.averageChunkBytes = Math.max(options.minChunkBytes ?? 0, deltas?.averageChunkBytes ?? chooseChunkBytes(0))
    this.#uploader = new SegmentUploader(options, upload)
    this.#base = deltas instanceof ChunkIndex ? deltas : undefined
    this.#entries = deltas instanceof IndexBuilder ? deltas.openStream() : undefined
    this.#digests = deltas && { chunk: createDigest(deltas.secret, 'chunk'), item: createDigest(deltas.secret, `item ${options.role}`) }
    // The high bits of a gear hash depend on the last 64 bytes. The first half of an average chunk is not searched.
    const bits = BigInt(Math.log2(this.averageChunkBytes) - 1)
    this.#gear = new GearHasher(((1n << bits) - 1n) << (64n - bits))
    this.#maxChunkBytes = Math.max(256 * 1024, 8 * this.averageChunkBytes)
    this.#content = options.segmentBytes ? undefined : new Blake3Hasher()
    this.#block = Buffer.allocUnsafeSlow(2 * this.#maxChunkBytes)
    this.#startInstruction()
  }

  /** Appends bytes, and ends chunks at positions that depend on the content. */
  write(bytes: Buffer): void {
    this.#content?.update(bytes)
    for (let at = 0; at < bytes.length; ) {
      const skip = this.#digests ? this.averageChunkBytes / 2 - (this.#filled - this.#chunkStart) : bytes.length
      // The hasher copies its input, so a small window is faster. A window never crosses the point where `#take` ends the chunk.
      const room = this.#maxChunkBytes - (this.#filled - this.#chunkStart)
      const window = bytes.subarray(at, at + (skip > 0 ? skip : Math.min(room, 8192)))
      const match = skip > 0 ? -1 : this.#gear.nextMatch(window)
      this.#take(match < 0 ? window : window.subarray(0, match))
      at += match < 0 ? window.length : match
      if (match >= 0) this.cut()
    }
  }

  /** Appends bytes to the current chunk. The chunk ends only with `cut` or `endItem`, or when it reaches 256 KiB or eight times the average. */
  append(bytes: Buffer): void {
    this.#content?.update(bytes)
    this.#take(bytes)
  }

  /** Ends the current chunk. */
  cut(): void {
    if (this.#filled === this.#chunkStart) return
    const digest = this.#digests?.chunk(this.#block.subarray(this.#chunkStart, this.#filled))
    const entry = digest && this.#base?.find(digest, this.#cursor.entry)
    const [range] = (entry !== undefined && this.#base?.locate(entry)) || []
    this.#itemChunks += 1
    if (entry === undefined || !range || !this.#mayCopy(range)) {
      this.#insert(digest)
      return
    }
    this.#filled = this.#chunkStart
    this.#copy(range, entry)
    this.#flushIfFull()
  }

  /**
   * Ends the current chunk and segment, so that the bytes before and after this point can be downloaded separately. A delta backup keeps a
   * small segment open, because it is cheap to download.
   */
  endSegment(): void {
    this.cut()
    if (this.#base && this.#uploader.isSmall(this.#filled)) return
    if (this.position > this.#flushed.position || (this.#entries?.count ?? 0) > this.#flushed.entries) this.#nextBlock()
    this.#uploader.close()
  }

  /** Ends the item that began after the previous item. Without an identity, later backups can find only its chunks. */
  endItem(identity?: string): void {
    const digest = identity === undefined ? undefined : this.#digests?.item(identity)
    // An item of one chunk needs only one index entry.
    if (digest && this.#itemChunks === 0) this.#insert(digest)
    else {
      this.cut()
      if (digest) this.#entries?.addItem(digest, this.#itemChunks)
    }
    this.#itemChunks = 0
  }

  /** Returns true if this is a delta backup, and its full backup has an item with this identity in a stream of the same role. */
  has(identity: string): boolean {
    const entry = this.#findItem(identity)
    if (this.#found.size === MAX_FOUND_ITEMS) this.#found.clear()
    if (entry !== undefined) this.#found.set(identity, entry)
    return entry !== undefined
  }

  /**
   * Appends an item of the full backup without reading it. Items should be reused in their original order, which a restore reads fastest.
   *
   * @returns The length of the item in bytes.
   */
  reuse(identity: string): number {
    const entry = this.#found.get(identity) ?? this.#findItem(identity)
    if (entry === undefined) throw new Error('the full backup has no item with this identity')
    this.#found.delete(identity)
    this.endItem()
    this.#content = undefined
    const start = this.position
    for (const range of this.#base?.locate(entry) ?? []) {
      this.position += range.length
      if (range.length === 0) continue
      if (this.#isReread(range)) this.#rereadCredit -= getRereadCost(range)
      this.#copy(range, entry)
      this.#flushIfFull()
    }
    return this.position - start
  }

  /** Appends `length` bytes at `offset` in the content of an object of the full backup, without reading them. */
  reuseRange(key: string, offset: number, length: number): void {
    const object = this.#base?.findObject(key)
    if (!object) throw new Error(`the full backup has no object ${key}`)
    this.cut()
    this.#content = undefined
    this.position += length
    const range = { object, offset, length }
    if (this.#isReread(range)) this.#rereadCredit -= getRereadCost(range)
    this.#copy(range, this.#cursor.entry - 1)
    this.#flushIfFull()
  }

  /** Resolves when the upload can accept more data. Rejects with the upload's error if it failed. */
  drain(): Promise<void> {
    noteProgress()
    return this.#uploader.drain()
  }

  /** Completes the uploads. Returns at least one artifact; the contents of the artifacts, in order, are the stream. */
  async end(): Promise<Artifact[]> {
    this.cut()
    this.#flush(true)
    const segments = await this.#uploader.end()
    this.#entries?.objects.push(...segments.map(({ artifact, entries }) => ({ key: artifact.key, entries })))
    return segments.map(({ artifact }) => ({ ...artifact, ...(this.#content && { contentBlake3: this.#content.digest('hex') }) }))
  }

  /** Aborts the running uploads, and resolves when they have ended. */
  abort(reason: unknown): Promise<void> {
    return this.#uploader.abort(reason)
  }

  #findItem(identity: string): number | undefined {
    return this.#digests && this.#base?.find(this.#digests.item(identity), this.#cursor.entry)
  }

  #take(bytes: Buffer): void {
    for (let at = 0; at < bytes.length; ) {
      const count = bytes.copy(this.#block, this.#filled, at, at + this.#maxChunkBytes - (this.#filled - this.#chunkStart))
      at += count
      this.#filled += count
      this.position += count
      if (this.#filled - this.#chunkStart === this.#maxChunkBytes) this.cut()
    }
  }

  /** Keeps the current chunk in the output. */
  #insert(digest: Buffer | undefined): void {
    const length = this.#filled - this.#chunkStart
    if (digest) this.#entries?.addChunk(digest, length)
    const instruction = this.#instructions.at(-1)
    if (instruction) instruction.insertBytes += length
    this.#chunkStart = this.#filled
    this.#flushIfFull()
  }

  #isReread({ object, offset }: BaseRange): boolean {
    return object === this.#cursor.object ? offset < this.#cursor.offset : this.#visited.has(object)
  }

  #mayCopy(range: BaseRange): boolean {
    const cost = this.#isReread(range) ? getRereadCost(range) : 0
    // The credit is negative if copied chunks have made reused items jump back, as a duplicate of a later file does.
    if (cost === 0 && this.#rereadCredit >= 0) return true
    this.#rereadCredit += range.length / REREAD_FRACTION
    if (this.#rereadCredit < cost) return false
    this.#rereadCredit -= cost
    return true
  }

  #copy({ object, offset, length }: BaseRange, entry: number): void {
    const last = this.#instructions.at(-1) as PendingInstruction
    const continues = last.object === undefined || (last.object === object && last.offset + last.copyBytes === offset)
    const instruction = continues && last.insertBytes === 0 ? last : (this.#startInstruction() as PendingInstruction)
    if (!instruction.object) Object.assign(instruction, { object, offset })
    instruction.copyBytes += length
    this.#visited.add(object)
    this.#cursor = { object, offset: offset + length, entry: entry + 1 }
  }

  #startInstruction(): PendingInstruction | undefined {
    if (!this.#base) return undefined
    const instruction = { at: this.#filled, offset: 0, copyBytes: 0, insertBytes: 0 }
    this.#instructions.push(instruction)
    this.#filled += INSTRUCTION_BYTES
    this.#chunkStart = this.#filled
    return instruction
  }

  /** Keeps room in the block for a chunk of the maximum size. Call this method only between chunks. */
  #flushIfFull(): void {
    this.#gear.resetHash()
    if (this.#filled + INSTRUCTION_BYTES >= this.#maxChunkBytes) this.#nextBlock()
  }

  #nextBlock(): void {
    this.#flush(false)
    this.#block = this.#uploader.freeBlocks.pop() ?? Buffer.allocUnsafeSlow(this.#block.length)
    this.#filled = 0
    this.#chunkStart = 0
    this.#instructions = []
    this.#startInstruction()
  }

  #flush(isLast: boolean): void {
    const before = this.#flushed
    this.#flushed = { position: this.position, entries: this.#entries?.count ?? 0 }
    const counts = { plainBytes: this.position - before.position, entries: this.#flushed.entries - before.entries }
    this.#uploader.add({ bytes: this.#block.subarray(0, this.#filled), instructions: this.#instructions, ...counts }, isLast)
  }
}
