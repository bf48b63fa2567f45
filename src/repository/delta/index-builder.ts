/**
 * Builds the chunk index of a backup, from which later backups learn which data is already stored. Defines its layout,
 * and reads it back.
 *
 * A worker reads the index without an age identity. The index therefore holds only keyed digests, lengths and
 * positions, and is encrypted with a key from the same secret. The secret is not in the repository, and no restore
 * needs it or the index.
 */
import { createCipheriv, createDecipheriv, randomBytes } from 'node:crypto'
import { errors } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import type { StoreReader } from '../stores/store.ts'
import { readImmutableObject } from '../stream/object-cache.ts'
import { DIGEST_BYTES, deriveKey } from './chunk-cutter.ts'

/**
 * The entries of an object describe its content in order. Each has 12 bytes and a little-endian 32-bit value:
 *
 * - A chunk that the object stores: its digest, and its length. With 96 bits, two indexes of the maximum size have a
 *   collision with a probability of 2^-52.
 * - An item: its digest, and `ITEM_FLAG` plus the number of preceding entries that form it.
 * - Bytes that a delta copies: the fields of a `CopyEntry`, and `COPY_FLAG` plus their length.
 */
export const ENTRY_BYTES = 16
export const ITEM_FLAG = 2 ** 31
export const COPY_FLAG = 2 ** 30

/**
 * Copied bytes, as a range in the content of an earlier object of the chain. That object may be a delta too, so one
 * entry can stand for many instructions, and the index grows only with the changes of its own backup.
 */
export interface CopyEntry {
  /**
   * The number of the object among the objects of the chain's indexes, from 1. It is 0 if no later backup needs the
   * origin of the bytes.
   */
  object: number
  offset: number
  length: number
  /**
   * The number of instructions that begin between the previous entry and the next one. They shift the chunks within the
   * stored object.
   */
  instructions: number
}

/** Reads the copy entry that starts at the byte `at`. */
export const parseCopyEntry = (entries: Buffer, at: number): CopyEntry => ({
  object: entries.readUIntLE(at, 3),
  offset: entries.readUIntLE(at + 3, 6),
  instructions: entries.readUIntLE(at + 9, 3),
  length: entries.readUInt32LE(at + DIGEST_BYTES) - COPY_FLAG,
})

/**
 * Limits the memory of a full backup's index to 100 MB. Data beyond this number of entries is not indexed, so a delta
 * stores it again.
 */
const MAX_ENTRIES = 2 ** 22
/** The same limit for all indexes of a chain. A delta that would exceed it gets no index, so no backup builds on it. */
const MAX_CHAIN_ENTRIES = 1.25 * MAX_ENTRIES

/**
 * Returns the average chunk size in bytes for a source of the given size. Up to 256 GiB, the index has at most 2^19
 * chunks.
 */
export const chooseChunkBytes = (sourceBytes: number): number =>
  2 ** Math.min(19, Math.max(13, Math.ceil(Math.log2(Math.max(1, sourceBytes))) - 19))

/** The entries of one stream, and the number of them in each of its objects. */
export class StreamEntries {
  readonly pages: Buffer[] = []
  readonly objects: { key: string; entries: number }[] = []
  count = 0
  /** Unused bytes in the last page. */
  free = 0
  readonly #budget: { entries: number }
  /** The copy entry that is not written yet, because the next copy may continue it. */
  #copy: CopyEntry = { object: 0, offset: 0, length: 0, instructions: 0 }

  /**
   * @param budget - The number of entries that the streams of the index may still add. It becomes negative once an
   *   entry was dropped.
   */
  constructor(budget: { entries: number }) {
    this.#budget = budget
  }

