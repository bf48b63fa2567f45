/**
 * Locates the rows of tables in the stored objects of a dump, and finds the byte ranges in which two dumps can differ.
 */
import { Readable } from 'node:stream'
import { errors } from '../../core/errors.ts'
import type { Artifact, DumpBlock } from '../../core/records/schemas.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { type TocEntry, parseCopyTarget } from '../backup/dump-toc.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import { type ByteRange, INSTRUCTION_BYTES, parseInstruction } from '../../repository/delta/instructions.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { type ArchiveVisitor, openArchive } from './measure-archive.ts'
import { type LocatedBlock, findSplitArchive, locateBlocks } from './split-archive.ts'

/** A recovery point, and a reader for its artifacts. */
export interface ReadablePoint extends Pick<RestoreJob<unknown>, 'manifest' | 'artifacts'> {
  /** A reader for the objects that are read again after each backup. */
  cachedArtifacts?: ArtifactSource
}

/** A range of the data stream of a dump that has only rows of `table`, which is named as in the manifest. */
export interface TableRange extends ByteRange {
  table: string
  /** The ID of the archive entry. Each entry has its own end-of-data marker. */
  id: number
}

/** The data stream of a dump. */
export interface StoredRows {
  /** The ranges of all tables, in ascending order. A table has several if it is loaded through its parent. */
  blocks: TableRange[]
  /** Yields the bytes of ascending ranges. They are confirmed only if the caller reads to the end. */
  read(ranges: readonly ByteRange[]): AsyncIterable<Buffer>
  /** Lists extents that cover at least these ranges. */
  listExtents(ranges: readonly ByteRange[]): Promise<Extent[]>
}

/** A range of the data stream whose bytes are stored at `offset` in the object `key`. Objects never change. */
interface Extent extends ByteRange {
  key: string
  offset: number
}

/** @param entries - The table of contents of the recovery point. */
export async function openStoredRows(
  { manifest, artifacts }: ReadablePoint,
  entries: readonly TocEntry[],
): Promise<StoredRows> {
  const tables = new Map(
    entries.flatMap(({ id, kind, copy }) => (kind === 'TABLE DATA' ? [[id, parseCopyTarget(copy).name]] : [])),
  )
  const nameBlocks = (blocks: readonly LocatedBlock[]) =>
    blocks.flatMap(({ id, start, end }) => (tables.has(id) ? { table: tables.get(id) as string, id, start, end } : []))

  const split = findSplitArchive(manifest)
  if (split)
    return {
      blocks: nameBlocks(split.blocks),
      read: (ranges) => readRanges(artifacts, split.data, ranges),
      listExtents: (ranges) => listExtents(artifacts, split.data, ranges),
    }

  // A small archive is one object, in which pg_dump's length prefixes interrupt the rows.
  const whole = requireManifestPart(manifest, 'database')
  const { text, blocks } = await extractRows(await artifacts.read(whole))
  return {
    blocks: nameBlocks(locateBlocks(blocks)),
    read: (ranges) => Readable.from(ranges.map(({ start, end }) => text.subarray(start, end))),
    listExtents: async () => [{ key: `${manifest.id} ${whole.key}`, offset: 0, start: 0, end: text.length }],
  }
}

async function extractRows(stream: AsyncIterable<Buffer>): Promise<{ text: Buffer; blocks: DumpBlock[] }> {
  const pieces: Buffer[] = []
  const blocks: DumpBlock[] = []
  const visitor: ArchiveVisitor = {
    begin: (kind, id) => void blocks.push([id, kind, 0]),
    row(chunk, from, to) {
      pieces.push(Buffer.from(chunk.subarray(from, to)))
      const block = blocks.at(-1) as DumpBlock
      block[2] += to - from
    },
    objects() {},
    pause() {},
    end() {},
  }
  for await (const _ of (await openArchive(stream[Symbol.asyncIterator]())).read(visitor));
  return { text: Buffer.concat(pieces), blocks }
}

