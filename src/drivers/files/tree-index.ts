/**
 * Formats, parses, counts and joins the index of a directory tree. The index has one JSON line per file or directory,
 * with each directory before its contents.
 */
import { isUtf8 } from 'node:buffer'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { mergeJoin, parseLines } from '../../driver-kit/sorted-index.ts'
import type { TarMember } from '../../driver-kit/tar-reader.ts'
import { type BytePath, compareWalkOrder, fromText, toBytes } from './paths.ts'

/** The metadata of one file, directory or link, as stored in one line of the index. */
export interface TreeEntry extends Omit<TarMember, 'storedSize' | 'sparse'> {
  /** BLAKE3 hash of the file's content. Absent if the content was not read. */
  blake3?: string
  /**
   * Length of the member in the tar archive, in bytes. The lengths of all earlier entries add up to the member's
   * offset.
   */
  tarBytes?: number
}

export function entryFromMember(
  { path, type, mode, uid, gid, size, mtime, target, attributes }: TarMember,
  blake3?: string,
): TreeEntry {
  return { path, type, mode, uid, gid, size, mtime: normalizeTime(mtime), target, attributes, blake3 }
}

/** Removes trailing zeros from a timestamp in decimal seconds. For example, `1795293095.500` becomes `1795293095.5`. */
function normalizeTime(mtime: string): string {
  return mtime.includes('.') ? mtime.replace(/\.?0+$/, '') : mtime
}

export function formatNanoseconds(nanoseconds: bigint): string {
  const [sign, absolute] = nanoseconds < 0n ? ['-', -nanoseconds] : ['', nanoseconds]
  return normalizeTime(`${sign}${absolute / 1_000_000_000n}.${String(absolute % 1_000_000_000n).padStart(9, '0')}`)
}

/**
 * Encodes a path as a JSON field. A path that is not valid UTF-8 is stored in base64, and `Base64` is appended to the
 * field name.
 */
function encodePathField(field: string, path: BytePath): string {
  const bytes = toBytes(path)
  return isUtf8(bytes)
    ? `"${field}":${JSON.stringify(bytes.toString('utf8'))}`
    : `"${field}Base64":"${bytes.toString('base64')}"`
}

function decodePathField(text: string | undefined, base64: string | undefined): BytePath | undefined {
  return text === undefined ? base64 && Buffer.from(base64, 'base64').toString('latin1') : fromText(text)
}

export const formatMode = (mode: number): string => mode.toString(8).padStart(4, '0')

export function formatIndexLine({
  path,
  type,
  mode,
  uid,
  gid,
  size,
  mtime,
  target,
  attributes,
  blake3,
  tarBytes,
}: TreeEntry): string {
  const fields = JSON.stringify({
    type,
    mode: formatMode(mode),
    uid,
    gid,
    size,
    tarBytes,
    mtime,
    attributes,
    blake3,
  }).slice(1, -1)
  return `{${encodePathField('path', path)},${fields}${target === undefined ? '' : `,${encodePathField('target', target)}`}}\n`
}

function parseIndexLine(line: string): TreeEntry {
  const { path, pathBase64, target, targetBase64, mode, ...entry } = JSON.parse(line)
  return {
    ...entry,
    path: decodePathField(path, pathBase64),
    target: decodePathField(target, targetBase64),
    mode: Number.parseInt(mode, 8),
  }
}

/** Parses an index stream in constant memory. */
export const readEntries = (stream: AsyncIterable<Buffer>): AsyncGenerator<TreeEntry> =>
  parseLines(stream, parseIndexLine)

/**
 * Computes the digest of an index that the manifest records. It covers only fields that `lstat` provides, because a
 * delta backup does not read the lines that it reuses. A restore uses it to check that the reused lines describe the
 * files that the backup saw.
 */
export class IndexDigest {
  readonly #hasher = new Blake3Hasher()

  add({ path, type, mode, uid, gid, size, mtime }: TreeEntry): void {
    this.#hasher.update(`${path}\0${type} ${mode} ${uid} ${gid} ${size} ${mtime}\n`)
  }

  hex = (): string => this.#hasher.digest('hex')
}

export async function digestIndex(entries: AsyncIterable<TreeEntry>): Promise<string> {
  const digest = new IndexDigest()
  for await (const entry of entries) digest.add(entry)
  return digest.hex()
}

/**
 * Pairs index entries with the entries on disk by path, as a full outer join. Both streams must be sorted by
 * `compareWalkOrder`.
 */
export const joinTrees = (expected: AsyncIterable<TreeEntry>, actual: AsyncIterable<TreeEntry> | undefined) =>
  mergeJoin<{ expected: TreeEntry; actual: TreeEntry }>({ expected, actual }, ({ path }) => path, compareWalkOrder)

/**
 * Creates zeroed counters for the entries of a tree. The manifest records the totals, and a verification compares them.
 * `others` counts FIFOs. In `bytes`, a file with several hard links counts once.
 */
export const createTreeCounts = () => ({ files: 0, folders: 0, links: 0, others: 0, bytes: 0 })

export function countEntry(counts: ReturnType<typeof createTreeCounts>, { type, size }: TreeEntry): void {
  if (type === 'file' || type === 'hard link') counts.files += 1
  else if (type === 'folder') counts.folders += 1
  else if (type === 'link') counts.links += 1
  else counts.others += 1
  if (type === 'file') counts.bytes += size
}
