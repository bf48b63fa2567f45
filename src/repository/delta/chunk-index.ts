/** Searches the chunk indexes of a chain: a full backup, and the deltas on which the next backup builds. */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { errors } from '../../core/errors.ts'
import { type Artifact, type Manifest, type StoredObject, storedObjectSchema } from '../../core/records/schemas.ts'
import type { StoreReader } from '../stores/store.ts'
import { DIGEST_BYTES } from './chunk-cutter.ts'
import { COPY_FLAG, type CopyEntry, downloadIndex, ENTRY_BYTES, ITEM_FLAG, parseCopyEntry } from './index-builder.ts'
import { INSTRUCTION_BYTES } from './instructions.ts'

/**
 * A range of a stored object after decryption and decompression. In a delta, it is within the inserted bytes of one
 * instruction.
 */
export interface BaseRange {
  object: StoredObject
  offset: number
  length: number
}

/** An object in the index of one backup of the chain. */
interface IndexedObject {
  /** As in a `CopyEntry`. */
  number: number
  stored: StoredObject
  /** The position of its backup in the chain, from 0. */
  member: number
  firstEntry: number
  /**
   * For a delta, where each of its entries starts: in the rebuilt content, and in the stored object. The last elements
   * are the ends.
   */
  layout?: { starts: Float64Array; storedStarts: Float64Array }
}

/** A range of the content of an object. The content of a delta is that which a restore rebuilds. */
export interface ContentRange {
  object: IndexedObject
  offset: number
  length: number
}

/** An entry in the index of one backup of the chain. */
export interface IndexMatch {
  member: number
  entry: number
}

/** The data that a driver has attached to the index of one backup, and the artifacts of that backup. */
export interface Attachment {
  bytes: Buffer | undefined
  artifacts: readonly Artifact[]
}

/** Number of entries between two cached positions. */
const POSITION_INTERVAL = 16
/**
 * Number of entries after the previous match that are tried first. This keeps repeated chunks, such as empty pages, in
 * order.
 */
const LOOKAHEAD = 16

/**
 * Returns the last of `count` positions at which `isReached` is true, or 0. `isReached` must be true up to some
 * position, and then false.
 */
function searchLast(count: number, isReached: (at: number) => boolean): number {
  let low = 0
  for (let high = count - 1; low < high; ) {
    const middle = (low + high + 1) >>> 1
    if (isReached(middle)) low = middle
    else high = middle - 1
  }
  return low
}

/** The chunk index of one backup, in memory. Entries are addressed by their number. */
class BackupIndex {
  readonly count: number
  readonly objects: IndexedObject[] = []
  readonly #entries: Buffer
  /** A hash table with linear probing. A slot has an entry's number plus one, or zero. */
  readonly #slots: Uint32Array
  readonly #positions: Float64Array

