import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'
import { type BytePath, fromBytes, formatPath } from './names.ts'

export const BLOCK_BYTES = 512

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

export const roundUpToBlock = (size: number): number => Math.ceil(size / BLOCK_BYTES) * BLOCK_BYTES
export const isEndMarker = (block: Buffer): boolean => block.every((byte) => byte === 0)

/** Returns whether a block is a pax extended header, and the size of the data after it. Throws INTEGRITY if its checksum is wrong. */
export function parseHeader(block: Buffer): { extended: boolean; size: number } {
  requireValidChecksum(block)
  const type = String.fromCharCode(block[156] ?? 0)
  return { extended: type === 'x', size: readNumberField(block, 124, 12) }
}

/** Parses pax records such as `30 mtime=1795293095.994697941\n`. The leading number is the length of the whole record. */
export function parsePaxRecords(bytes: Buffer): Map<string, Buffer> {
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

export function parseMember(block: Buffer, pax: ReadonlyMap<string, Buffer> = new Map()): TarMember {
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
  return new HoldfastError('INTEGRITY', `the tar archive has ${what}`, { object: 'tar' })
}
