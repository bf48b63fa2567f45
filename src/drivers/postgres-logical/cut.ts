/**
 * Splits a pg_dump archive into repository objects and reassembles it.
 *
 * Large tables get their own objects, and small tables share objects. A single table can then be read alone, and unchanged objects are
 * reused from an earlier recovery point.
 */
import { closeSync, openSync, readdirSync, writeSync } from 'node:fs'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { DumpBlock } from '../../core/records.ts'
import type { ArchiveVisitor } from './archive.ts'

/** Size thresholds in bytes. */
export interface SplitSizes {
  /** Minimum size of a table that gets its own objects. */
  own: number
  /** Maximum size of one object of such a table. */
  object: number
}
export const DEFAULT_SPLIT_SIZES: SplitSizes = { own: 4 * 1024 ** 2, object: 64 * 1024 ** 2 }

/** A piece of the archive in a temporary file, which is deleted after it is stored. */
export interface ArchivePiece {
  file: string
  /** `archive` is an entire small archive, `contents` is the TOC, and `data` is table or large object data. */
  holds: 'archive' | 'contents' | 'data'
  bytes: number
  blake3: string
  blocks: DumpBlock[]
}

/** Maximum number of files that wait for upload. At this limit the splitter blocks, and so does pg_dump. */
const MAX_PENDING_FILES = 4

export interface ArchiveSplitter extends ArchiveVisitor {
  /** Writes the remaining pieces. Call it at the end of the archive. */
  finish(): void
}

export function createSplitter(folder: string, sizes: SplitSizes, onPiece: (piece: ArchivePiece) => void): ArchiveSplitter {
  let count = 0
  let contents: Buffer[] = []
  /** Small tables, buffered until they fill an object. */
  let small: { block: Required<DumpBlock>; chunks: Buffer[] }[] = []
  let smallBytes = 0
  let block = { kind: 0, id: 0 }
  /** Data of the current table that is not written to a file yet. */
  let pending: Buffer[] = []
  let pendingBytes = 0
  let open: OpenPiece | undefined
  let hasObjects = false

  const write = (holds: ArchivePiece['holds'], chunks: readonly Buffer[], blocks: DumpBlock[] = []): void => {
    const piece = openPiece(folder, count++)
    for (const chunk of chunks) piece.write(chunk)
    onPiece(piece.close(holds, blocks))
  }
  const flushSmall = (): void => {
    const chunks = small.flatMap((one) => one.chunks)
    if (small.length > 0)
      write(
        'data',
        chunks,
        small.map((one) => one.block),
      )
    small = []
    smallBytes = 0
  }
  /** Only the first object of a table records its block kind and id. Later objects are continuations. */
  const closeLarge = (): void => {
    if (!open) return
    onPiece(open.close('data', [{ ...(hasObjects ? {} : block), bytes: open.bytes }]))
    hasObjects = true
    open = undefined
  }
  const writeLarge = (bytes: Buffer): void => {
    // Split at fixed offsets, so that unchanged rows produce identical objects.
    for (let at = 0; at < bytes.length; ) {
      open ??= openPiece(folder, count++)
      const to = Math.min(bytes.length, at + sizes.object - open.bytes)
      open.write(bytes.subarray(at, to))
      at = to
      if (open.bytes === sizes.object) closeLarge()
    }
  }

  return {
    contents: (bytes) => void contents.push(Buffer.from(bytes)),
    begin(kind, id) {
      block = { kind, id }
      hasObjects = false
    },
    data(bytes) {
      if (!open && !hasObjects && pendingBytes + bytes.length < sizes.own) {
        pending.push(Buffer.from(bytes))
        pendingBytes += bytes.length
        return
      }
      for (const chunk of pending) writeLarge(chunk)
      pending = []
      pendingBytes = 0
      writeLarge(bytes)
    },
    end() {
      closeLarge()
      if (hasObjects) return
      small.push({ block: { ...block, bytes: pendingBytes }, chunks: pending })
      smallBytes += pendingBytes
      pending = []
      pendingBytes = 0
      // Choosing boundaries by entry id keeps most of them stable when earlier tables grow.
      if (smallBytes >= 4 * sizes.own || (smallBytes >= sizes.own && block.id % 4 === 0)) flushSmall()
    },
    finish() {
      if (count === 0) {
        // No piece was written, so the archive is small. Store it as one object in pg_dump's layout.
        write('archive', [...contents, ...small.flatMap(({ block: one, chunks }) => [encodeBlockHeader(one), ...chunks])])
        return
      }
      flushSmall()
      write('contents', contents)
      contents = []
    },
  }
}

/** Encodes the header of a data block: one byte for the kind, then the entry id as a sign byte and four bytes. */
export function encodeBlockHeader({ kind, id }: { kind: number; id: number }): Buffer {
  const head = Buffer.alloc(BLOCK_HEADER_BYTES)
  head[0] = kind
  head.writeUInt32LE(id, 2)
  return head
}
export const BLOCK_HEADER_BYTES = 6

type OpenPiece = ReturnType<typeof openPiece>

function openPiece(folder: string, number: number) {
  const clock = new Int32Array(new SharedArrayBuffer(4))
  while (readdirSync(folder).length >= MAX_PENDING_FILES) Atomics.wait(clock, 0, 0, 5)
  const file = join(folder, String(number))
  const opened = openSync(file, 'wx', 0o600)
  const hasher = new Blake3Hasher()
  const piece = {
    bytes: 0,
    write(chunk: Buffer): void {
      hasher.update(chunk)
      for (let at = 0; at < chunk.length; ) at += writeSync(opened, chunk, at)
      piece.bytes += chunk.length
    },
    close(holds: ArchivePiece['holds'], blocks: DumpBlock[]): ArchivePiece {
      closeSync(opened)
      return { file, holds, bytes: piece.bytes, blake3: hasher.digest('hex'), blocks }
    },
  }
  return piece
}
