/** A streaming parser and filter for tar archives in GNU tar's pax format, with support for sparse files. */
import { setImmediate as breath } from 'node:timers/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { type BytePath, fromBytes, formatPath } from '../files/paths.ts'

/** How to handle a member: forward it, omit it, or buffer it until `end` decides. */
export type TarMemberAction = 'pass' | 'drop' | 'hold'

export interface TarVisitor {
  begin(member: TarMember): TarMemberAction | Promise<TarMemberAction>
  /** Receives a file's data in chunks, without the holes of a sparse file. */
  content?(bytes: Buffer): void
  /** Called after the member's content, with its BLAKE3 hash if it is a regular file. For a buffered member, return true to forward it. */
  end(member: TarMember, digest: string | undefined): boolean | undefined | Promise<boolean | undefined>
}

const OUTPUT_CHUNK_BYTES = 256 * 1024
const ZEROS = Buffer.alloc(1024 * 1024)
/** Hashing a hole yields to the event loop after this many bytes. */
const YIELD_AFTER_BYTES = 64 * 1024 * 1024

/**
 * Parses a tar stream, calls `visitor` for each member, and yields a tar stream of the members that the visitor keeps. The hash of a sparse
 * file includes its holes as zeros.
 *
 * @throws INTEGRITY if the archive is truncated or has an invalid header.
 */
export async function* filterTar(stream: AsyncIterable<Buffer>, visitor: TarVisitor): AsyncGenerator<Buffer> {
  const reader = new ByteReader(stream)
  const out = new OutputBuffer(OUTPUT_CHUNK_BYTES)
  for (;;) {
    const prelude: Buffer[] = []
    let block = await reader.take(BLOCK_BYTES)
    if (isEndMarker(block)) break
    let pax: Map<string, Buffer> | undefined
    for (let header = parseHeader(block); header.extended; header = parseHeader(block)) {
      const { size } = header
      const records = await reader.take(roundUpToBlock(size))
      prelude.push(block, records)
      pax = parsePaxRecords(records.subarray(0, size))
      block = await reader.take(BLOCK_BYTES)
    }
    prelude.push(block)
    const member = parseMember(block, pax)
    const action = await visitor.begin(member)
    if (action === 'pass') yield* out.add(...prelude)
    const held: Buffer[] = prelude
    const digest = member.type === 'file' ? new Blake3Hasher() : undefined
    const content = member.sparse ? readSparseContent : readPlainContent
    for await (const bytes of content(reader, member, digest, visitor)) {
      if (action === 'pass') yield* out.add(bytes)
      else if (action === 'hold') held.push(bytes)
    }
    const keep = await visitor.end(member, digest?.digest('hex'))
    if (action === 'hold' && keep) yield* out.add(...held)
  }
  // Read the input to its end before writing the end marker, because the producer may report an error only then.
  await reader.drain()
  yield* out.add(Buffer.alloc(2 * BLOCK_BYTES))
  yield* out.flush()
}

type ContentReader = (
  reader: ByteReader,
  member: TarMember,
  digest: Blake3Hasher | undefined,
  visitor: TarVisitor,
) => AsyncGenerator<Buffer>

const readPlainContent: ContentReader = async function* (reader, { storedSize }, digest, visitor) {
  let left = storedSize
  while (left > 0) {
    const bytes = await reader.some(left)
    left -= bytes.length
    digest?.update(bytes)
    visitor.content?.(bytes)
    yield bytes
  }
  const padding = roundUpToBlock(storedSize) - storedSize
  if (padding > 0) yield await reader.take(padding)
}

/** A sparse member starts with a map: the number of segments, then the offset and length of each, with one number per line. */
const readSparseContent: ContentReader = async function* (reader, { storedSize, size }, digest, visitor) {
  let left = storedSize
  const next = async function* (bytes: number): AsyncGenerator<Buffer> {
    for (let wanted = bytes; wanted > 0; ) {
      const some = await reader.some(wanted)
      wanted -= some.length
      left -= some.length
      yield some
    }
  }
  let map = ''
  const numbers = () => map.split('\n').slice(0, -1)
  const complete = () => numbers().length > 0 && numbers().length > 2 * Number(numbers()[0])
  while (!complete()) {
    const block = await reader.take(BLOCK_BYTES)
    left -= BLOCK_BYTES
    map += block.toString('latin1')
    yield block
  }
  const [count = 0, ...segments] = numbers().map(Number)
  let at = 0
  for (let index = 0; index < count; index += 1) {
    const [offset = 0, length = 0] = segments.slice(2 * index, 2 * index + 2)
    await digestZeros(digest, offset - at)
    for await (const bytes of next(length)) {
      digest?.update(bytes)
      visitor.content?.(bytes)
      yield bytes
    }
    at = offset + length
  }
  await digestZeros(digest, size - at)
  yield* next(left)
  const padding = roundUpToBlock(storedSize) - storedSize
  if (padding > 0) yield await reader.take(padding)
}

