/**
 * An archive cut into objects: large tables have objects of their own, small ones share some. So one table can be read without
 * the others, and what has not changed since an earlier recovery point need not be stored again.
 */
import { closeSync, openSync, readdirSync, writeSync } from 'node:fs'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Block } from '../../core/records.ts'
import type { Parts } from './archive.ts'

/** In bytes. */
export interface CutSizes {
  /** Of a table that has objects of its own. */
  own: number
  /** Of an object. */
  object: number
}
export const CUT_SIZES: CutSizes = { own: 4 * 1024 ** 2, object: 64 * 1024 ** 2 }

/** An object of the archive that lies in a file, to be stored and removed. */
export interface Piece {
  file: string
  /** What it is: the archive as a whole where that is small, its table of contents, or data. */
  holds: 'archive' | 'contents' | 'data'
  bytes: number
  blake3: string
  blocks: Block[]
}

/** So many files wait to be stored at most; pg_dump waits then. */
const WAITING = 4

export interface Cutter extends Parts {
  /** Once all is read. */
  finish(): void
}

export function createCutter(folder: string, sizes: CutSizes, onPiece: (piece: Piece) => void): Cutter {
  let count = 0
  let contents: Buffer[] = []
  /** Small tables, until they fill an object. */
  let small: { block: Required<Block>; chunks: Buffer[] }[] = []
  let smallBytes = 0
  let block = { kind: 0, id: 0 }
  /** What is read of this table and in no file yet. */
  let pending: Buffer[] = []
  let pendingBytes = 0
  let open: OpenPiece | undefined
  let hasObjects = false

  const write = (holds: Piece['holds'], chunks: readonly Buffer[], blocks: Block[] = []): void => {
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
  /** The first object of a table says which it is; those after it go on. */
  const closeLarge = (): void => {
    if (!open) return
    onPiece(open.close('data', [{ ...(hasObjects ? {} : block), bytes: open.bytes }]))
    hasObjects = true
    open = undefined
  }
  const writeLarge = (bytes: Buffer): void => {
    // At exact places: rows that have not changed make the same objects again.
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
      // Ends mostly at the same tables, also where others before them have grown.
      if (smallBytes >= 4 * sizes.own || (smallBytes >= sizes.own && block.id % 4 === 0)) flushSmall()
    },
    finish() {
      if (count === 0) {
        // As pg_dump wrote it.
        write('archive', [...contents, ...small.flatMap(({ block: one, chunks }) => [blockHead(one), ...chunks])])
        return
      }
      flushSmall()
      write('contents', contents)
      contents = []
    },
  }
}

/** What stands before the data of an entry: its kind, and its id as a sign and four bytes. */
export function blockHead({ kind, id }: { kind: number; id: number }): Buffer {
  const head = Buffer.alloc(BLOCK_HEAD_BYTES)
  head[0] = kind
  head.writeUInt32LE(id, 2)
  return head
}
export const BLOCK_HEAD_BYTES = 6

type OpenPiece = ReturnType<typeof openPiece>

function openPiece(folder: string, number: number) {
  const clock = new Int32Array(new SharedArrayBuffer(4))
  while (readdirSync(folder).length >= WAITING) Atomics.wait(clock, 0, 0, 5)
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
    close(holds: Piece['holds'], blocks: Block[]): Piece {
      closeSync(opened)
      return { file, holds, bytes: piece.bytes, blake3: hasher.digest('hex'), blocks }
    },
  }
  return piece
}
