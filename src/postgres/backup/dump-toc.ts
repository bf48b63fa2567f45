/**
 * Parses and patches the header and table of contents (TOC) of a pg_dump archive.
 *
 * Supports formats 1.14 to 1.16 (PostgreSQL 12 to 18). Later formats are parsed like 1.16.
 */
import { isUtf8 } from 'node:buffer'
import { open } from 'node:fs/promises'
import { quoteIdentifier } from '../sql/quote.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

export type ArchiveSection = 'pre-data' | 'data' | 'post-data'
/** Maps the numeric section codes in a pg_dump archive to section names. */
const SECTIONS: Record<number, ArchiveSection> = { 2: 'pre-data', 3: 'data', 4: 'post-data' }

/** One object or data item in the table of contents. */
export interface TocEntry {
  id: number
  /** The object's OID in the source database. For table data, the OID of the table. */
  oid: number
  /** The OID of the system catalog that `oid` refers to. Absent if the dump is a plain SQL script. */
  catalog?: number
  /** The type of the entry, such as `TABLE`, `TABLE DATA`, `SEQUENCE SET` or `ACL`. */
  kind: string
  /** Unquoted object name. */
  name: string
  schema: string
  owner: string
  sql: string
  /** For table data, the COPY statement. */
  copy: string
  /** Ids of the entries that this entry depends on. */
  needs: number[]
  /**
   * The section of the dump that the entry belongs to. A comment or ACL entry gets the section of the preceding entry.
   * Absent, like `drop` and `tablespace`, if the dump is a plain SQL script.
   */
  section?: ArchiveSection
  /** The statement that drops the object. */
  drop?: string
  /** The tablespace of the object. Empty for the database's default tablespace. */
  tablespace?: string
}

/** Returns the entry's name as `"schema"."name"`. */
export const qualifiedEntryName = ({ schema, name }: TocEntry): string =>
  `${quoteIdentifier(schema)}.${quoteIdentifier(name)}`

/**
 * Names an entry for messages and manifests, like `view public.totals`. The name is the same in an archive and in its
 * SQL script.
 */
export const describeEntry = ({ kind, schema, name }: Pick<TocEntry, 'kind' | 'schema' | 'name'>): string =>
  `${kind === 'TABLE DATA' ? 'rows of' : kind.toLowerCase()} ${schema === '' ? '' : `${schema}.`}${name}`

/** Returns the table name and column list of a COPY statement, as SQL. */
export function parseCopyTarget(copy: string): { name: string; columns: string } {
  const [, name, columns = ''] = COPY_TARGET.exec(copy) ?? []
  if (name === undefined) throw new Error(`the archive has an unrecognized COPY statement: ${copy}`)
  return { name, columns }
}

const COPY_TARGET = sqlPattern(/^COPY (<qualified>) (?:\((.*)\) )?/s)

/** True for table data dumped with `--inserts`. Unlike COPY, such a load can partly succeed. */
export const hasInserts = ({ copy }: TocEntry): boolean => copy === ''

/** Returns the SQL name of the table that the entry's rows are loaded into. */
export const loadTargetName = (entry: TocEntry): string =>
  hasInserts(entry) ? qualifiedEntryName(entry) : parseCopyTarget(entry.copy).name

/**
 * Returns true if an entry's rows are loaded directly into their own table. Returns false for a partition that is
 * loaded through its parent table.
 */
export const isLoadedDirectly = (entry: TocEntry): boolean =>
  unquoted(loadTargetName(entry)) === unquoted(qualifiedEntryName(entry))
const unquoted = (name: string): string => name.replaceAll('"', '')

/** The code of the custom format in the header of a pg_dump archive. */
const CUSTOM_FORMAT = 1

/** Thrown when the buffered bytes end inside a value. The parser then waits for the next chunk. */
const NEED_MORE_BYTES = new Error('the TOC is incomplete')

class UnknownArchiveError extends Error {}

/** Size of an integer in a pg_dump archive: a sign byte followed by four bytes. */
export const NUMBER_BYTES = 5

