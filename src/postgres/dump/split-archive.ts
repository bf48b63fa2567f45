/**
 * Reassembles a pg_dump archive that is stored as a table of contents and a stream of data, so that single tables can
 * be read. store-archive.ts writes this layout, and docs/format.md specifies it.
 */
import { open, writeFile } from 'node:fs/promises'
import { buffer } from 'node:stream/consumers'
import { errors } from '../../core/errors.ts'
import type { Artifact, DumpBlock, Manifest } from '../../core/records/schemas.ts'
import {
  BLOCK_TABLE_DATA,
  createTocParser,
  encodeNumber,
  NUMBER_BYTES,
  parseContents,
  type TocEntry,
} from '../backup/dump-toc.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'

/**
 * The artifact roles of the table of contents and of the data. An archive that is stored as a single object has the
 * role `database`.
 */
export const TOC_ROLE = 'archive'
export const DATA_ROLE = 'archive-data'

export interface SplitArchive {
  contents: Artifact
  /** The segments of the data stream, in order. */
  data: Artifact[]
  /** The position of each archive entry in the data stream, in ascending order. */
  blocks: LocatedBlock[]
  /** The other artifacts of the recovery point, such as the globals. */
  others: Artifact[]
}

/** The data of one archive entry, as a byte range of the data stream. */
export interface LocatedBlock extends ByteRange {
  id: number
  kind: number
  length: number
}

/**
 * Groups a manifest's artifacts into the TOC, the data segments and the rest. Returns undefined if the archive was not
 * split.
 */
export function findSplitArchive({ artifacts }: Pick<Manifest, 'artifacts'>): SplitArchive | undefined {
  const contents = artifacts.find(({ role }) => role === TOC_ROLE)
  const data = artifacts.filter(({ role }) => role === DATA_ROLE)
  const others = artifacts.filter(({ role }) => role !== TOC_ROLE && role !== DATA_ROLE)
  return contents && { contents, data, blocks: locateBlocks(data.flatMap(({ blocks = [] }) => blocks)), others }
}

export function locateBlocks(blocks: readonly DumpBlock[]): LocatedBlock[] {
  let end = 0
  return blocks.map(([id, kind, length]) => {
    end += length
    return { id, kind, start: end - length, end, length }
  })
}

/**
 * Downloads the data of the given entries of an archive, by default of all entries. Entries that are already local are
 * skipped.
 */
export type DownloadEntries = (entries?: readonly TocEntry[]) => Promise<void>

/**
 * Creates a file that pg_restore can read, with the table of contents of a split archive and the offset of each entry's
 * data. The data itself is a hole in the file until the returned function downloads it.
 *
 * @param head - The header and table of contents. The offsets are written into it.
 */
export async function createArchiveFile(
  archive: SplitArchive,
  head: Buffer,
  source: ArtifactSource,
  path: string,
): Promise<DownloadEntries> {
  const offsets = placeBlocks(head, archive.blocks)
  await writeFile(path, head, { flag: 'wx', mode: 0o600 })
  const missing = new Set(archive.blocks)
  return async (entries) => {
    const ids = entries && new Set(entries.map(({ id }) => id))
    const needed = [...missing].filter(({ id }) => !ids || ids.has(id))
    const file = await open(path, 'r+')
    try {
      for await (const { id, at, bytes } of encodeBlocks(needed, readRanges(source, archive.data, needed))) {
        const position = (offsets.get(id) ?? 0) + at
        // A write can be partial, for example just before the disk is full.
        for (let done = 0; done < bytes.length; )
          done += (await file.write(bytes, done, bytes.length - done, position + done)).bytesWritten
      }
    } finally {
      await file.close()
    }
    for (const block of needed) missing.delete(block)
  }
}

/** Yields the same bytes as {@link createArchiveFile} writes for a whole archive, in order and without a file. */
export async function* streamArchive(archive: SplitArchive, source: ArtifactSource): AsyncGenerator<Buffer> {
  const head = await readContents(archive, source)
  placeBlocks(head, archive.blocks)
  yield head
  for await (const { bytes } of encodeBlocks(archive.blocks, readRanges(source, archive.data, archive.blocks)))
    yield bytes
}

/** Writes the offsets of the data into the header and TOC, and returns them by entry ID. */
function placeBlocks(head: Buffer, blocks: readonly LocatedBlock[]): Map<number, number> {
  const offsets = new Map<number, number>()
  let end = head.length
  for (const { id, kind, length } of blocks) {
    offsets.set(id, end)
    const prefixes = kind === BLOCK_TABLE_DATA ? Math.ceil(length / PIECE_BYTES) + 1 : 0
    end += 1 + NUMBER_BYTES * (1 + prefixes) + length
  }
  createTocParser(
    () => {},
    (id) => offsets.get(id),
  ).take(head)
  return offsets
}

/** pg_dump prefixes each row with its length, but pg_restore accepts pieces of any size. */
const PIECE_BYTES = 1024 ** 2

/**
 * Converts the stored data of archive entries to data blocks of the custom format. Reads `data` to its end, because a
 * download checks its digest there.
 *
 * @returns Pieces of the blocks, each with the ID of its entry and its offset `at` in that entry's block.
 * @throws INTEGRITY if `data` is shorter than the blocks.
 */
export async function* encodeBlocks(blocks: readonly LocatedBlock[], data: AsyncIterable<Buffer>) {
  const chunks = data[Symbol.asyncIterator]()
  const truncated = () => errors.integrity('The data of the dump is shorter than its manifest says')
  const reader = new ByteReader({ [Symbol.asyncIterator]: () => chunks }, truncated)
  try {
    for (const { id, kind, length } of blocks) {
      let parts: Buffer[] = [Buffer.of(kind), encodeNumber(id)]
      for (let at = 0, remaining = length; at === 0 || remaining > 0; parts = []) {
        const count = Math.min(remaining, PIECE_BYTES)
        remaining -= count
        if (kind === BLOCK_TABLE_DATA && count > 0) parts.push(encodeNumber(count))
        for await (const chunk of reader.stream(count)) parts.push(chunk)
        if (kind === BLOCK_TABLE_DATA && remaining === 0) parts.push(encodeNumber(0))
        const bytes = Buffer.concat(parts)
        yield { id, at, bytes }
        at += bytes.length
      }
    }
    for await (const _ of reader.rest());
  } finally {
    await chunks.return?.()
  }
}

/** Downloads the header and table of contents. */
export const readContents = async ({ contents }: SplitArchive, source: ArtifactSource): Promise<Buffer> =>
  buffer(await source.read(contents))

export const readTocEntries = async (archive: SplitArchive, source: ArtifactSource): Promise<TocEntry[]> =>
  parseContents(await readContents(archive, source))
