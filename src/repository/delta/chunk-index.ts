/**
 * Builds, stores and searches the chunk index of a full backup, from which later backups learn which data is already stored.
 *
 * A worker reads the index without an age identity. The index therefore holds only keyed digests and lengths, and is encrypted with a key
 * from the same secret. The secret is not in the repository, and no restore needs it or the index.
 */
import { createCipheriv, createDecipheriv, randomBytes } from 'node:crypto'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import { type Artifact, type StoredObject, storedObjectSchema } from '../../core/records.ts'
import type { StoreReader } from '../stores/store.ts'
import { downloadArtifact, requireStoredObject } from '../stream/download.ts'

/**
 * An entry is a digest and a little-endian 32-bit number: the length of a chunk, or `ITEM_FLAG` plus the number of preceding entries that
 * form an item. With 96 bits, two indexes of the maximum size have a collision with a probability of 2^-52.
 */
const DIGEST_BYTES = 12
const ENTRY_BYTES = 16
const ITEM_FLAG = 2 ** 31

/** Limits the memory of an index to 100 MB. Data beyond this number of entries is not indexed, so later backups store it again. */
const MAX_ENTRIES = 2 ** 22

/** Returns the average chunk size in bytes for a source of the given size. Up to 256 GiB, the index has at most 2^19 chunks. */
export const chooseChunkBytes = (sourceBytes: number): number =>
  2 ** Math.min(19, Math.max(13, Math.ceil(Math.log2(Math.max(1, sourceBytes))) - 19))

const deriveKey = (secret: Buffer, purpose: string): Buffer => Blake3Hasher.deriveKey(`holdfast/v1 chunk index ${purpose}`, secret)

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

/** The entries of one stream, and the number of them in each of its objects. */
export class StreamEntries {
  readonly pages: Buffer[] = []
  readonly objects: { key: string; entries: number }[] = []
  count = 0
  /** Unused bytes in the last page. */
  free = 0
  readonly #total: { entries: number }

  constructor(total: { entries: number }) {
    this.#total = total
  }

  addChunk(digest: Buffer, bytes: number): void {
    if (this.#total.entries >= MAX_ENTRIES) return
    if (this.free === 0) {
      this.free = ENTRY_BYTES * Math.min(4096, Math.max(16, this.count))
      this.pages.push(Buffer.allocUnsafeSlow(this.free))
    }
    const page = this.pages.at(-1) as Buffer
    page.set(digest, page.length - this.free)
    page.writeUInt32LE(bytes, page.length - this.free + DIGEST_BYTES)
    this.free -= ENTRY_BYTES
    this.count += 1
    this.#total.entries += 1
  }

  /** Adds an item that consists of the last `chunks` entries. */
  addItem(digest: Buffer, chunks: number): void {
    this.addChunk(digest, ITEM_FLAG + chunks)
  }
}

interface IndexHeader {
  averageChunkBytes: number
  objects: StreamEntries['objects']
  /** The length of the driver's attachment, which precedes the entries. */
  attachmentBytes?: number
}

const IV_BYTES = 16
/** The start of a decrypted index. Any other start means that the secret is wrong. */
const MAGIC = 'holdfast/index 1'

/** Collects the chunks of a full backup. */
export class IndexBuilder {
  readonly secret: Buffer
  readonly averageChunkBytes: number
  /** Data that the driver needs for later backups. It is encrypted like the index. */
  attachment: Buffer | undefined
  /** Reads the attachment of the previous full backup, if any. */
  readPreviousAttachment: () => Promise<Buffer | undefined> = async () => undefined
  readonly #streams: StreamEntries[] = []
  readonly #total = { entries: 0 }

  constructor(secret: Buffer, averageChunkBytes: number) {
    this.secret = secret
    this.averageChunkBytes = averageChunkBytes
  }