/** Encodes a non-negative integer as in a pg_dump archive. */
export function encodeNumber(value: number): Buffer {
  const bytes = Buffer.alloc(NUMBER_BYTES)
  bytes.writeUInt32LE(value, 1)
  return bytes
}

/** The first byte of a data block in the custom format. */
export const BLOCK_TABLE_DATA = 1
export const BLOCK_LARGE_OBJECTS = 3

/** A callback that modifies the SQL of an archive entry in place. The length of the SQL cannot change. */
type PatchSql = (sql: Buffer, kind: string) => void

/**
 * Returns the file offset of an entry's data, or undefined if the data is absent. Offsets let pg_restore seek instead
 * of scanning.
 */
type DataOffsetLookup = (id: number) => number | undefined

/**
 * Creates a streaming parser for the header and table of contents of a pg_dump archive. The parser modifies its input
 * buffers to apply `patch` and the data offsets. Its `take` method throws `UnknownArchiveError` for an unsupported
 * format.
 */
export function createTocParser(patch: PatchSql, findDataOffset: DataOffsetLookup = () => undefined) {
  const entries: TocEntry[] = []
  let pending: Buffer = Buffer.alloc(0)
  let archive: ArchiveHeader | undefined

  /**
   * Parses the next chunk of a pg_dump archive.
   *
   * @returns `head`, the bytes that this call parsed and patched. Once the table of contents is complete, also returns
   *   `rest`, the bytes that follow it.
   */
  const take = (chunk: Buffer): { head: Buffer; rest?: Buffer } => {
    pending = pending.length === 0 ? chunk : Buffer.concat([pending, chunk])
    let at = 0
    try {
      if (!archive) {
        const cursor = createCursor(pending, 0)
        archive = readArchiveHeader(cursor)
        at = cursor.at
      }
      while (entries.length < archive.expected) {
        const cursor = createCursor(pending, at)
        entries.push({
          section: entries.at(-1)?.section ?? 'pre-data',
          ...readEntry(cursor, archive, patch, findDataOffset),
        })
        at = cursor.at
      }
    } catch (error) {
      if (error !== NEED_MORE_BYTES) throw error
      const head = pending.subarray(0, at)
      // Copy the remainder, because the caller may reuse the chunk's memory.
      pending = Buffer.from(pending.subarray(at))
      return { head }
    }
    return { head: pending.subarray(0, at), rest: pending.subarray(at) }
  }
  return { take, entries, isCompressed: () => archive?.isCompressed ?? false }
}

interface ArchiveHeader {
  minor: number
  isCompressed: boolean
  /** Number of TOC entries. */
  expected: number
}

type Cursor = ReturnType<typeof createCursor>

function createCursor(bytes: Buffer, from: number) {
  const cursor = {
    at: from,
    /**
     * Moves the cursor past the field of a TOC entry that stores the file offset of the entry's data. If `at` is
     * defined, also writes `at` into the field and marks the offset as valid.
     */
    dataOffset(at: number | undefined): void {
      const start = cursor.skip(1 + OFFSET_BYTES)
      if (at === undefined) return
      bytes[start] = OFFSET_IS_SET
      bytes.writeBigUInt64LE(BigInt(at), start + 1)
    },
    /** Advances by `length` bytes and returns the previous position. */
    skip(length: number): number {
      const start = cursor.at
      if (start + length > bytes.length) throw NEED_MORE_BYTES
      cursor.at += length
      return start
    },
    byte: () => bytes[cursor.skip(1)] as number,
    number(): number {
      const start = cursor.skip(NUMBER_BYTES)
      const value = bytes.readUInt32LE(start + 1)
      return bytes[start] === 0 ? value : -value
    },
    text(change?: (text: Buffer) => void): string {
      const length = cursor.number()
      if (length <= 0) return ''
      const start = cursor.skip(length)
      const text = bytes.subarray(start, start + length)
      change?.(text)
      // Decode invalid UTF-8 as latin1, so that distinct names in another encoding stay distinct.
      return text.toString(isUtf8(text) ? 'utf8' : 'latin1')
    },
  }
  return cursor
}