async function digestZeros(digest: Blake3Hasher | undefined, count: number): Promise<void> {
  for (let done = 0; done < count; done += ZEROS.length) {
    digest?.update(ZEROS.subarray(0, Math.min(ZEROS.length, count - done)))
    if (done % YIELD_AFTER_BYTES === 0) await breath()
  }
}

/** Reads a stream in pieces of a requested length. */
class ByteReader {
  readonly #chunks: AsyncIterator<Buffer>
  #buffer: Buffer = Buffer.alloc(0)

  constructor(stream: AsyncIterable<Buffer>) {
    this.#chunks = stream[Symbol.asyncIterator]()
  }

  /** Returns exactly `bytes` bytes. Throws INTEGRITY if the stream ends first. */
  async take(bytes: number): Promise<Buffer> {
    if (this.#buffer.length < bytes) {
      const parts = [this.#buffer]
      for (let have = this.#buffer.length; have < bytes; ) {
        const chunk = await this.#next()
        parts.push(chunk)
        have += chunk.length
      }
      this.#buffer = Buffer.concat(parts)
    }
    return this.#cut(bytes)
  }

  /** Returns between 1 and `atMost` bytes, and reads from the stream only if the buffer is empty. */
  async some(atMost: number): Promise<Buffer> {
    if (this.#buffer.length === 0) this.#buffer = await this.#next()
    return this.#cut(Math.min(atMost, this.#buffer.length))
  }

  /** Discards the rest of the stream, so that its producer can finish normally. */
  async drain(): Promise<void> {
    while (!(await this.#chunks.next()).done) this.#buffer = Buffer.alloc(0)
  }

  async #next(): Promise<Buffer> {
    for (;;) {
      const { done, value } = await this.#chunks.next()
      if (done) throw errors.integrity('the tar archive is cut off', { object: 'tar' })
      if (value.length > 0) return value
    }
  }

  #cut(bytes: number): Buffer {
    const cut = this.#buffer.subarray(0, bytes)
    this.#buffer = this.#buffer.subarray(bytes)
    return cut
  }
}

/** Combines small buffers into larger chunks. Otherwise each small file would cause several writes. */
class OutputBuffer {
  readonly #size: number
  #parts: Buffer[] = []
  #bytes = 0

  constructor(size: number) {
    this.#size = size
  }

  *add(...parts: Buffer[]): Generator<Buffer> {
    for (const part of parts) {
      this.#parts.push(part)
      this.#bytes += part.length
    }
    if (this.#bytes >= this.#size) yield* this.flush()
  }

  *flush(): Generator<Buffer> {
    if (this.#bytes === 0) return
    const whole = this.#parts.length === 1 && this.#parts[0] ? this.#parts[0] : Buffer.concat(this.#parts)
    this.#parts = []
    this.#bytes = 0
    yield whole
  }
}

const BLOCK_BYTES = 512

export type TarMemberType = 'file' | 'folder' | 'link' | 'hard link' | 'fifo' | 'device'

export interface TarMember {
  path: BytePath
  type: TarMemberType
  /** Permission bits. */
  mode: number
  uid: number
  gid: number
  /** Size of the file in bytes, including the holes of a sparse file. */
  size: number
  /** Number of data bytes in the archive. */
  storedSize: number
  /** Seconds since the Unix epoch, as a decimal string. */
  mtime: string
  sparse: boolean
  /** For a symbolic link, its unmodified target. For a hard link, the path of the member that has the data. */
  target?: BytePath
  /** Digest of the extended attributes and ACLs, if any. */
  attributes?: string
}

const MEMBER_TYPES: Readonly<Record<string, TarMemberType>> = {
  '0': 'file',
  '\0': 'file',
  '7': 'file',
  '5': 'folder',
  '2': 'link',
  '1': 'hard link',
  '6': 'fifo',
  '3': 'device',
  '4': 'device',
}

const roundUpToBlock = (size: number): number => Math.ceil(size / BLOCK_BYTES) * BLOCK_BYTES
const isEndMarker = (block: Buffer): boolean => block.every((byte) => byte === 0)

/** Returns whether a block is a pax extended header, and the size of the data after it. Throws INTEGRITY if its checksum is wrong. */
function parseHeader(block: Buffer): { extended: boolean; size: number } {
  requireValidChecksum(block)
  const type = String.fromCharCode(block[156] ?? 0)
  return { extended: type === 'x', size: readNumberField(block, 124, 12) }
}

/** Parses pax records such as `30 mtime=1795293095.994697941\n`. The leading number is the length of the whole record. */
function parsePaxRecords(bytes: Buffer): Map<string, Buffer> {
  const records = new Map<string, Buffer>()
  for (let at = 0; at < bytes.length; ) {
    const space = bytes.indexOf(0x20, at)
    const length = Number(bytes.toString('latin1', at, space))
    const equals = bytes.indexOf(0x3d, space)
    if (space < 0 || equals < 0 || !Number.isInteger(length) || length <= 0)
      throw corruptArchiveError('an extended header that cannot be read')
    records.set(bytes.toString('latin1', space + 1, equals), bytes.subarray(equals + 1, at + length - 1))
    at += length
  }
  return records
}

function parseMember(block: Buffer, pax: ReadonlyMap<string, Buffer> = new Map()): TarMember {
  const text = (key: string) => pax.get(key)?.toString('latin1')
  const number = (key: string, offset: number, length: number) => {
    const given = text(key)
    return given === undefined ? readNumberField(block, offset, length) : Number(given)
  }
  const type = MEMBER_TYPES[String.fromCharCode(block[156] ?? 0)]
  const prefix = readTextField(block, 345, 155)
  const name = readTextField(block, 0, 100)
  const path = normalizeMemberPath(text('GNU.sparse.name') ?? text('path') ?? (prefix ? `${prefix}/${name}` : name))
  if (!type)
    throw corruptArchiveError(`${formatPath(path)} as a member of the type ${JSON.stringify(String.fromCharCode(block[156] ?? 0))}`)
  const storedSize = type === 'file' ? number('size', 124, 12) : 0
  const link = text('linkpath') ?? readTextField(block, 157, 100)
  const attributes = hashAttributes(pax)
  return {
    path,
    type,
    mode: readNumberField(block, 100, 8) & 0o7777,
    uid: number('uid', 108, 8),
    gid: number('gid', 116, 8),
    size: Number(text('GNU.sparse.realsize') ?? storedSize),
    storedSize,
    mtime: text('mtime') ?? String(readNumberField(block, 136, 12)),
    sparse: pax.has('GNU.sparse.major'),
    ...(type === 'link' && { target: link }),
    ...(type === 'hard link' && { target: normalizeMemberPath(link) }),
    ...(attributes && { attributes }),
  }
}

/** Converts `./a/b/` to `a/b`, and the root to `.`. */
function normalizeMemberPath(path: string): BytePath {
  const clean = path.replace(/^(\.\/+)+/, '').replace(/\/+$/, '')
  return clean === '' ? '.' : clean
}

function hashAttributes(pax: ReadonlyMap<string, Buffer>): string | undefined {
  const keys = [...pax.keys()].filter((key) => key.startsWith('SCHILY.xattr.') || key.startsWith('SCHILY.acl.')).sort()
  if (keys.length === 0) return undefined
  const hasher = new Blake3Hasher()
  for (const key of keys) hasher.update(`${key}=${pax.get(key)?.length}:`).update(pax.get(key) ?? Buffer.alloc(0))
  return hasher.digest('hex')
}

const CHECKSUM_OFFSET = 148

function requireValidChecksum(block: Buffer): void {
  let sum = 0
  for (let at = 0; at < BLOCK_BYTES; at += 1) sum += at >= CHECKSUM_OFFSET && at < CHECKSUM_OFFSET + 8 ? 0x20 : (block[at] ?? 0)
  if (readNumberField(block, CHECKSUM_OFFSET, 8) !== sum) throw corruptArchiveError('a header whose checksum does not fit')
}

/**
 * Reads a numeric field. It is octal text, or a base-256 number if the highest bit is set, which GNU tar uses for values that do not fit.
 */
function readNumberField(block: Buffer, offset: number, length: number): number {
  const field = block.subarray(offset, offset + length)
  if (((field[0] ?? 0) & 0x80) === 0)
    return Number.parseInt(
      fromBytes(field)
        .replace(/[\0 ]+$/, '')
        .trim() || '0',
      8,
    )
  let value = BigInt((field[0] ?? 0) & 0x7f)
  for (const byte of field.subarray(1)) value = value * 256n + BigInt(byte)
  const bits = BigInt(8 * length - 1)
  return Number((field[0] ?? 0) & 0x40 ? value - (1n << bits) : value)
}

function readTextField(block: Buffer, offset: number, length: number): string {
  const field = block.subarray(offset, offset + length)
  const end = field.indexOf(0)
  return fromBytes(end < 0 ? field : field.subarray(0, end))
}

function corruptArchiveError(what: string): HoldfastError {
  return errors.integrity(`the tar archive has ${what}`, { object: 'tar' })
}