async function listExtents(
  artifacts: ArtifactSource,
  segments: readonly Artifact[],
  ranges: readonly ByteRange[],
): Promise<Extent[]> {
  const extents: Extent[] = []
  let position = 0
  const add = (key: string, offset: number, length: number) => {
    if (length > 0) extents.push({ key, offset, start: position, end: position + length })
    position += length
  }

  for (const { bases, ...segment } of segments) {
    const end = position + (segment.plainBytes ?? 0)
    if (!ranges.some((range) => range.start < end && range.end > position)) position = end
    else if (!bases) add(segment.key, 0, end - position)
    else {
      // Without its bases, a delta is read as it is stored: instructions, each followed by the bytes that it inserts.
      const truncated = () =>
        errors.integrity(`${segment.key} is shorter than its manifest says`, { object: segment.key })
      const reader = new ByteReader(await artifacts.read(segment), truncated)
      while (position < end) {
        const { base, offset, copyBytes, insertBytes } = parseInstruction(await reader.take(INSTRUCTION_BYTES))
        add(bases[base]?.key ?? '', offset, copyBytes)
        add(segment.key, reader.position, insertBytes)
        for await (const _ of reader.stream(insertBytes));
      }
      for await (const _ of reader.rest());
    }
  }
  return extents
}

/**
 * Returns, for each of two dumps, the ranges of the given tables whose bytes the other dump does not take from the same
 * place in the repository. Reads only the deltas. The ranges end at row boundaries, unless a long row has changed in
 * part.
 */
export async function listUnsharedRanges(
  dumps: readonly [StoredRows, StoredRows],
  tables: ReadonlySet<string>,
): Promise<TableRange[][]> {
  const blocks = dumps.map((dump) => dump.blocks.filter(({ table }) => tables.has(table)))
  const [before = [], after = []] = await Promise.all(dumps.map((dump, side) => dump.listExtents(blocks[side] ?? [])))
  removeSharedBytes(before, after)
  return [before, after].map((extents, side) => intersectRanges(blocks[side] ?? [], extents))
}

const compareLocations = (a: Extent, b: Extent): number =>
  a.key === b.key ? a.offset - b.offset : a.key < b.key ? -1 : 1

/** Changes both lists so that they keep only the bytes without a counterpart, in the order of their streams. */
function removeSharedBytes(before: Extent[], after: Extent[]): void {
  const toQueue = (kept: Extent[]) => ({ kept, rest: kept.splice(0).sort((a, b) => compareLocations(b, a)) })
  const [one, two] = [toQueue(before), toQueue(after)]
  const take = ({ rest }: typeof one, length: number): Extent => {
    const next = rest.pop() as Extent
    const end = Math.min(next.end, next.start + length)
    if (end < next.end) rest.push({ ...next, start: end, offset: next.offset + length })
    return { ...next, end }
  }

  for (let a = one.rest.at(-1), b = two.rest.at(-1); a && b; a = one.rest.at(-1), b = two.rest.at(-1)) {
    const order = compareLocations(a, b)
    const earlier = order < 0 ? one : two
    if (order === 0) for (const queue of [one, two]) take(queue, Math.min(a.end - a.start, b.end - b.start))
    else earlier.kept.push(take(earlier, a.key === b.key ? Math.abs(order) : Number.POSITIVE_INFINITY))
  }
  for (const { kept, rest } of [one, two]) {
    for (const extent of rest) kept.push(extent)
    kept.sort((a, b) => a.start - b.start)
  }
}

/** Returns the parts of `blocks` that `ranges` cover. Both must be in ascending order. */
function intersectRanges(blocks: readonly TableRange[], ranges: readonly ByteRange[]): TableRange[] {
  const parts: TableRange[] = []
  let next = 0
  for (const { start, end, ...block } of blocks)
    for (let range = ranges[next]; range && range.start < end; range = ranges[++next]) {
      if (range.end > start)
        parts.push({ ...block, start: Math.max(start, range.start), end: Math.min(end, range.end) })
      if (range.end > end) break
    }
  return parts
}