  openStream(): StreamEntries {
    const stream = new StreamEntries(this.#total)
    this.#streams.push(stream)
    return stream
  }

  /**
   * Adds a partial index that an earlier attempt of this backup stored, so that the final index also covers that attempt's objects.
   *
   * @throws INTEGRITY or KEY_WRONG, as `loadChunkIndex` does.
   */
  async resume(store: StoreReader, partial: Artifact, signal?: AbortSignal): Promise<void> {
    const { header, entries } = await downloadIndex(store, partial, this.secret, signal)
    const stream = this.openStream()
    for (let at = 0; at < entries.length; at += ENTRY_BYTES)
      stream.addChunk(entries.subarray(at, at + DIGEST_BYTES), entries.readUInt32LE(at + DIGEST_BYTES))
    if (stream.count * ENTRY_BYTES === entries.length) stream.objects.push(...header.objects)
  }

  /** Returns the encrypted index of the streams that are completely among `artifacts`, or undefined if there are none. */
  encode(artifacts: readonly Artifact[]): Iterable<Buffer> | undefined {
    const keys = new Set(artifacts.map(({ key }) => key))
    const streams = this.#streams.filter(({ objects }) => objects.length > 0 && objects.every(({ key }) => keys.has(key)))
    if (streams.length === 0) return undefined
    const { averageChunkBytes, attachment } = this
    const header: IndexHeader = {
      averageChunkBytes,
      objects: streams.flatMap(({ objects }) => objects),
      attachmentBytes: attachment?.length,
    }
    const iv = randomBytes(IV_BYTES)
    // The signed manifest has the digest of the index, so the cipher needs no authentication.
    const cipher = createCipheriv('aes-256-ctr', deriveKey(this.secret, 'encryption'), iv)
    return (function* () {
      yield Buffer.concat([iv, cipher.update(`${MAGIC}${JSON.stringify(header)}\n`)])
      if (attachment) yield cipher.update(attachment)
      for (const { pages, free } of streams)
        for (const page of pages) yield cipher.update(page === pages.at(-1) ? page.subarray(0, page.length - free) : page)
    })()
  }
}

/** A range of bytes in the content of a full backup's object. */
export interface BaseRange {
  object: StoredObject
  offset: number
  length: number
}

/** Number of entries between two cached positions. */
const POSITION_INTERVAL = 16
/** Number of entries after the previous match that are tried first. This keeps repeated chunks, such as empty pages, in order. */
const LOOKAHEAD = 16

/** The chunk index of a full backup, in memory. Entries are addressed by their number. */
export class ChunkIndex {
  readonly secret: Buffer
  readonly averageChunkBytes: number
  attachment: Buffer | undefined
  readonly #entries: Buffer
  readonly #count: number
  readonly #objects: { object: StoredObject; firstEntry: number }[]
  /** A hash table with linear probing. A slot has an entry's number plus one, or zero. */
  readonly #slots: Uint32Array
  readonly #positions: Float64Array

  constructor(secret: Buffer, averageChunkBytes: number, objects: { object: StoredObject; firstEntry: number }[], entries: Buffer) {
    this.secret = secret
    this.averageChunkBytes = averageChunkBytes
    this.#objects = objects
    this.#entries = entries
    this.#count = entries.length / ENTRY_BYTES
    this.#slots = new Uint32Array(Math.ceil(this.#count * 1.5) + 1)
    this.#positions = new Float64Array(Math.ceil(this.#count / POSITION_INTERVAL))
    for (let entry = 0, position = 0; entry < this.#count; entry++) {
      if (entry % POSITION_INTERVAL === 0) this.#positions[entry / POSITION_INTERVAL] = position
      position += this.#length(entry)
      this.#slots[this.#findSlot(entries, entry * ENTRY_BYTES)] ||= entry + 1
    }
  }

  /** The key of one object of the full backup, which identifies that backup. */
  get baseKey(): string | undefined {
    return this.#objects[0]?.object.key
  }

  findObject(key: string): StoredObject | undefined {
    return this.#objects.find(({ object }) => object.key === key)?.object
  }

