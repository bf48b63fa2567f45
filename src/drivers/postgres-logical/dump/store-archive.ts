/**
 * Stores a pg_dump archive so that a later backup stores only the rows that changed, and a restore can read single
 * tables.
 *
 * The data stream has the COPY text of each table, without dump IDs, which shift when a table is added, and without the
 * length prefixes that pg_dump inserts. Large objects keep pg_dump's encoding. split-archive.ts reassembles the
 * archive.
 */
import { Readable } from 'node:stream'
import type { Artifact, DumpBlock } from '../../../core/records/schemas.ts'
import type { ChunkWriter } from '../../../repository/delta/chunk-writer.ts'
import type { ArtifactSink } from '../../../repository/stream/artifact-sink.ts'
import type { SplitSizes } from '../config.ts'
import type { RowDigest } from '../../../postgres/verify/row-digest.ts'
import type { ArchiveReader, ArchiveVisitor } from './measure-archive.ts'
import { DATA_ROLE, encodeBlocks, locateBlocks, TOC_ROLE } from './split-archive.ts'

/** Receives the rows of one pg_dump process, for the page index. */
export interface ArchiveRecorder {
  begin(id: number, digest: RowDigest): void
  /** Called after each row, with the length of its COPY text in bytes. */
  endRow(bytes: number): void
  /** Assigns the rows so far to their ranges. Call it after each input chunk. */
  drain(): Promise<void>
}

export interface StoreArchiveOptions {
  sink: ArtifactSink
  sizes: SplitSizes
  recorder?: ArchiveRecorder
  /**
   * Set if several pg_dump processes share one backup. Each has a different `number`. The archive with number 0
   * provides the table of contents, and `mapId` translates the dump IDs of another archive to the IDs in that table of
   * contents.
   */
  stream?: { number: number; mapId?(id: number): number }
}

/**
 * Reads the data of an archive and stores it. An archive below `sizes.own` that is not one of several streams becomes
 * the single object `database`.
 *
 * @returns The artifacts, which must stay in this order in the manifest. The results of several streams can be
 *   concatenated in any order.
 */
export async function storeArchive(
  archive: ArchiveReader,
  { sink, sizes, stream, recorder }: StoreArchiveOptions,
): Promise<Artifact[]> {
  const { number = 0, mapId = (id: number) => id } = stream ?? {}
  const part = `database/data${number === 0 ? '' : `-${number}`}`
  const writer = sink.openChunked({
    part,
    role: DATA_ROLE,
    required: true,
    segmentBytes: sizes.object,
    hasOnlyChunks: true,
  })
  const splitter = createSplitter(writer, sizes, stream ? 0 : sizes.own - archive.contents.length)
  const chunker = createRowChunker(writer, splitter.add)
  let rowBytes = 0
  const visitor: ArchiveVisitor = {
    pause: chunker.pause,
    begin(kind, id, digest) {
      rowBytes = 0
      splitter.begin(kind, id)
      recorder?.begin(id, digest)
    },
    row(chunk, from, to, hash) {
      chunker.row(chunk, from, to, hash)
      rowBytes += to - from
      if (hash < 0) return
      recorder?.endRow(rowBytes)
      rowBytes = 0
    },
    objects: (bytes) => splitter.add({ bytes, isOpaque: true, endsChunk: false }),
    end() {
      chunker.end()
      splitter.end()
    },
  }
  const store = (name: string, role: string, chunks: Buffer[]) =>
    sink.storeChunked({ part: name, role, required: true, stream: Readable.from(chunks) })
  try {
    for await (const _ of archive.read(visitor)) await Promise.all([writer.drain(), recorder?.drain()])
  } catch (error) {
    await writer.abort(error)
    throw error
  }
  const small = splitter.finish()
  if (small) {
    await writer.abort(new Error('the archive is stored as one object'))
    const pieces = await Array.fromAsync(
      encodeBlocks(locateBlocks(splitter.blocks), Readable.from(small)),
      ({ bytes }) => bytes,
    )
    return [await store('database', 'database', [archive.contents, ...pieces])]
  }
  const blocks = splitter.blocks.map(([id, kind, length]): DumpBlock => [mapId(id), kind, length])
  // A segment may be an artifact of an earlier backup, with that backup's blocks.
  const segments = (await writer.end()).map(({ blocks: _, ...segment }, index) =>
    index === 0 ? { ...segment, blocks } : segment,
  )
  return number === 0 ? [await store('database/contents', TOC_ROLE, [archive.contents]), ...segments] : segments
}

/** Consecutive bytes of one archive entry. */
interface Piece {
  bytes: Buffer
  /** If true, chunk boundaries within the piece are found by content-defined chunking. */
  isOpaque: boolean
  endsChunk: boolean
}

function writePiece(writer: ChunkWriter, { bytes, isOpaque, endsChunk }: Piece): void {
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
function createSplitter(writer: ChunkWriter, sizes: SplitSizes, minBytes: number) {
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
    finish: (): Buffer[] | undefined => (totalBytes < minBytes ? earlier.map(({ bytes }) => bytes) : undefined),
  }
}

/**
 * Groups rows into chunks of about `averageBytes`. Whether a chunk ends after a row depends on the row's hash, so an
 * inserted or deleted row changes only the chunks next to it. Removes the length prefixes by moving the rows within the
 * input buffer. The result does not depend on how the rows are divided into parts.
 */
export function createRowChunker(
  writer: ChunkWriter,
  add = (piece: Piece) => writePiece(writer, piece),
): Pick<ArchiveVisitor, 'row' | 'pause' | 'end'> {
  const averageBytes = writer.averageChunkBytes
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
