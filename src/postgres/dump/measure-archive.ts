/** Measures a pg_dump archive in one pass: row counts and digests per table, large objects and sequences. */
import { readSync } from 'node:fs'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import {
  BLOCK_LARGE_OBJECTS,
  BLOCK_TABLE_DATA,
  createTocParser,
  NUMBER_BYTES,
  parseCopyTarget,
  type TocEntry,
} from '../backup/dump-toc.ts'
import { RowDigest } from '../verify/row-digest.ts'
import { blankAttverOptions } from '../sql/quote.ts'
import { sqlPattern, unquoteLiteral } from '../../core/sql-lexer.ts'

export interface DumpStats {
  entries: readonly TocEntry[]
  /** The last value and `is_called` flag of each sequence, keyed by SQL name. */
  sequences: Record<string, { last: string; called: boolean }>
  /**
   * The increment of each sequence, keyed by SQL name. Increments are read from the definitions in the dump, not from
   * its data.
   */
  increments: Record<string, string>
  /**
   * SQL names of the tables that use INHERITS. A restore puts inherited columns first, so it may change the column
   * order of these tables.
   */
  inheritingTables: string[]
  /** The parent table of each partition, keyed by SQL name. */
  partitionParents: Record<string, string>
  /**
   * The row count and digest of each table, keyed by SQL name. `columns` is the SQL column list in the order of the
   * dumped rows.
   */
  tables: Record<string, { rows: number; digest: string; columns: string }>
  largeObjects: { count: number; digest: string }
  /** Size of the archive in bytes. */
  bytes: number
}

/** The element that the parser expects next. */
type ParserState = 'block' | 'entry' | 'rows' | 'object' | 'content'

/**
 * Receives the data of an archive. The visitor may overwrite input that it has received, and must copy the bytes that
 * it keeps.
 */
export interface ArchiveVisitor {
  /** Called when the data of an entry begins. `kind` is pg_dump's block type, and `id` is the entry's dump ID. */
  begin(kind: number, id: number): void
  /**
   * Receives a row of COPY text, or a part of it, from `from` up to but excluding `to`. The end marker arrives as a
   * part that never ends.
   *
   * @param hash - The row's unsigned 32-bit hash, or -1 if the row does not end here.
   */
  row(chunk: Buffer, from: number, to: number, hash: number): void
  /** Receives large objects in pg_dump's encoding, with their OIDs and length prefixes. */
  objects(bytes: Buffer): void
  /** Called at the end of each input chunk, before its memory is reused. */
  pause(): void
  end(): void
}

/** A pg_dump archive in the custom format, of which only the table of contents was read so far. */
export interface ArchiveReader {
  /** The header and the table of contents, with unsupported column options removed. */
  contents: Buffer
  /** The rest of the input chunk in which the table of contents has ended. */
  unread: Buffer
  entries: readonly TocEntry[]
  /**
   * Parses the rest of the archive, and yields each input chunk after the visitor has received it. Call it only once.
   *
   * @throws PROCESS_FAILED if the archive is truncated.
   */
  read(visitor?: ArchiveVisitor): AsyncGenerator<Buffer>
  /** Returns the statistics. Call it after `read` has finished. */
  measure(): DumpStats
}

/**
 * Reads the table of contents of an archive. pg_dump writes it after it has locked all dumped tables.
 *
 * @param input - The output of pg_dump. Its chunks may share one buffer.
 * @throws PROCESS_FAILED if the archive is truncated or compressed.
 */
export async function openArchive(input: AsyncIterator<Buffer> | Iterator<Buffer>): Promise<ArchiveReader> {
  const toc = createTocParser(blankAttverOptions)
  const heads: Buffer[] = []
  let rest: Buffer | undefined
  while (!rest) {
    const { done, value } = await input.next()
    if (done) throw truncatedArchive()
    const parsed = toc.take(value)
    heads.push(Buffer.from(parsed.head))
    rest = parsed.rest
  }
  if (toc.isCompressed()) throw unreadableArchive('pg_dump has compressed it')
  const contents = Buffer.concat(heads.splice(0))
  const digests = { tables: new Map<number, RowDigest>(), objects: createLargeObjectDigest() }
  let bytes = contents.length
  return {
    contents,
    unread: rest,
    entries: toc.entries,
    async *read(visitor) {
      const parser = createBlockParser(digests, visitor)
      for (let chunk: Buffer | undefined = rest; chunk; chunk = (await input.next()).value) {
        bytes += chunk.length
        parser.push(chunk)
        yield chunk
      }
      if (!parser.isBetweenBlocks()) throw truncatedArchive()
    },
    measure: () => summarize(toc.entries, digests, bytes),
  }
}