function readArchiveHeader(cursor: Cursor): ArchiveHeader {
  const magic = String.fromCharCode(...Array.from({ length: 5 }, () => cursor.byte()))
  const [major, minor, , numberBytes] = [cursor.byte(), cursor.byte(), cursor.byte(), cursor.byte(), cursor.byte()]
  const format = cursor.byte()
  if (magic !== 'PGDMP' || major !== 1 || minor < 14 || format !== CUSTOM_FORMAT || numberBytes !== NUMBER_BYTES - 1)
    throw new UnknownArchiveError(`unsupported pg_dump archive: ${JSON.stringify(magic)}, format ${major}.${minor}`)
  // The compression field is a single byte since format 1.15.
  const isCompressed = (minor >= 15 ? cursor.byte() : cursor.number()) !== 0
  for (let field = 0; field < 7; field += 1) cursor.number()
  for (const _ of ['database', 'server version', 'pg_dump version']) cursor.text()
  return { minor, isCompressed, expected: cursor.number() }
}

function readEntry(
  cursor: Cursor,
  { minor }: ArchiveHeader,
  patch: PatchSql,
  findDataOffset: DataOffsetLookup,
): TocEntry {
  const id = cursor.number()
  cursor.number()
  const catalog = Number(cursor.text())
  const oid = Number(cursor.text())
  const name = cursor.text()
  const kind = cursor.text()
  const section = SECTIONS[cursor.number()]
  const sql = cursor.text((text) => patch(text, kind))
  const drop = cursor.text()
  const copy = cursor.text()
  const schema = cursor.text()
  const tablespace = cursor.text()
  cursor.text()
  if (minor >= 16) cursor.number()
  const owner = cursor.text()
  cursor.text()
  const needs: number[] = []
  for (let other = cursor.text(); other !== ''; other = cursor.text()) needs.push(Number(other))
  cursor.dataOffset(findDataOffset(id))
  return {
    id,
    oid,
    catalog,
    kind,
    name,
    schema,
    owner,
    sql,
    copy,
    needs,
    drop,
    tablespace,
    ...(section && { section }),
  }
}

const OFFSET_BYTES = 8
/** pg_dump's `K_OFFSET_POS_SET`. */
const OFFSET_IS_SET = 2

/**
 * Adds the TABLE DATA entries of several archives to the table of contents of the first, which must define their
 * tables. The entries get unused IDs and follow the existing data entries, so the data blocks of the archives can be
 * concatenated in the same order.
 *
 * @param archives - The header and table of contents of each archive, in the custom format.
 * @returns The new header and table of contents, and for each archive a map from the old to the new IDs of its added
 *   entries.
 */
export function addDataEntries(archives: readonly Buffer[]): { contents: Buffer; ids: Map<number, number>[] } {
  const [main, ...others] = archives.map(splitToc)
  if (!main) throw new Error('there is no archive')
  const tableIds = new Map(main.entries.filter(({ kind }) => kind === 'TABLE').map(({ oid, id }) => [oid, id]))
  let lastId = main.entries.reduce((max, { id, needs }) => needs.reduce((a, b) => Math.max(a, b), Math.max(max, id)), 0)
  const added: Buffer[] = []
  const addEntry = ({ id, oid, needs, bytes }: TocEntry & { bytes: Buffer }): [number, number] => {
    if (!tableIds.has(oid)) throw new Error(`the main archive does not define the table with the OID ${oid}`)
    // An entry starts with its ID. It ends with its dependencies as texts, a null text, and the data offset.
    const needsEnd = bytes.length - NUMBER_BYTES - 1 - OFFSET_BYTES
    const needsStart = needs.reduce((at, other) => at - NUMBER_BYTES - String(other).length, needsEnd)
    const table = Buffer.from(String(tableIds.get(oid)))
    const fields = bytes.subarray(NUMBER_BYTES, needsStart)
    added.push(
      Buffer.concat([encodeNumber(++lastId), fields, encodeNumber(table.length), table, bytes.subarray(needsEnd)]),
    )
    return [id, lastId]
  }
  const ids = others.map(({ entries }) => new Map(entries.filter(({ kind }) => kind === 'TABLE DATA').map(addEntry)))
  const postData = main.entries.findIndex(({ section }) => section === 'post-data')
  const existing = main.entries.map(({ bytes }) => bytes)
  const at = postData < 0 ? existing.length : postData
  const entries = [...existing.slice(0, at), ...added, ...existing.slice(at)]
  return { contents: Buffer.concat([main.header, encodeNumber(entries.length), ...entries]), ids: [new Map(), ...ids] }
}

