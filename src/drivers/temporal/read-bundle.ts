/** A bundle on the disk: one history after the other, never all of them in memory. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { readChunks } from '../../process/local-files.ts'
import { extentOf, type IndexLine, indexPart } from './records.ts'

/** Returns the path to which a restore in `dir` writes a part. */
export const histories = (dir: string, part: string): string => join(dir, 'histories', part)

/** Larger than any real history. Limits the memory that a corrupt length prefix can claim. */
const MOST = 256 * 1024 * 1024

/**
 * Yields the encoded histories of a bundle file one at a time, without loading the whole file.
 *
 * @throws INTEGRITY if the file is truncated or a length prefix is too large.
 */
export async function* readBundle(file: string): AsyncGenerator<Buffer> {
  let held: Buffer = Buffer.alloc(0)
  const chunks: Buffer[] = []
  let more = 0
  for await (const chunk of readChunks(file)) {
    chunks.push(chunk)
    more += chunk.length
    if (more < missing(held)) continue
    held = Buffer.concat([held, ...chunks.splice(0)])
    more = 0
    for (let next = cut(held); next; next = cut(held)) {
      yield next.message
      held = next.rest
    }
  }
  if (held.length + more > 0) throw new HoldfastError('INTEGRITY', `${file} is cut off within a history`, { object: file })
}

/** Returns the number of bytes still needed to complete the first message. */
function missing(held: Buffer): number {
  const head = lengthAt(held)
  return head ? head.bytes + head.length - held.length : 0
}

function cut(held: Buffer): { message: Buffer; rest: Buffer } | undefined {
  const head = lengthAt(held)
  if (!head || held.length < head.bytes + head.length) return undefined
  const end = head.bytes + head.length
  return { message: held.subarray(head.bytes, end), rest: held.subarray(end) }
}

/** Decodes the varint length prefix at the start of the buffer. Returns undefined if the prefix is incomplete. */
function lengthAt(held: Buffer): { length: number; bytes: number } | undefined {
  let length = 0
  for (let at = 0; at < held.length; at += 1) {
    const byte = held[at] ?? 0
    length += (byte & 0x7f) * 2 ** (7 * at)
    if (length > MOST)
      throw new HoldfastError('INTEGRITY', `Cannot read the bundle: it claims to have a history of ${length} bytes`, { object: 'bundle' })
    if (byte < 0x80) return { length, bytes: at + 1 }
  }
  return undefined
}

export async function readIndex(bundle: string): Promise<{ lines: IndexLine[]; bytes: Buffer }> {
  const bytes = await readFile(indexPart(bundle))
  const lines = bytes.toString('utf8').split('\n').slice(0, -1)
  return { lines: lines.map((line) => JSON.parse(line) as IndexLine), bytes }
}

/** Yields the index line of each run in a restored recovery point, with its bundle file and its position in that file. */
export async function* linesIn(manifest: Manifest, dir: string): AsyncGenerator<{ line: IndexLine; file: string; at: number }> {
  for (const part of Object.keys(extentOf(manifest).bundles).sort()) {
    const file = histories(dir, part)
    for (const [at, line] of (await readIndex(file)).lines.entries()) yield { line, file, at }
  }
}
