/** Cuts the data of a pg_dump archive into chunks and segments, and measures it. This is all the work for each row. */
import type { DumpBlock } from '../../core/records/schemas.ts'
import type { ChunkCutter } from '../../repository/delta/chunk-cutter.ts'
import type { SplitSizes } from '../dump-config.ts'
import type { ArchiveReader, ArchiveVisitor, DumpStats } from './measure-archive.ts'

export interface CutPlan {
  sizes: SplitSizes
  /** Nothing is written unless the archive has this much data. */
  minBytes: number
}

export interface ArchiveCut {
  blocks: DumpBlock[]
  /** All data, if there is less than `minBytes`. */
  small: Uint8Array | undefined
  stats: DumpStats
}

/**
 * Reads an archive to its end.
 *
 * @param drain - Resolves when `cutter` can accept more data.
 * @throws PROCESS_FAILED if it is truncated.
 */
export async function cutArchive(
  archive: ArchiveReader,
  { sizes, minBytes }: CutPlan,
  cutter: ChunkCutter,
  drain: () => Promise<unknown> | undefined,
): Promise<ArchiveCut> {
  const splitter = createSplitter(cutter, sizes, minBytes)
  const chunker = createRowChunker(cutter, splitter.add)
  const visitor: ArchiveVisitor = {
    pause: chunker.pause,
    begin: splitter.begin,
    row: chunker.row,
    objects: (bytes) => splitter.add({ bytes, isOpaque: true, endsChunk: false }),
    end() {
      chunker.end()
      splitter.end()
    },
  }
  for await (const _ of archive.read(visitor)) await drain()
  return { blocks: splitter.blocks, small: splitter.finish(), stats: archive.measure() }
}

/** Consecutive bytes of one archive entry. */
interface Piece {
  bytes: Buffer
  /** If true, chunk boundaries within the piece are found by content-defined chunking. */
  isOpaque: boolean
  endsChunk: boolean
}

function writePiece(writer: ChunkCutter, { bytes, isOpaque, endsChunk }: Piece): void {
  if (isOpaque) writer.write(bytes)
  else writer.append(bytes)
  if (endsChunk) writer.cut()
}

/**
 * Passes pieces to the writer, and puts large tables into their own chunks and segments. The size of a table is not
 * known in advance, so its first `sizes.own` bytes are buffered.
 *
 * @param minBytes - Nothing is written until there is this much data.
 */
function createSplitter(writer: ChunkCutter, sizes: SplitSizes, minBytes: number) {
  const blocks: DumpBlock[] = []
  let block: DumpBlock = [0, 0, 0]
  let totalBytes = 0
  let segmentStart = 0
  /** Buffered pieces of earlier entries, and of the current entry. */
  const earlier: Piece[] = []
  const current: Piece[] = []

  const write = (piece: Piece): void => writePiece(writer, piece)
  const flush = (pieces: Piece[]): void => pieces.splice(0).forEach(write)
  const endSegment = (): void => {
    writer.endSegment()
    segmentStart = writer.position
  }
  const isLarge = () => block[2] >= sizes.own

  return {
    blocks,
    begin(kind: number, id: number): void {
      block = [id, kind, 0]
      blocks.push(block)
    },
    add(piece: Piece): void {
      if (isLarge()) write(piece)
      else current.push({ ...piece, bytes: Buffer.from(piece.bytes) })
      block[2] += piece.bytes.length
      totalBytes += piece.bytes.length
      if (current.length === 0 || !isLarge()) return
      flush(earlier)
      endSegment()
      flush(current)
    },
    end(): void {
      for (const piece of current.splice(0)) earlier.push(piece)
      if (totalBytes >= minBytes) flush(earlier)
      if (isLarge() || writer.position - segmentStart >= 4 * sizes.own) endSegment()
    },
    /** Returns all data if there is less than `minBytes`, and so nothing was written. */
    finish: (): Buffer | undefined =>
      totalBytes < minBytes ? Buffer.concat(earlier.map(({ bytes }) => bytes)) : undefined,
  }
}

/**
 * Groups rows into chunks of about `averageBytes`. Whether a chunk ends after a row depends on the row's hash, so an
 * inserted or deleted row changes only the chunks next to it. Removes the length prefixes by moving the rows within the
 * input buffer. The result does not depend on how the rows are divided into parts.
 */
export function createRowChunker(
  writer: ChunkCutter,
  add = (piece: Piece) => writePiece(writer, piece),
): Pick<ArchiveVisitor, 'row' | 'pause' | 'end'> {
  const averageBytes = writer.settings.averageChunkBytes
  const minBytes = averageBytes / 2
  const maxBytes = averageBytes * 4
  /** Beyond the minimum size, a chunk ends after a row if its hash is below this value times the row's length. */
  const hashesPerByte = 2 ** 32 / (averageBytes - minBytes)
  let chunkBytes = 0
  // The whole rows that were not passed on yet.
  let input: Buffer = Buffer.alloc(0)
  let start = 0
  let end = 0
  // The length of the current row so far. Its first parts are kept until the row ends, or turns out to be long.
  let rowBytes = 0
  const firstParts: Buffer[] = []

  const flush = (endsChunk: boolean): void => {
    if (end > start || endsChunk) add({ bytes: input.subarray(start, end), isOpaque: false, endsChunk })
    start = end
    if (endsChunk) chunkBytes = 0
  }
  const flushFirstParts = (isOpaque: boolean): void => {
    for (const bytes of firstParts.splice(0)) add({ bytes, isOpaque, endsChunk: false })
  }

  /** A long row has chunks of its own, whose boundaries depend on its content. */
  function addLongRow(bytes: Buffer, hasEnded: boolean): void {
    flush(chunkBytes > 0)
    flushFirstParts(true)
    add({ bytes, isOpaque: true, endsChunk: hasEnded })
  }

  function endShortRow(chunk: Buffer, from: number, to: number, hash: number): void {
    if (firstParts.length > 0) {
      flush(false)
      flushFirstParts(false)
    }
    if (start === end) {
      input = chunk
      start = from
      end = from
    } else if (end !== from) chunk.copyWithin(end, from, to)
    end += to - from
    chunkBytes += rowBytes
    if (chunkBytes >= minBytes && (hash < rowBytes * hashesPerByte || chunkBytes >= maxBytes)) flush(true)
  }

  return {
    row(chunk, from, to, hash) {
      rowBytes += to - from
      if (rowBytes > maxBytes) addLongRow(chunk.subarray(from, to), hash >= 0)
      else if (hash >= 0) endShortRow(chunk, from, to, hash)
      else firstParts.push(Buffer.from(chunk.subarray(from, to)))
      if (hash >= 0) rowBytes = 0
    },
    pause: () => flush(false),
    end() {
      flush(false)
      flushFirstParts(false)
      rowBytes = 0
    },
  }
}