/**
 * Returns a table of contents for `addDataEntries`, with the TABLE DATA entries that pg_dump would write for some of the
 * tables that `contents` defines.
 *
 * @param tables - `columns` are quoted as by the server. All names must be ASCII, unless the archive is in UTF-8.
 * @see `dumpTableData` in pg_dump.c, and `WriteToc` in pg_backup_archiver.c.
 */
export function createDataEntries(
  contents: Buffer,
  tables: readonly { oid: number; columns: readonly string[] }[],
): Buffer {
  const { header, minor, entries } = splitToc(contents)
  const definitions = new Map(entries.filter(({ kind }) => kind === 'TABLE').map((entry) => [entry.oid, entry]))

  // A pg_dump that is newer than the server knows more keywords, and the server of a restore may know them too.
  const listKeywords = ({ sql }: TocEntry) => Array.from(sql.matchAll(/^ {4}"([a-z_]+)" /gm), ([, name]) => name)
  const keywords = new Set([...definitions.values()].flatMap(listKeywords))
  const quoteKeyword = (name: string) => (keywords.has(name) ? `"${name}"` : name)

  const added = tables.map(({ oid, columns }) => {
    const table = definitions.get(oid)
    const name = /^DROP TABLE (.+);\n$/s.exec(table?.drop ?? '')?.[1]
    if (!table || !name) throw new Error(`the main archive does not define the table with the OID ${oid}`)
    return encodeDataEntry(table, `COPY ${name} (${columns.map(quoteKeyword).join(', ')}) FROM stdin;\n`, minor)
  })
  return Buffer.concat([header, encodeNumber(added.length), ...added])
}

/** The number -1, which stands for a text that is absent. */
const NULL_TEXT = Buffer.of(1, 1, 0, 0, 0)
const DATA_SECTION = 3
/** pg_dump's `K_OFFSET_POS_NOT_SET`. */
const OFFSET_IS_UNKNOWN = 1

const encodeText = (text: string): Buffer => Buffer.concat([encodeNumber(Buffer.byteLength(text)), Buffer.from(text)])

/** Encodes the entry for the rows of a table. It has the ID of the table's entry, and no dependencies. */
function encodeDataEntry({ id, bytes }: TocEntry & { bytes: Buffer }, copy: string, minor: number): Buffer {
  // The names are copied as bytes, because the owner's name may be in any encoding.
  const cursor = createCursor(bytes, 2 * NUMBER_BYTES)
  const readTexts = (length: number) =>
    Array.from({ length }, () => {
      const start = cursor.at
      cursor.text()
      return bytes.subarray(start, cursor.at)
    })
  const oidAndName = readTexts(4).slice(1, 3)
  cursor.number()
  const schema = readTexts(6).slice(3, 4)
  if (minor >= 16) cursor.number()
  const ownerAndFlag = readTexts(2)

  return Buffer.concat([
    ...[encodeNumber(id), encodeNumber(1), encodeText('0'), ...oidAndName],
    ...[encodeText('TABLE DATA'), encodeNumber(DATA_SECTION), NULL_TEXT, NULL_TEXT, encodeText(copy)],
    ...[...schema, NULL_TEXT, NULL_TEXT, ...(minor >= 16 ? [encodeNumber(0)] : []), ...ownerAndFlag],
    ...[NULL_TEXT, Buffer.of(OFFSET_IS_UNKNOWN), Buffer.alloc(OFFSET_BYTES)],
  ])
}

/** Returns the entries of a complete table of contents. */
export const parseContents = (contents: Buffer): TocEntry[] => {
  const parser = createTocParser(() => {})
  parser.take(contents)
  return parser.entries
}

