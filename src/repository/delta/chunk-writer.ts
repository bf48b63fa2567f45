/**
 * Cuts a stream into chunks, stores them and adds them to the chunk index. In a delta backup, a chunk that its chain
 * already has is replaced by an instruction to copy it.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Artifact, StoredObject } from '../../core/records/schemas.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { type ChunkBatch, ChunkCutter, createDigest, DIGEST_BYTES, MAX_FRAME_LEVEL } from './chunk-cutter.ts'
import type { Attachment, BaseRange, ChunkIndex, ContentRange, IndexMatch } from './chunk-index.ts'
import { chooseChunkBytes, type IndexBuilder, type StreamEntries } from './index-builder.ts'
import { getOwnerPrefix, INSTRUCTION_BYTES } from './instructions.ts'
import { type ChunkedPart, type ObjectUpload, type PendingInstruction, SegmentUploader } from './segment-uploader.ts'

/** The indexes that a backup searches and builds. */
export interface Deltas {
  /** The index of the chain that a delta builds on. Absent for a full backup. */
  chain?: ChunkIndex
  /** Absent if no later backup will build on this one. */
  builder?: IndexBuilder
  /** For a full backup: reads the attachments of the newest chain. */
  readPreviousAttachments?(): Promise<Attachment[]>
}

/**
 * A restore reads the objects of each backup of the chain sequentially, so returning to earlier data means reading an
 * object again. This is allowed once the new data since the last return amounts to this fraction of the object.
 * Otherwise one moved chunk could double the time of a restore.
 */
const REREAD_FRACTION = 1 / 16
/** The cost of opening an object, as a number of bytes that could be read in the same time. */
const OPEN_COST_BYTES = 1024 * 1024
const getRereadCost = ({ object }: BaseRange): number => OPEN_COST_BYTES + (object.plainBytes ?? 0)
const MAX_FOUND_ITEMS = 8192

/**
 * Writes one logical stream of a backup. All methods that take bytes copy them. Call `drain` regularly, and finally
 * `end` or `abort`.
 *
 * An item is a part of the stream, such as a file, that a later backup can reuse by its identity without reading it.
 */
export class ChunkWriter extends ChunkCutter {
  readonly #uploader: SegmentUploader
  readonly #base: ChunkIndex | undefined
  readonly #entries: StreamEntries | undefined
  readonly #digestItem: ((identity: string) => Buffer) | undefined
  readonly #hasOnlyChunks: boolean
  #content: Blake3Hasher | undefined

  #instructions: PendingInstruction[] = []
  /** The stream position and the number of index entries at the start of the block. */
  #flushed = { position: 0, entries: 0 }
  /** The number of index entries before the current item. Undefined until the item's first chunk has ended. */
  #itemStart: number | undefined

  /** The last range that was copied from each backup of the chain, by `getOwnerPrefix`. */
  readonly #lastCopies = new Map<string, BaseRange>()
  /** The entry after the last match in the index of each backup of the chain. */
  readonly #nextEntries: number[] = []
  readonly #visited = new Set<StoredObject>()
  #rereadCredit = 0
  /** Recent results of `has`, so that `reuse` does not hash the identity again. */
  readonly #found = new Map<string, IndexMatch>()

  /** @param level - The zstd level of `upload`. */
  constructor(options: ChunkedPart, upload: ObjectUpload, { chain, builder }: Deltas = {}, level?: number) {
    const index = chain ?? builder
    const averageChunkBytes = Math.max(options.minChunkBytes ?? 0, index?.averageChunkBytes ?? chooseChunkBytes(0))
    // A delta must look up each chunk in its chain before it knows what to compress.
    const acceptsFrames =
      !chain && options.segmentBytes && options.compress !== false && level && level <= MAX_FRAME_LEVEL
    super({ averageChunkBytes, secret: index?.secret, compressionLevel: acceptsFrames ? level : undefined })
    this.#uploader = new SegmentUploader(options, upload)
    this.#base = chain
    this.#entries = builder?.openStream()
    this.#hasOnlyChunks = options.hasOnlyChunks === true
    this.#digestItem = index && createDigest(index.secret, `item ${options.role}`)
    this.#content = options.segmentBytes ? undefined : new Blake3Hasher()
    this.#startInstruction()
  }

