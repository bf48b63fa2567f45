/** A bundle on the disk: one history after the other, never all of them in memory. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { readChunks } from '../../process/local-files.ts'
import { getHistoryCoverage, type BundleIndexLine, indexPart } from './records.ts'

/** Returns the path to which a restore in `dir` writes a part. */
export const historiesPath = (dir: string, part: string): string => join(dir, 'histories', part)

/** Larger than any real history. Limits the memory that a corrupt length prefix can claim. */
const MAX_HISTORY_BYTES = 256 * 1024 * 1024

/**
 * Yields the encoded histories of a bundle file one at a time, without loading the whole file.
 *
 * @throws INTEGRITY if the file is truncated or a length prefix is too large.
 */
export async function* readBundle(file: string): AsyncGenerator<Buffer> {
  let buffered: Buffer = Buffer.alloc(0)
  const chunks: Buffer[] = []
  let pendingBytes = 0
  for await (const chunk of readChunks(file)) {
    chunks.push(chunk)
    pendingBytes += chunk.length
    if (pendingBytes < countMissingBytes(buffered)) continue
    buffered = Buffer.concat([buffered, ...chunks.splice(0)])
    pendingBytes = 0
    for (let next = splitFirstMessage(buffered); next; next = splitFirstMessage(buffered)) {
      yield next.message
      buffered = next.rest
    }
  }
  if (buffered.length + pendingBytes > 0) throw new HoldfastError('INTEGRITY', `${file} is cut off within a history`, { object: file })
}

/** Returns the number of bytes still needed to complete the first message. */
function countMissingBytes(held: Buffer): number {
  const head = decodeLengthPrefix(held)
  return head ? head.bytes + head.length - held.length : 0
}

function splitFirstMessage(held: Buffer): { message: Buffer; rest: Buffer } | undefined {
  const head = decodeLengthPrefix(held)
  if (!head || held.length < head.bytes + head.length) return undefined
  const end = head.bytes + head.length
  return { message: held.subarray(head.bytes, end), rest: held.subarray(end) }
}

/** Decodes the varint length prefix at the start of the buffer. Returns undefined if the prefix is incomplete. */
function decodeLengthPrefix(held: Buffer): { length: number; bytes: number } | undefined {
  let length = 0
  for (let at = 0; at < held.length; at += 1) {
    const byte = held[at] ?? 0
    length += (byte & 0x7f) * 2 ** (7 * at)
    if (length > MAX_HISTORY_BYTES)
      throw new HoldfastError('INTEGRITY', `Cannot read the bundle: it claims to have a history of ${length} bytes`, { object: 'bundle' })
    if (byte < 0x80) return { length, bytes: at + 1 }
  }
  return undefined
}

export async function readBundleIndex(bundle: string): Promise<{ lines: BundleIndexLine[]; bytes: Buffer }> {
  const bytes = await readFile(indexPart(bundle))
  const lines = bytes.toString('utf8').split('\n').slice(0, -1)
  return { lines: lines.map((line) => JSON.parse(line) as BundleIndexLine), bytes }
}

/** Yields the index line of each run in a restored recovery point, with its bundle file and its position in that file. */
export async function* readIndexLines(
  manifest: Manifest,
  dir: string,
): AsyncGenerator<{ line: BundleIndexLine; file: string; at: number }> {
  for (const part of Object.keys(getHistoryCoverage(manifest).bundles).sort()) {
    const file = historiesPath(dir, part)
    for (const [at, line] of (await readBundleIndex(file)).lines.entries()) yield { line, file, at }
  }
}