const truncatedArchive = () => unreadableArchive('it is truncated', { isTruncated: true })

const unreadableArchive = (reason: string, details = {}) =>
  errors.processFailed(`Cannot read the archive of pg_dump: ${reason}`, {
    object: 'pg_dump',
    next: 'check the program pg_dump in binDir',
    details,
  })

interface DataDigests {
  /** The digest of each table, by dump ID. */
  tables: Map<number, RowDigest>
  objects: ReturnType<typeof createLargeObjectDigest>
}

const summarize = (entries: readonly TocEntry[], { tables, objects }: DataDigests, bytes: number): DumpStats => ({
  ...measureSchema(entries),
  tables: groupDigestsByTable(entries, tables),
  largeObjects: objects.all(),
  bytes,
})

/**
 * Creates a streaming parser for the data blocks that follow the table of contents. It adds their content to the
 * digests.
 */
function createBlockParser({ tables, objects }: DataDigests, visitor?: ArchiveVisitor) {
  let state: ParserState = 'block'
  let kind = 0
  let table = new RowDigest()
  /**
   * The remaining bytes of the current piece. Up to version 18, pg_dump writes one piece per row. Later, a piece ends
   * anywhere.
   */
  let remaining = 0
  /** Buffer for an integer that is split across two input chunks. */
  const number = new Uint8Array(NUMBER_BYTES)
  const numberView = new DataView(number.buffer)
  let digits = 0

  const readNumber = (value: number): void => {
    if (state === 'entry' && kind === BLOCK_TABLE_DATA) {
      state = 'rows'
      table = tables.get(value) ?? new RowDigest()
      tables.set(value, table)
    } else if (state === 'entry') state = 'object'
    else if (state === 'object') {
      if (value === 0) state = 'block'
      else {
        objects.begin(value)
        state = 'content'
      }
    } else if (value > 0) remaining = value
    else if (state === 'content') {
      objects.end()
      state = 'object'
    } else state = 'block'
  }

  const push = (chunk: Buffer): void => {
    const view = new DataView(chunk.buffer, chunk.byteOffset, chunk.length)
    // Offset in this chunk where the large objects start or continue. Negative in other entries.
    let from = state === 'object' || state === 'content' ? 0 : -1
    const handleNumber = (value: number, at: number): void => {
      const before = state
      readNumber(value)
      if (before === 'entry') {
        if (kind === BLOCK_LARGE_OBJECTS) from = at
        visitor?.begin(kind, value)
      } else if (state === 'block') {
        if (from >= 0) visitor?.objects(chunk.subarray(from, at))
        visitor?.end()
        from = -1
      }
    }
    for (let at = 0; at < chunk.length; ) {
      if (remaining > 0) {
        const to = Math.min(at + remaining, chunk.length)
        remaining -= to - at
        if (state !== 'rows') objects.update(chunk.subarray(at, to))
        else if (visitor) visitRows(visitor, table, chunk, view, at, to)
        else table.update(view, at, to)
        at = to
      } else if (state === 'block') {
        kind = view.getUint8(at)
        if (kind !== BLOCK_TABLE_DATA && kind !== BLOCK_LARGE_OBJECTS)
          throw unreadableArchive(`it has a block of the unknown kind ${kind}`)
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
    if (from >= 0 && from < chunk.length) visitor?.objects(chunk.subarray(from))
    visitor?.pause()
  }
  return { push, isBetweenBlocks: () => state === 'block' }
}

/** Adds COPY text to `digest`, and passes it to the visitor row by row. */
function visitRows(
  visitor: ArchiveVisitor,
  digest: RowDigest,
  chunk: Buffer,
  view: DataView,
  from: number,
  to: number,
): void {
  for (let at = from; at < to; ) {
    const { rows } = digest
    const end = digest.updateRow(view, at, to)
    visitor.row(chunk, at, end, digest.rows > rows ? digest.lastRowHash >>> 0 : -1)
    at = end
  }
}

/** Reads an archive integer as an unsigned 32-bit value. pg_dump stores an OID of 2^31 or more as a negative number. */
function readArchiveNumber(view: DataView, at: number): number {
  const value = view.getUint32(at + 1, true)
  return view.getUint8(at) === 0 ? value : 2 ** 32 - value
}

/**
 * Returns the row count and digest of each table, including empty tables. The partitions of a table that is
 * hash-partitioned on an enum column are counted together under the parent table. Enum values hash differently in each
 * database, so a restore may put a row into a different partition.
 */
function groupDigestsByTable(
  entries: readonly TocEntry[],
  digests: ReadonlyMap<number, RowDigest>,
): DumpStats['tables'] {
  const found = new Map<string, { columns: string; digest: RowDigest }>()
  for (const { id, kind, copy } of entries) {
    if (kind !== 'TABLE DATA') continue
    const { name, columns } = parseCopyTarget(copy)
    const table = found.get(name) ?? { columns, digest: new RowDigest() }
    table.digest.add(digests.get(id) ?? new RowDigest())
    found.set(name, table)
  }
  const sorted = [...found].sort(([a], [b]) => (a < b ? -1 : 1))
  return Object.fromEntries(
    sorted.map(([name, { columns, digest }]) => [name, { rows: digest.rows, digest: digest.digest(), columns }]),
  )
}

/**
 * Creates an order-independent digest of large objects: the sum of the first 64 bits of each object's BLAKE3, computed
 * over its OID and content.
 */
function createLargeObjectDigest() {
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

/**
 * Yields the content of a file descriptor. All chunks share one buffer, so the caller must copy the bytes that it
 * keeps.
 */
export function* readChunksSync(descriptor: number, buffer: Buffer): Generator<Buffer> {
  for (let length = readSync(descriptor, buffer); length > 0; length = readSync(descriptor, buffer))
    yield buffer.subarray(0, length)
}

function measureSchema(entries: readonly TocEntry[]) {
  return {
    entries,
    sequences: parseSequenceValues(entries),
    increments: parseSequenceIncrements(entries),
    inheritingTables: entries.flatMap(({ kind, sql }) => (kind === 'TABLE' && INHERITING_TABLE.exec(sql)?.[1]) || []),
    partitionParents: Object.fromEntries(
      entries.flatMap(({ kind, sql }) => {
        const [, parent, partition] = (kind === 'TABLE ATTACH' && ATTACH_PARTITION.exec(sql)) || []
        return parent && partition ? [[partition, parent]] : []
      }),
    ),
  }
}

const INHERITING_TABLE = /^CREATE (?:UNLOGGED )?TABLE (.+) \($[\s\S]*^INHERITS \(/m
const ATTACH_PARTITION = sqlPattern(/^ALTER TABLE ONLY (<qualified>) ATTACH PARTITION (<qualified>) /)

function parseSequenceValues(entries: readonly TocEntry[]): DumpStats['sequences'] {
  const found = entries.flatMap(({ kind, sql }): [string, DumpStats['sequences'][string]][] => {
    if (kind !== 'SEQUENCE SET') return []
    const [, name, last = '', called] = SETVAL.exec(sql) ?? []
    if (name === undefined) throw new Error(`the archive has an unrecognized setval statement: ${sql}`)
    return [[unquoteLiteral(name), { last, called: called === 'true' }]]
  })
  return Object.fromEntries(found.sort(([a], [b]) => (a < b ? -1 : 1)))
}

const SETVAL = sqlPattern(/setval\((<string>), (-?\d+), (true|false)\)/)

function parseSequenceIncrements(entries: readonly TocEntry[]): DumpStats['increments'] {
  const matches = entries.filter(({ kind }) => kind === 'SEQUENCE').map(({ sql }) => SEQUENCE_DEFINITION.exec(sql))
  return Object.fromEntries(matches.flatMap((match) => (match ? [match.slice(1, 3)] : [])))
}

/** Captures the name and increment from the definition of a standalone sequence or an identity column. */
const SEQUENCE_DEFINITION =
  /^(?:CREATE (?:UNLOGGED )?SEQUENCE|\s+SEQUENCE NAME) (.+)$[\s\S]*?^\s+INCREMENT BY (-?\d+)$/m
