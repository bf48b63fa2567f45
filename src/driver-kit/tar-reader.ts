/** A streaming parser for tar archives in the ustar and pax formats, with support for GNU tar's sparse files. */
import { setImmediate } from 'node:timers/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, type HoldfastError } from '../core/errors.ts'
import { ByteReader } from '../util/process/byte-reader.ts'

/**
 * A piece of a tar stream. Each member yields one `header`, any number of `data`, `hole` and `filler` pieces, and one
 * `end`. `filler` is padding or the map of a sparse file. `trailer` is the end marker and everything after it.
 */
export type TarPiece =
  | { kind: 'header' | 'data' | 'filler' | 'end'; member: TarMember; bytes: Buffer }
  | { kind: 'hole'; member: TarMember; bytes: Buffer; length: number }
  | { kind: 'trailer'; member?: undefined; bytes: Buffer }

const NO_BYTES = Buffer.alloc(0)

/**
 * Splits a tar stream into pieces, without buffering file contents. The `bytes` of all pieces add up to the unchanged
 * input.
 *
 * @example
 * for await (const { kind, member, bytes } of readTar(stream)) {
 *   if (kind === 'data' && member.path === 'meta.json') chunks.push(bytes)
 *   yield bytes
 * }
 * @throws INTEGRITY if the archive is truncated or has an invalid header.
 */
export async function* readTar(stream: AsyncIterable<Buffer>): AsyncGenerator<TarPiece> {
  const reader = new ByteReader(stream, () => errors.integrity('the tar archive is truncated', { object: 'tar' }))
  let block = await reader.take(BLOCK_BYTES)
  for (; !isEndMarker(block); block = await reader.take(BLOCK_BYTES)) {
    const { member, bytes } = await readMemberHeader(reader, block)
    yield { kind: 'header', member, bytes }
    const end = reader.position + roundUpToBlock(member.storedSize)
    const map = member.sparse ? await readSparseMap(reader) : undefined
    if (map) yield { kind: 'filler', member, bytes: map.bytes }
    let fileOffset = 0
    for (const { offset, length } of map?.segments ?? [{ offset: 0, length: member.storedSize }]) {
      if (offset > fileOffset) yield { kind: 'hole', member, bytes: NO_BYTES, length: offset - fileOffset }
      const segmentEnd = reader.position + length
      while (reader.position < segmentEnd)
        yield { kind: 'data', member, bytes: await reader.takeAtMost(segmentEnd - reader.position) }
      fileOffset = offset + length
    }
    if (member.size > fileOffset) yield { kind: 'hole', member, bytes: NO_BYTES, length: member.size - fileOffset }
    while (reader.position < end)
      yield { kind: 'filler', member, bytes: await reader.takeAtMost(end - reader.position) }
    yield { kind: 'end', member, bytes: NO_BYTES }
  }
  yield { kind: 'trailer', bytes: block }
  for await (const bytes of reader.rest()) yield { kind: 'trailer', bytes }
}

/** Reads the header of a member, including the pax extended headers before it. */
async function readMemberHeader(reader: ByteReader, firstBlock: Buffer): Promise<{ member: TarMember; bytes: Buffer }> {
  let block = firstBlock
  const blocks = [block]
  let pax: Map<string, Buffer> | undefined
  for (let header = parseHeader(block); header.extended; header = parseHeader(block)) {
    const records = await reader.take(roundUpToBlock(header.size))
    pax = parsePaxRecords(records.subarray(0, header.size))
    block = await reader.take(BLOCK_BYTES)
    blocks.push(records, block)
  }
  return { member: parseMember(block, pax), bytes: Buffer.concat(blocks) }
}

/**
 * Reads the map at the start of a sparse file's data. The map has one number per line: the number of segments, followed
 * by the offset and length of each segment.
 */
async function readSparseMap(reader: ByteReader) {
  let text = ''
  let numbers: number[] = []
  while (numbers.length <= 2 * (numbers[0] ?? 0)) {
    text += (await reader.take(BLOCK_BYTES)).toString('latin1')
    numbers = text.split('\n').slice(0, -1).map(Number)
  }
  const segments = Array.from({ length: numbers[0] ?? 0 }, (_, index) => ({
    offset: numbers[2 * index + 1] ?? 0,
    length: numbers[2 * index + 2] ?? 0,
  }))
  return { segments, bytes: Buffer.from(text, 'latin1') }
}

const ZEROS = Buffer.alloc(1024 * 1024)
/**
 * Number of zero bytes to hash between yields to the event loop, so that a large hole in a sparse file does not block
 * the worker.
 */
const YIELD_AFTER_BYTES = 64 * 1024 * 1024

/** Adds the hole of a sparse file to the hash of its content. */
export async function hashZeros(hasher: Blake3Hasher, count: number): Promise<void> {
  for (let done = 0; done < count; done += ZEROS.length) {
    hasher.update(ZEROS.subarray(0, Math.min(ZEROS.length, count - done)))
    if (done % YIELD_AFTER_BYTES === 0) await setImmediate()
  }
}

export const BLOCK_BYTES = 512

export type TarMemberType = 'file' | 'folder' | 'link' | 'hard link' | 'fifo' | 'device'

