/** Formats, parses and joins the index of a directory tree, which has one JSON line per file or directory in walk order. */
import type { BigIntStats } from 'node:fs'
import { type BytePath, compareWalkOrder, fromBytes, fromText, toBytes } from './paths.ts'
import type { TarMember, TarMemberType } from '../kit/tar-reader.ts'

export interface TreeEntry {
  path: BytePath
  type: TarMemberType
  mode: number
  uid: number
  gid: number
  size: number
  mtime: string
  target?: BytePath
  attributes?: string
  /** BLAKE3 hash of the file's content. Absent if the content was not read. */
  blake3?: string
}

export function entryFromMember({ path, type, mode, uid, gid, size, mtime, target, attributes }: TarMember, blake3?: string): TreeEntry {
  return {
    path,
    type,
    mode,
    uid,
    gid,
    size,
    mtime: normalizeTime(mtime),
    ...(target !== undefined && { target }),
    ...(attributes && { attributes }),
    ...(blake3 && { blake3 }),
  }
}

/** Builds an entry from `lstat` data, without a content hash. */
export function entryFromStat(path: BytePath, type: TarMemberType, stat: BigIntStats, target?: BytePath): TreeEntry {
  return {
    path,
    type,
    mode: Number(stat.mode) & 0o7777,
    uid: Number(stat.uid),
    gid: Number(stat.gid),
    size: type === 'file' ? Number(stat.size) : 0,
    mtime: formatNanoseconds(stat.mtimeNs),
    ...(target !== undefined && { target }),
  }
}

/** Removes trailing zeros from the fraction, giving for example `1795293095.5`. */
function normalizeTime(mtime: string): string {
  return mtime.includes('.') ? mtime.replace(/\.?0+$/, '') : mtime
}

export function formatNanoseconds(nanoseconds: bigint): string {
  const [sign, whole] = nanoseconds < 0n ? ['-', -nanoseconds] : ['', nanoseconds]
  return normalizeTime(`${sign}${whole / 1_000_000_000n}.${String(whole % 1_000_000_000n).padStart(9, '0')}`)
}

/** Encodes a path as a JSON field. A path that is not valid UTF-8 is stored in base64, and `Base64` is appended to the field name. */
function encodePathField(field: string, path: BytePath | undefined): Record<string, string> {
  if (path === undefined) return {}
  const bytes = toBytes(path)
  const text = bytes.toString('utf8')
  return Buffer.from(text, 'utf8').equals(bytes) ? { [field]: text } : { [`${field}Base64`]: bytes.toString('base64') }
}

const decodePathField = (line: Record<string, unknown>, field: string): BytePath | undefined => {
  const [text, coded] = [line[field], line[`${field}Base64`]]
  if (typeof text === 'string') return fromText(text)
  return typeof coded === 'string' ? fromBytes(Buffer.from(coded, 'base64')) : undefined
}

export function formatIndexLine({ path, target, mode, ...entry }: TreeEntry): string {
  const octal = mode.toString(8).padStart(4, '0')
  return `${JSON.stringify({ ...encodePathField('path', path), ...entry, mode: octal, ...encodePathField('target', target) })}\n`
}

export function parseIndexLine(line: string): TreeEntry {
  const parsed = JSON.parse(line) as Record<string, unknown>
  const { path: _, pathBase64: __, target: ___, targetBase64: ____, mode, ...rest } = parsed
  const target = decodePathField(parsed, 'target')
  const entry = {
    ...(rest as Omit<TreeEntry, 'path' | 'mode' | 'target'>),
    path: decodePathField(parsed, 'path') ?? '.',
    mode: Number.parseInt(String(mode), 8),
  }
  return target === undefined ? entry : { ...entry, target }
}

/** Parses an index stream in constant memory. */
export async function* readEntries(stream: AsyncIterable<Buffer>): AsyncGenerator<TreeEntry> {
  let rest = Buffer.alloc(0)
  for await (const chunk of stream) {
    const bytes = rest.length > 0 ? Buffer.concat([rest, chunk]) : chunk
    let at = 0
    for (let end = bytes.indexOf(10, at); end >= 0; end = bytes.indexOf(10, at)) {
      yield parseIndexLine(bytes.toString('utf8', at, end))
      at = end + 1
    }
    rest = Buffer.from(bytes.subarray(at))
  }
  if (rest.length > 0) yield parseIndexLine(rest.toString('utf8'))
}

export interface TreeEntryPair {
  /** The expected entry, from the index. */
  wanted?: TreeEntry
  /** The actual entry, from the disk. */
  there?: TreeEntry
}

/** Full outer join of two trees by path, in constant memory. Both must be in walk order. */
export async function* mergeJoinTrees(expected: AsyncIterable<TreeEntry>, actual: AsyncIterable<TreeEntry>): AsyncGenerator<TreeEntryPair> {
  const [left, right] = [expected[Symbol.asyncIterator](), actual[Symbol.asyncIterator]()]
  const next = async (from: AsyncIterator<TreeEntry>) => {
    const { done, value } = await from.next()
    return done ? undefined : (value as TreeEntry)
  }
  try {
    let [a, b] = [await next(left), await next(right)]
    while (a || b) {
      const order = a && b ? compareWalkOrder(a.path, b.path) : a ? -1 : 1
      yield { ...(order <= 0 && a && { wanted: a }), ...(order >= 0 && b && { there: b }) }
      if (order <= 0) a = await next(left)
      if (order >= 0) b = await next(right)
    }
  } finally {
    await left.return?.()
    await right.return?.()
  }
}
