/** Measures a pg_dump archive in one pass: row counts and digests per table, large objects, sequences and a hash of the definitions. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { RowDigest } from '../postgres-common/row-digest.ts'
import { parseCopyTarget, type TocEntry, NUMBER_BYTES, createTocParser } from './archive-head.ts'
import { type SchemaStats, measureSchema } from './definitions.ts'
import { blankAttverOptions } from '../postgres-common/server-notes.ts'

export interface DumpStats extends SchemaStats {
  /** Keyed by SQL name. `columns` is the SQL column list in the order of the dumped rows. */
  tables: Record<string, { rows: number; digest: string; columns: string }>
  largeObjects: { count: number; digest: string }
  /** Size of the archive. */
  bytes: number
}

export class TruncatedArchiveError extends Error {}

/** The element that the parser expects next. */
type ParserState = 'block' | 'entry' | 'rows' | 'object' | 'content'

const BLOCK_TABLE_DATA = 1
const BLOCK_LARGE_OBJECTS = 3

export interface ArchiveReader {
  /** Parses a chunk and returns the patched bytes to pass on. TOC bytes may be held back until their entry is complete. */
  push(chunk: Buffer): Buffer
  /** Returns the statistics. Throws `TruncatedArchiveError` if the archive is incomplete. */
  end(): DumpStats
}

/** Receives the raw bytes of the archive, section by section. Buffers are reused, so a visitor must copy the bytes that it keeps. */
export interface ArchiveVisitor {
  contents(bytes: Buffer): void
  /** Starts the data block of an entry. The block's kind and id are not repeated in `data`. */
  begin(kind: number, id: number): void
  data(bytes: Buffer): void
  end(): void
}

/**
 * Creates a streaming reader for the custom format. `onContents` is called with the TOC before any data, when pg_dump holds all its locks.
 */
export function createArchiveReader(
  onContents: (entries: readonly TocEntry[]) => void = () => {},
  visitor?: ArchiveVisitor,
): ArchiveReader {
  const head = createTocParser(blankAttverOptions)
  const objects = createLargeObjectDigest()
  const tables = new Map<number, RowDigest>()
  let inHead = true
  let bytes = 0
  let state: ParserState = 'block'
  let kind = 0
  let table = new RowDigest()
  /** Bytes remaining in the current data chunk. */
  let left = 0
  /** Buffers an integer that is split across two pushes. */
  const number = new Uint8Array(NUMBER_BYTES)
  const numberView = new DataView(number.buffer)
  let digits = 0

  const begin = (id: number): void => {
    state = kind === BLOCK_TABLE_DATA ? 'rows' : 'object'
    if (kind === BLOCK_TABLE_DATA) {
      table = tables.get(id) ?? new RowDigest()
      tables.set(id, table)
    }
  }

  const readNumber = (value: number): void => {
    if (state === 'entry') begin(value)
    else if (state === 'object') {
      if (value === 0) state = 'block'
      else {
        objects.begin(value)
        state = 'content'
      }
    } else if (value > 0) left = value
    else if (state === 'content') {
      objects.end()
      state = 'object'
    } else state = 'block'
  }

  const readData = (chunk: Buffer): void => {
    const view = new DataView(chunk.buffer, chunk.byteOffset, chunk.length)
    // Offset in this chunk where the current entry's data starts or continues. Negative between entries.
    let from = state === 'block' || state === 'entry' ? -1 : 0
    const handleNumber = (value: number, at: number): void => {
      const before = state
      readNumber(value)
      if (before === 'entry') {
        from = at
        visitor?.begin(kind, value)
      } else if (state === 'block') {
        visitor?.data(chunk.subarray(from, at))
        visitor?.end()
        from = -1
      }
    }
    for (let at = 0; at < chunk.length; ) {
      if (left > 0) {
        const to = Math.min(at + left, chunk.length)
        if (state === 'rows') table.update(view, at, to)
        else objects.update(chunk.subarray(at, to))
        left -= to - at
        at = to
      } else if (state === 'block') {
        kind = view.getUint8(at)
        if (kind !== BLOCK_TABLE_DATA && kind !== BLOCK_LARGE_OBJECTS)
          throw new Error(`the archive has a block of the unknown kind ${kind}`)
        state = 'entry'
        at += 1
      } else if (digits === 0 && at + NUMBER_BYTES <= chunk.length) {
        at += NUMBER_BYTES
        handleNumber(readArchiveNumber(view, at - NUMBER_BYTES), at)
      } else {
        number[digits] = view.getUint8(at)
        digits += 1
        at += 1
        if (digits < NUMBER_BYTES) continue
        digits = 0
        handleNumber(readArchiveNumber(numberView, 0), at)
      }
    }
    if (from >= 0 && from < chunk.length) visitor?.data(chunk.subarray(from))
  }

  return {
    push(chunk) {
      bytes += chunk.length
      if (!inHead) {
        readData(chunk)
        return chunk
      }
      const taken = head.take(chunk)
      visitor?.contents(taken.head)
      if (!taken.rest) return taken.head
      if (head.compressed()) throw new Error('the archive was compressed by pg_dump itself')
      inHead = false
      onContents(head.entries)
      readData(taken.rest)
      return Buffer.concat([taken.head, taken.rest])
    },
    end() {
      if (inHead || state !== 'block' || digits > 0) throw new TruncatedArchiveError('the archive is cut off')
      return { ...measureSchema(head.entries), tables: groupDigestsByTable(head.entries, tables), largeObjects: objects.all(), bytes }
    },
  }
}

/** An OID of 2^31 or more is stored as a negative number. */
function readArchiveNumber(view: DataView, at: number): number {
  const value = view.getUint32(at + 1, true)
  return view.getUint8(at) === 0 ? value : 2 ** 32 - value
}

/**
 * Returns the statistics by table name, including empty tables. Partitions that are hashed on an enum are loaded through their parent,
 * because enum values hash differently in each database. They are counted as one table.
 */
export function groupDigestsByTable(entries: readonly TocEntry[], digests: ReadonlyMap<number, RowDigest>): DumpStats['tables'] {
  const found = new Map<string, { columns: string; digest: RowDigest }>()
  for (const { id, kind, copy } of entries) {
    if (kind !== 'TABLE DATA') continue
    const { name, columns } = parseCopyTarget(copy)
    const table = found.get(name) ?? { columns, digest: new RowDigest() }
    table.digest.add(digests.get(id) ?? new RowDigest())
    found.set(name, table)
  }
  const sorted = [...found].sort(([a], [b]) => (a < b ? -1 : 1))
  return Object.fromEntries(sorted.map(([name, { columns, digest }]) => [name, { rows: digest.rows, digest: digest.digest(), columns }]))
}

/**
 * Creates an order-independent digest of large objects: the sum of the first 64 bits of each object's BLAKE3, computed over its OID and
 * content.
 */
export function createLargeObjectDigest() {
  let count = 0
  let sum = 0n
  let hasher = new Blake3Hasher()
  return {
    begin(oid: number): void {
      hasher = new Blake3Hasher()
      hasher.update(Buffer.from(`${oid}:`))
    },
    update: (bytes: Buffer): void => void hasher.update(bytes),
    end(): void {
      count += 1
      sum = BigInt.asUintN(64, sum + BigInt(`0x${hasher.digest('hex').slice(0, 16)}`))
    },
    all: (): DumpStats['largeObjects'] => ({ count, digest: count === 0 ? '' : sum.toString(16).padStart(16, '0') }),
  }
}