/** The header of one file, folder or link in an archive. */
export interface TarMember {
  /** The path without a leading `./`, as Latin-1 with one character per byte. The root is `.`. */
  path: string
  type: TarMemberType
  /** Permission bits. */
  mode: number
  uid: number
  gid: number
  /** Size of the file in bytes, including the holes of a sparse file. */
  size: number
  /** Number of bytes that the member's data occupies in the archive. Less than `size` for a sparse file. */
  storedSize: number
  /** The modification time in seconds since the Unix epoch, as a decimal string. */
  mtime: string
  sparse: boolean
  /**
   * The link target: the unmodified target of a symbolic link, or for a hard link the path of the member that has the
   * data.
   */
  target?: string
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

export const roundUpToBlock = (size: number): number => Math.ceil(size / BLOCK_BYTES) * BLOCK_BYTES
const isEndMarker = (block: Buffer): boolean => block.every((byte) => byte === 0)

/**
 * Returns whether a block is a pax extended header, and the size of the data after it. Throws INTEGRITY if its checksum
 * is wrong.
 */
function parseHeader(block: Buffer): { extended: boolean; size: number } {
  requireValidChecksum(block)
  const type = String.fromCharCode(block[156] ?? 0)
  return { extended: type === 'x', size: readNumberField(block, 124, 12) }
}

/**
 * Parses pax records such as `30 mtime=1795293095.994697941\n`. The leading number is the length of the whole record.
 */
function parsePaxRecords(bytes: Buffer): Map<string, Buffer> {
  const records = new Map<string, Buffer>()
  for (let at = 0; at < bytes.length; ) {
    const space = bytes.indexOf(0x20, at)
    const length = Number(bytes.toString('latin1', at, space))
    const equals = bytes.indexOf(0x3d, space)
    if (space < 0 || equals < 0 || !Number.isInteger(length) || length <= 0)
      throw corruptArchiveError('an invalid extended header')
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
  const typeFlag = String.fromCharCode(block[156] ?? 0)
  const type = MEMBER_TYPES[typeFlag]
  const prefix = readTextField(block, 345, 155)
  const name = readTextField(block, 0, 100)
  const path = normalizeMemberPath(text('GNU.sparse.name') ?? text('path') ?? (prefix ? `${prefix}/${name}` : name))
  if (!type)
    throw corruptArchiveError(`the member ${JSON.stringify(path)} of the unsupported type ${JSON.stringify(typeFlag)}`)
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

/** Normalizes the path of a tar member. Converts `./a/b/` to `a/b`, and the root to `.`. */
function normalizeMemberPath(path: string): string {
  const clean = path.replace(/^(\.\/+)+/, '').replace(/\/+$/, '')
  return clean === '' ? '.' : clean
}

/**
 * GNU tar stores an ACL twice: as text with names, and as an extended attribute with IDs. Only the text is hashed, with
 * its entries sorted, because the IDs and thus the order differ between machines.
 */
function hashAttributes(pax: ReadonlyMap<string, Buffer>): string | undefined {
  const isDuplicate = (key: string) =>
    pax.has(key.replace(/^SCHILY\.xattr\.system\.posix_acl_/, 'SCHILY.acl.')) && key.includes('.posix_acl_')
  const keys = [...pax.keys()]
    .filter((key) => (key.startsWith('SCHILY.xattr.') && !isDuplicate(key)) || key.startsWith('SCHILY.acl.'))
    .sort()
  if (keys.length === 0) return undefined
  const hasher = new Blake3Hasher()
  for (const key of keys) {
    let value = pax.get(key) ?? NO_BYTES
    if (key.startsWith('SCHILY.acl.'))
      value = Buffer.from(value.toString('latin1').split('\n').sort().join('\n'), 'latin1')
    hasher.update(`${key}=${value.length}:`).update(value)
  }
  return hasher.digest('hex')
}

const CHECKSUM_OFFSET = 148

function requireValidChecksum(block: Buffer): void {
  let sum = 0
  for (let at = 0; at < BLOCK_BYTES; at += 1) sum += block[at] ?? 0
  // The checksum field itself counts as spaces.
  for (let at = CHECKSUM_OFFSET; at < CHECKSUM_OFFSET + 8; at += 1) sum += 0x20 - (block[at] ?? 0)
  if (readNumberField(block, CHECKSUM_OFFSET, 8) !== sum) throw corruptArchiveError('a header with a wrong checksum')
}

/**
 * Reads a numeric field of a tar header. The field is octal text, or a base-256 number if its highest bit is set. GNU
 * tar uses base 256 for values that are too large for octal.
 */
function readNumberField(block: Buffer, offset: number, length: number): number {
  if (((block[offset] ?? 0) & 0x80) === 0) {
    let octal = 0
    for (let at = offset; at < offset + length; at += 1) {
      const digit = (block[at] ?? 0) - 0x30
      if (digit >= 0 && digit < 8) octal = 8 * octal + digit
    }
    return octal
  }
  const field = block.subarray(offset, offset + length)
  let value = BigInt((field[0] ?? 0) & 0x7f)
  for (const byte of field.subarray(1)) value = value * 256n + BigInt(byte)
  const bits = BigInt(8 * length - 1)
  return Number((field[0] ?? 0) & 0x40 ? value - (1n << bits) : value)
}

function readTextField(block: Buffer, offset: number, length: number): string {
  let end = offset
  while (end < offset + length && block[end] !== 0) end += 1
  return block.toString('latin1', offset, end)
}

function corruptArchiveError(problem: string): HoldfastError {
  return errors.integrity(`the tar archive has ${problem}`, { object: 'tar' })
}