  /** Returns the entry with this digest, preferably one at or shortly after `near`. */
  find(digest: Buffer, near = 0): number | undefined {
    const first = this.#slots[this.#findSlot(digest, 0)]
    if (!first) return undefined
    for (let entry = near; entry < Math.min(near + LOOKAHEAD, this.#count); entry++) if (this.#matches(entry, digest, 0)) return entry
    return first - 1
  }

  /** Returns the location of a chunk, or the locations of all chunks of an item. */
  locate(entry: number): BaseRange[] {
    const value = this.#value(entry)
    if (value < ITEM_FLAG) return [this.#locateChunk(entry)]
    const chunks = value - ITEM_FLAG
    return Array.from({ length: chunks }, (_, index) => this.#locateChunk(entry - chunks + index))
  }

  #locateChunk(entry: number): BaseRange {
    let low = 0
    let high = this.#objects.length - 1
    while (low < high) {
      const middle = (low + high + 1) >>> 1
      if ((this.#objects[middle]?.firstEntry ?? 0) <= entry) low = middle
      else high = middle - 1
    }
    const { object, firstEntry } = this.#objects[low] as { object: StoredObject; firstEntry: number }
    return { object, offset: this.#position(entry) - this.#position(firstEntry), length: this.#length(entry) }
  }

  #position(entry: number): number {
    let position = this.#positions[Math.floor(entry / POSITION_INTERVAL)] ?? 0
    for (let before = entry - (entry % POSITION_INTERVAL); before < entry; before++) position += this.#length(before)
    return position
  }

  #value(entry: number): number {
    return this.#entries.readUInt32LE(entry * ENTRY_BYTES + DIGEST_BYTES)
  }

  #length(entry: number): number {
    const value = this.#value(entry)
    return value < ITEM_FLAG ? value : 0
  }

  #matches(entry: number, digest: Buffer, at: number): boolean {
    for (let word = 0; word < DIGEST_BYTES; word += 4)
      if (this.#entries.readInt32LE(entry * ENTRY_BYTES + word) !== digest.readInt32LE(at + word)) return false
    return true
  }

  /** Returns the slot of the digest that starts at `at`, or the free slot where it belongs. */
  #findSlot(digest: Buffer, at: number): number {
    for (let slot = digest.readUInt32LE(at) % this.#slots.length; ; slot = (slot + 1) % this.#slots.length) {
      const found = this.#slots[slot]
      if (!found || this.#matches(found - 1, digest, at)) return slot
    }
  }
}

/**
 * Downloads the chunk index of a full backup.
 *
 * @throws INTEGRITY if the index is missing or damaged.
 * @throws KEY_WRONG if it was written with another secret.
 */
export async function loadChunkIndex(
  store: StoreReader,
  { chunkIndex, artifacts }: { chunkIndex: Artifact; artifacts: readonly Artifact[] },
  secret: Buffer,
  signal?: AbortSignal,
): Promise<ChunkIndex> {
  const context = { object: chunkIndex.key }
  const { header, entries, attachment } = await downloadIndex(store, chunkIndex, secret, signal)
  const byKey = new Map(artifacts.map((artifact) => [artifact.key, artifact]))
  let count = 0
  const objects = header.objects.map(({ key, entries }) => {
    if (!byKey.has(key)) throw errors.integrity(`${chunkIndex.key} refers to ${key}, which is not in the manifest`, context)
    count += entries
    return { object: storedObjectSchema.parse(byKey.get(key)), firstEntry: count - entries }
  })
  return Object.assign(new ChunkIndex(secret, header.averageChunkBytes, objects, entries), { attachment })
}

async function downloadIndex(store: StoreReader, chunkIndex: Artifact, secret: Buffer, signal?: AbortSignal) {
  await requireStoredObject(store, chunkIndex)
  const stored = Buffer.allocUnsafeSlow(chunkIndex.storedBytes)
  let filled = 0
  for await (const chunk of downloadArtifact(store, chunkIndex, { signal }).stream as AsyncIterable<Buffer>)
    filled += chunk.subarray(0, stored.length - filled).copy(stored, filled)
  const decipher = createDecipheriv('aes-256-ctr', deriveKey(secret, 'encryption'), stored.subarray(0, IV_BYTES))
  const plain = stored.subarray(IV_BYTES)
  for (let at = 0; at < plain.length; ) at += decipher.update(plain.subarray(at, at + 65_536)).copy(plain, at)
  if (plain.toString('latin1', 0, MAGIC.length) !== MAGIC)
    throw errors.keyWrong(`${chunkIndex.key} was written with another signing key`, { object: chunkIndex.key })

  const headerEnd = plain.indexOf('\n')
  const header = JSON.parse(plain.toString('utf8', MAGIC.length, headerEnd)) as IndexHeader
  const entriesStart = headerEnd + 1 + (header.attachmentBytes ?? 0)
  return {
    header,
    entries: plain.subarray(entriesStart),
    attachment: header.attachmentBytes ? plain.subarray(headerEnd + 1, entriesStart) : undefined,
  }
}