  constructor(entries: Buffer) {
    this.#entries = entries
    this.count = entries.length / ENTRY_BYTES
    this.#slots = new Uint32Array(Math.ceil(this.count * 1.5) + 1)
    this.#positions = new Float64Array(Math.ceil(this.count / POSITION_INTERVAL))
    for (let entry = 0, position = 0; entry < this.count; entry++) {
      if (entry % POSITION_INTERVAL === 0) this.#positions[entry / POSITION_INTERVAL] = position
      position += this.#length(entry)
      if (!this.#isCopy(entry)) this.#slots[this.#findSlot(entries, entry * ENTRY_BYTES)] ||= entry + 1
    }
  }

  /** Returns the first entry with this digest. */
  find(digest: Buffer): number | undefined {
    const first = this.#slots[this.#findSlot(digest, 0)]
    return first ? first - 1 : undefined
  }

  /** Returns an entry with this digest at or shortly after `near`. */
  findNear(digest: Buffer, near: number): number | undefined {
    for (let entry = near; entry < Math.min(near + LOOKAHEAD, this.count); entry++)
      if (this.#matches(entry, digest, 0)) return entry
    return undefined
  }

  /** Returns the range of a chunk, or the range of each entry of an item. */
  locate(entry: number): ContentRange[] {
    const value = this.#value(entry)
    if (value < ITEM_FLAG) return [this.#locateEntry(entry)]
    const count = value - ITEM_FLAG
    return Array.from({ length: count }, (_, index) => this.#locateEntry(entry - count + index))
  }

  /** Returns undefined if the entry is not a copy. */
  getCopy(entry: number): CopyEntry | undefined {
    return this.#isCopy(entry) ? parseCopyEntry(this.#entries, entry * ENTRY_BYTES) : undefined
  }

  /** Computes the layout of a delta from its `count` entries. */
  buildLayout(firstEntry: number, count: number): NonNullable<IndexedObject['layout']> {
    const layout = { starts: new Float64Array(count + 1), storedStarts: new Float64Array(count + 1) }
    for (let at = 0; at < count; at++) {
      const length = this.#length(firstEntry + at)
      const copy = this.getCopy(firstEntry + at)
      layout.starts[at + 1] = (layout.starts[at] as number) + length
      layout.storedStarts[at + 1] =
        (layout.storedStarts[at] as number) + (copy ? copy.instructions * INSTRUCTION_BYTES : length)
    }
    return layout
  }

  #locateEntry(entry: number): ContentRange {
    const at = searchLast(this.objects.length, (index) => (this.objects[index] as IndexedObject).firstEntry <= entry)
    const object = this.objects[at] as IndexedObject
    return { object, offset: this.#position(entry) - this.#position(object.firstEntry), length: this.#length(entry) }
  }

  #position(entry: number): number {
    let position = this.#positions[Math.floor(entry / POSITION_INTERVAL)] ?? 0
    for (let before = entry - (entry % POSITION_INTERVAL); before < entry; before++) position += this.#length(before)
    return position
  }

  #value(entry: number): number {
    return this.#entries.readUInt32LE(entry * ENTRY_BYTES + DIGEST_BYTES)
  }

  #isCopy(entry: number): boolean {
    const value = this.#value(entry)
    return value >= COPY_FLAG && value < ITEM_FLAG
  }

  #length(entry: number): number {
    const value = this.#value(entry)
    return value < ITEM_FLAG ? value % COPY_FLAG : 0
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

type DownloadedIndex = Awaited<ReturnType<typeof downloadIndex>> & { key: string; artifacts: readonly Artifact[] }

/** The chunk indexes of a chain, in memory. */
export class ChunkIndex {
  readonly secret: Buffer
  readonly averageChunkBytes: number
  /** One for each backup of the chain, oldest first. */
  readonly attachments: Attachment[]
  /** The key of the newest index, which identifies the chain. */
  readonly baseKey: string
  readonly #members: BackupIndex[] = []
  readonly #objects: IndexedObject[] = []
  /** The first object with each key. A delta lists an object of an earlier backup if a segment has the same content. */
  readonly #byKey = new Map<string, IndexedObject>()

  /**
   * @param indexes - At least one, oldest first.
   * @throws INTEGRITY if an index refers to an object that its manifest does not list.
   */
  constructor(secret: Buffer, indexes: readonly DownloadedIndex[]) {
    const newest = indexes.at(-1) as DownloadedIndex
    this.secret = secret
    this.averageChunkBytes = newest.header.averageChunkBytes
    this.baseKey = newest.key
    this.attachments = indexes.map(({ attachment, artifacts }) => ({ bytes: attachment, artifacts }))
    for (const index of indexes) this.#addMember(index)
  }

  get entryCount(): number {
    return this.#members.reduce((sum, { count }) => sum + count, 0)
  }

  findObject(key: string): IndexedObject | undefined {
    return this.#byKey.get(key)
  }

  /**
   * Returns an entry with this digest. A newer backup is preferred: it has stored the chunk again only because the
   * older one was out of order.
   *
   * @param near - For each backup of the chain, the entry after its previous match. A match shortly after one of them
   *   takes precedence.
   */
  find(digest: Buffer, near: readonly number[] = []): IndexMatch | undefined {
    let newest: IndexMatch | undefined
    for (let member = this.#members.length - 1; member >= 0; member--) {
      const index = this.#members[member] as BackupIndex
      const entry = index.find(digest)
      if (entry === undefined) continue
      const next = index.findNear(digest, near[member] ?? 0)
      if (next !== undefined) return { member, entry: next }
      newest ??= { member, entry }
    }
    return newest
  }

  /** Returns the range of a chunk, or the ranges of an item in order. */
  locate({ member, entry }: IndexMatch): ContentRange[] {
    return (this.#members[member] as BackupIndex).locate(entry)
  }

  /** Yields the places where the bytes of a range are stored, in order. Follows the copies of deltas down the chain. */
  *resolve({ object, offset, length }: ContentRange): Generator<BaseRange> {
    const { stored, layout, member, firstEntry } = object
    if (length === 0) return
    if (!layout) return yield { object: stored, offset, length }

    const { starts, storedStarts } = layout
    const end = offset + length
    const unknown = () =>
      errors.unexpected(`the chunk index does not locate the bytes ${offset} to ${end} of ${stored.key}`)
    if (end > (starts.at(-1) as number)) throw unknown()
    for (
      let at = searchLast(starts.length, (index) => (starts[index] as number) <= offset);
      (starts[at] as number) < end;
      at++
    ) {
      const start = starts[at] as number
      const from = Math.max(start, offset)
      const count = Math.min(starts[at + 1] as number, end) - from
      if (count === 0) continue
      const copy = this.#members[member]?.getCopy(firstEntry + at)
      const origin = copy && this.#objects[copy.object - 1]
      if (!copy) yield { object: stored, offset: (storedStarts[at] as number) + from - start, length: count }
      else if (origin) yield* this.resolve({ object: origin, offset: copy.offset + from - start, length: count })
      else throw unknown()
    }
  }

  #addMember({ key: indexKey, header, entries, artifacts }: DownloadedIndex): void {
    const index = new BackupIndex(entries)
    const member = this.#members.push(index) - 1
    const listed = new Map(artifacts.map((artifact) => [artifact.key, artifact]))
    let firstEntry = 0
    for (const { key, entries: count } of header.objects) {
      const artifact = listed.get(key)
      if (!artifact)
        throw errors.integrity(`${indexKey} refers to ${key}, which is not in the manifest`, { object: indexKey })

      // Later backups copy from the stored form of a delta, and not from its rebuilt content.
      const layout = artifact.bases && index.buildLayout(firstEntry, count)
      const storedForm = layout && { plainBytes: layout.storedStarts.at(-1), contentBlake3: undefined }
      const stored = this.#byKey.get(key)?.stored ?? storedObjectSchema.parse({ ...artifact, ...storedForm })

      const object = { number: this.#objects.length + 1, stored, member, firstEntry, layout }
      index.objects.push(object)
      this.#objects.push(object)
      if (!this.#byKey.has(key)) this.#byKey.set(key, object)
      firstEntry += count
    }
  }
}

/**
 * Downloads the chunk indexes of a chain.
 *
 * @param chain - A full backup and the deltas that build on it and on each other, oldest first.
 * @throws INTEGRITY if an index is missing or damaged.
 * @throws KEY_WRONG if one was written with another secret.
 */
export async function loadChunkIndex(
  store: StoreReader,
  chain: readonly Pick<Manifest, 'artifacts' | 'chunkIndex'>[],
  secret: Buffer,
  signal?: AbortSignal,
): Promise<ChunkIndex> {
  const indexes = await mapConcurrently(chain, async ({ chunkIndex, artifacts }) => {
    if (!chunkIndex) throw errors.integrity('a backup of the chain has no chunk index')
    return { ...(await downloadIndex(store, chunkIndex, secret, signal)), key: chunkIndex.key, artifacts }
  })
  return new ChunkIndex(secret, indexes)
}