/**
 * Returns a table of contents in which `rewrite` has replaced the CREATE, DROP and COPY statements. The offsets of the
 * data move by the difference in length.
 *
 * @param rewrite - Receives and returns one character per byte, as in latin1.
 */
export function rewriteContents(contents: Buffer, rewrite: (sql: string) => string): Buffer {
  const { header, entries } = splitToc(contents)
  const rewritten = entries.map(({ bytes }) => {
    const cursor = createCursor(bytes, 2 * NUMBER_BYTES)
    for (const _ of ['catalog', 'oid', 'name', 'kind']) cursor.text()
    cursor.number()
    const parts = [bytes.subarray(0, cursor.at)]
    for (const _ of ['create', 'drop', 'copy']) {
      const start = cursor.at
      cursor.text()
      const before = bytes.toString('latin1', start + NUMBER_BYTES, cursor.at)
      const after = rewrite(before)
      parts.push(
        ...(after === before
          ? [bytes.subarray(start, cursor.at)]
          : [encodeNumber(after.length), Buffer.from(after, 'latin1')]),
      )
    }
    return Buffer.concat([...parts, bytes.subarray(cursor.at)])
  })

  const growth = rewritten.reduce((sum, { length }) => sum + length, header.length + NUMBER_BYTES - contents.length)
  for (const bytes of rewritten) {
    const at = bytes.length - OFFSET_BYTES
    if (bytes[at - 1] === OFFSET_IS_SET) bytes.writeBigUInt64LE(bytes.readBigUInt64LE(at) + BigInt(growth), at)
  }
  return Buffer.concat([header, encodeNumber(entries.length), ...rewritten])
}

/**
 * Splits a complete table of contents into the header, without the number of entries, and the entries with their
 * encoded bytes.
 */
function splitToc(contents: Buffer) {
  const cursor = createCursor(contents, 0)
  const archive = readArchiveHeader(cursor)
  const header = contents.subarray(0, cursor.at - NUMBER_BYTES)
  const entries = Array.from({ length: archive.expected }, () => {
    const start = cursor.at
    const entry = readEntry(
      cursor,
      archive,
      () => {},
      () => undefined,
    )
    return { ...entry, bytes: contents.subarray(start, cursor.at) }
  })
  return { header, minor: archive.minor, entries }
}

const READ_CHUNK_BYTES = 1024 * 1024

/**
 * Patches the statements of an archive file in place and returns its TOC. Returns undefined if the format is
 * unsupported or the TOC is truncated.
 */
export async function patchArchiveFile(path: string, patch: PatchSql): Promise<readonly TocEntry[] | undefined> {
  const file = await open(path, 'r+')
  try {
    const head = createTocParser(patch)
    let written = 0
    for (let from = 0; ; ) {
      const { buffer, bytesRead } = await file.read(Buffer.alloc(READ_CHUNK_BYTES), 0, READ_CHUNK_BYTES, from)
      if (bytesRead === 0) return undefined
      from += bytesRead
      const parsed = head.take(buffer.subarray(0, bytesRead))
      await file.write(parsed.head, 0, parsed.head.length, written)
      written += parsed.head.length
      if (parsed.rest) return head.entries
    }
  } catch (error) {
    if (error instanceof UnknownArchiveError) return undefined
    throw error
  } finally {
    await file.close()
  }
}

/**
 * Reads the header and table of contents from the start of an archive, and ends the stream. Returns undefined for an
 * unsupported format.
 */
export async function readLeadingContents(archive: AsyncIterable<Buffer>): Promise<Buffer | undefined> {
  const parser = createTocParser(() => {})
  const heads: Buffer[] = []
  try {
    for await (const chunk of archive) {
      const { head, rest } = parser.take(chunk)
      heads.push(head)
      if (rest) return Buffer.concat(heads)
    }
  } catch (error) {
    if (!(error instanceof UnknownArchiveError)) throw error
  }
  return undefined
}

/** Like `readLeadingContents`, but returns the entries. Returns none for an unsupported format. */
export async function readLeadingToc(archive: AsyncIterable<Buffer>): Promise<TocEntry[]> {
  const contents = await readLeadingContents(archive)
  return contents ? parseContents(contents) : []
}