  addChunk(digest: Buffer, bytes: number): void {
    if (this.#copy.length > 0 || this.#copy.instructions > 0) this.#writeCopy()
    this.#write(digest, bytes)
  }

  /**
   * Adds an item that consists of the entries since `count` had the value `first`. Call `endCopy` before reading that
   * value.
   */
  addItem(digest: Buffer, first: number): void {
    if (this.#copy.length > 0 || this.#copy.instructions > 0) this.#writeCopy()
    this.#write(digest, ITEM_FLAG + this.count - first)
  }

  /** Adds copied bytes. The arguments are the fields of a `CopyEntry`. */
  addCopy(object: number, offset: number, length: number): void {
    if (object !== this.#copy.object || (object > 0 && offset !== this.#copy.offset + this.#copy.length)) this.endCopy()
    for (let done = 0; done < length; ) {
      if (this.#copy.length === 0) Object.assign(this.#copy, { object, offset: offset + done })
      const count = Math.min(length - done, COPY_FLAG - 1 - this.#copy.length)
      this.#copy.length += count
      done += count
      if (done < length) this.endCopy()
    }
  }

  countInstruction(): void {
    this.#copy.instructions += 1
  }

  /** Makes the next copied bytes start a new entry. */
  endCopy(): void {
    if (this.#copy.length > 0) this.#writeCopy()
  }

  #writeCopy(): void {
    const { object, offset, length, instructions } = this.#copy
    const fields = Buffer.allocUnsafe(DIGEST_BYTES)
    fields.writeUIntLE(object, 0, 3)
    fields.writeUIntLE(offset, 3, 6)
    fields.writeUIntLE(instructions, 9, 3)
    this.#write(fields, COPY_FLAG + length)
    this.#copy = { object: 0, offset: 0, length: 0, instructions: 0 }
  }

  #write(fields: Buffer, value: number): void {
    if (--this.#budget.entries < 0) return
    if (this.free === 0) {
      this.free = ENTRY_BYTES * Math.min(4096, Math.max(16, this.count))
      this.pages.push(Buffer.allocUnsafeSlow(this.free))
    }
    const page = this.pages.at(-1) as Buffer
    page.set(fields, page.length - this.free)
    page.writeUInt32LE(value, page.length - this.free + DIGEST_BYTES)
    this.free -= ENTRY_BYTES
    this.count += 1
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

/** Collects the chunks that a backup stores. */
export class IndexBuilder {
  readonly secret: Buffer
  readonly averageChunkBytes: number
  /** Data that the driver needs for later backups. It is encrypted like the index. */
  attachment: Buffer | undefined
  readonly #streams: StreamEntries[] = []
  readonly #budget: { entries: number }
  readonly #isDelta: boolean

  /** @param chainEntries - For a delta, the number of entries in the indexes of its chain. */
  constructor(secret: Buffer, averageChunkBytes: number, chainEntries?: number) {
    this.secret = secret
    this.averageChunkBytes = averageChunkBytes
    this.#budget = { entries: chainEntries === undefined ? MAX_ENTRIES : MAX_CHAIN_ENTRIES - chainEntries }
    this.#isDelta = chainEntries !== undefined
  }

  openStream(): StreamEntries {
    const stream = new StreamEntries(this.#budget)
    this.#streams.push(stream)
    return stream
  }

  /**
   * Adds a partial index that an earlier attempt of this backup stored, so that the final index also covers that
   * attempt's objects.
   *
   * @throws INTEGRITY or KEY_WRONG, as `downloadIndex` does.
   */
  async resume(store: StoreReader, partial: Artifact, signal?: AbortSignal): Promise<void> {
    const { header, entries } = await downloadIndex(store, partial, this.secret, signal)
    const stream = this.openStream()
    for (let at = 0; at < entries.length; at += ENTRY_BYTES)
      stream.addChunk(entries.subarray(at, at + DIGEST_BYTES), entries.readUInt32LE(at + DIGEST_BYTES))
    if (stream.count * ENTRY_BYTES === entries.length) stream.objects.push(...header.objects)
  }

  /**
   * Returns the encrypted index of the streams that are completely among `artifacts`, or undefined if there are none.
   */
  encode(artifacts: readonly Artifact[]): Iterable<Buffer> | undefined {
    // The content of a delta cannot be located without all of its entries.
    if (this.#isDelta && this.#budget.entries < 0) return undefined
    const keys = new Set(artifacts.map(({ key }) => key))
    const streams = this.#streams.filter(
      ({ objects }) => objects.length > 0 && objects.every(({ key }) => keys.has(key)),
    )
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
        for (const page of pages)
          yield cipher.update(page === pages.at(-1) ? page.subarray(0, page.length - free) : page)
    })()
  }
}

/**
 * Downloads and decrypts the chunk index of one backup.
 *
 * @throws INTEGRITY if the index is missing or damaged.
 * @throws KEY_WRONG if it was written with another secret.
 */
export async function downloadIndex(store: StoreReader, chunkIndex: Artifact, secret: Buffer, signal?: AbortSignal) {
  const stored = await readImmutableObject(store, chunkIndex, signal)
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