  override write(bytes: Buffer): void {
    this.#content?.update(bytes)
    super.write(bytes)
  }

  override append(bytes: Buffer): void {
    this.#content?.update(bytes)
    super.append(bytes)
  }

  /**
   * Appends the chunks that a `ChunkBatcher` with the same `settings` has cut. A stream with compressed batches must get
   * no bytes in any other way.
   */
  addChunks({ bytes, isCompressed, pieces, digests, endsSegment }: ChunkBatch): void {
    this.cut()
    const data = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length)
    const allDigests = Buffer.from(digests)
    let [at, digestAt] = [0, 0]
    for (const piece of pieces) {
      if (typeof piece !== 'number') {
        this.reuseRange(piece.key, piece.offset, piece.length)
        continue
      }
      const digest = this.settings.secret && allDigests.subarray(digestAt, digestAt + DIGEST_BYTES)
      this.position += piece
      if (!isCompressed) {
        this.filled += data.copy(this.block, this.filled, at, at + piece)
        this.endChunk(digest)
      } else if (digest) this.#entries?.addChunk(digest, piece)
      at += piece
      digestAt += DIGEST_BYTES
    }

    if (isCompressed) this.#uploader.addFrame({ bytes: data, ...this.#countUnflushed() })
    else this.#content?.update(data)
    if (endsSegment) this.endSegment()
  }

  protected endChunk(digest: Buffer | undefined): void {
    const match = digest && this.#base?.find(digest, this.#nextEntries)
    const [range] = (match && this.#base?.locate(match)) || []
    // A chunk is stored in one piece.
    const [stored] = (range && this.#base?.resolve(range)) || []
    if (this.#itemStart === undefined) {
      this.#entries?.endCopy()
      this.#itemStart = this.#entries?.count ?? 0
    }
    if (!match || !range || !stored || !this.#mayCopy(stored)) {
      this.#insert(digest)
      return
    }
    this.filled = this.chunkStart
    this.#nextEntries[match.member] = match.entry + 1
    this.#copy(stored, this.#hasOnlyChunks ? 0 : range.object.number, range.offset)
  }

  /** A delta backup keeps a small segment open, because it is cheap to download. */
  endSegment(): void {
    this.cut()
    if (this.#base && this.#uploader.isSmall(this.filled)) return
    if (this.position > this.#flushed.position || (this.#entries?.count ?? 0) > this.#flushed.entries) this.#nextBlock()
    this.#uploader.close()
  }

  /** Ends the item that began after the previous item. Without an identity, later backups can find only its chunks. */
  endItem(identity?: string): void {
    // An identity has only one entry in a chain. With two, it would be unclear which of them a driver has compared with
    // the source.
    const isNew = identity !== undefined && this.#entries !== undefined && this.#findItem(identity) === undefined
    const digest = isNew ? this.#digestItem?.(identity) : undefined
    // An item of one chunk needs only one index entry.
    if (digest && this.#itemStart === undefined) this.#insert(digest)
    else {
      this.cut()
      if (digest) this.#entries?.addItem(digest, this.#itemStart ?? 0)
    }
    this.#itemStart = undefined
  }

  /**
   * Returns true if this is a delta backup, and its chain has an item with this identity in a stream of the same role.
   */
  has(identity: string): boolean {
    const match = this.#findItem(identity)
    if (this.#found.size === MAX_FOUND_ITEMS) this.#found.clear()
    if (match) this.#found.set(identity, match)
    return match !== undefined
  }

  /**
   * Appends an item of the chain without reading it. Items should be reused in their original order, which a restore
   * reads fastest.
   *
   * @returns The length of the item in bytes.
   */
  reuse(identity: string): number {
    const match = this.#found.get(identity) ?? this.#findItem(identity)
    if (!match) throw new Error('the chain has no item with this identity')
    this.#found.delete(identity)
    this.endItem()
    this.#nextEntries[match.member] = match.entry + 1
    const start = this.position
    // Later backups find the item in the same place as this one did, so the index need not say where its bytes are.
    for (const range of this.#base?.locate(match) ?? []) this.#reuseContent(range, 0)
    return this.position - start
  }

  /**
   * Appends `length` bytes at `offset` in the content of an artifact of the chain, without reading them. If that
   * artifact is a delta, its stream must have been written without `reuse` and `hasOnlyChunks`.
   */
  reuseRange(key: string, offset: number, length: number): void {
    const object = this.#base?.findObject(key)
    if (!object) throw new Error(`the chain has no object ${key}`)
    this.cut()
    this.#reuseContent({ object, offset, length }, object.number)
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
    return segments.map(({ artifact }) => ({
      ...artifact,
      ...(this.#content && { contentBlake3: this.#content.digest('hex') }),
    }))
  }

  /** Aborts the running uploads, and resolves when they have ended. */
  abort(reason: unknown): Promise<void> {
    return this.#uploader.abort(reason)
  }

  #findItem(identity: string): IndexMatch | undefined {
    return this.#digestItem && this.#base?.find(this.#digestItem(identity))
  }

  /** @param origin - The number of the range's object, or 0 to leave it out of the index. */
  #reuseContent(range: ContentRange, origin: number): void {
    this.#content = undefined
    let { offset } = range
    for (const stored of this.#base?.resolve(range) ?? []) {
      this.position += stored.length
      if (this.#isReread(stored)) this.#rereadCredit -= getRereadCost(stored)
      this.#copy(stored, origin, offset)
      offset += stored.length
    }
  }

  /** Keeps the current chunk in the output. */
  #insert(digest: Buffer | undefined): void {
    const length = this.filled - this.chunkStart
    if (digest) this.#entries?.addChunk(digest, length)
    const instruction = this.#instructions.at(-1)
    if (instruction) instruction.insertBytes += length
    this.chunkStart = this.filled
    this.#flushIfFull()
  }

  #isReread({ object, offset }: BaseRange): boolean {
    const last = this.#lastCopies.get(getOwnerPrefix(object))
    return object === last?.object ? offset < last.offset + last.length : this.#visited.has(object)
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

  /**
   * Adds the instruction for a stored range. `origin` and `originOffset` are its `object` and `offset` in a
   * `CopyEntry`.
   */
  #copy(range: BaseRange, origin: number, originOffset: number): void {
    const { object, offset, length } = range
    const last = this.#instructions.at(-1) as PendingInstruction
    const continues = last.object === undefined || (last.object === object && last.offset + last.copyBytes === offset)
    const instruction = continues && last.insertBytes === 0 ? last : (this.#startInstruction() as PendingInstruction)
    if (!instruction.object) Object.assign(instruction, { object, offset })
    instruction.copyBytes += length
    this.#visited.add(object)
    this.#lastCopies.set(getOwnerPrefix(object), range)
    this.#entries?.addCopy(origin, originOffset, length)
    this.#flushIfFull()
  }

  #startInstruction(): PendingInstruction | undefined {
    if (!this.#base) return undefined
    const instruction = { at: this.filled, offset: 0, copyBytes: 0, insertBytes: 0 }
    this.#instructions.push(instruction)
    this.#entries?.countInstruction()
    this.filled += INSTRUCTION_BYTES
    this.chunkStart = this.filled
    return instruction
  }

  /** Keeps room in the block for a chunk of the maximum size. Call this method only between chunks. */
  #flushIfFull(): void {
    if (this.filled + INSTRUCTION_BYTES >= this.maxChunkBytes) this.#nextBlock()
  }

  #nextBlock(): void {
    this.#flush(false)
    this.block = this.#uploader.freeBlocks.pop() ?? Buffer.allocUnsafeSlow(this.block.length)
    this.filled = 0
    this.chunkStart = 0
    this.#instructions = []
    this.#startInstruction()
  }

  #flush(isLast: boolean): void {
    const bytes = this.block.subarray(0, this.filled)
    this.#uploader.add({ bytes, instructions: this.#instructions, ...this.#countUnflushed() }, isLast)
  }

  /** Returns the bytes of the stream and the index entries that were added since the last call. */
  #countUnflushed(): { plainBytes: number; entries: number } {
    this.#entries?.endCopy()
    const before = this.#flushed
    this.#flushed = { position: this.position, entries: this.#entries?.count ?? 0 }
    return { plainBytes: this.position - before.position, entries: this.#flushed.entries - before.entries }
  }
}
