/**
 * Stores a pg_dump archive so that a later backup stores only the rows that changed, and a restore can read single
 * tables.
 *
 * The data stream has the COPY text of each table, without dump IDs, which shift when a table is added, and without the
 * length prefixes that pg_dump inserts. Large objects keep pg_dump's encoding. split-archive.ts reassembles the
 * archive.
 */
import { Readable } from 'node:stream'
import type { Artifact, DumpBlock } from '../../core/records/schemas.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { SplitSizes } from '../dump-config.ts'
import type { ProgramOutput } from '../../util/process/read-output.ts'
import { cutArchive } from './cut-archive.ts'
import { cutInThread } from './cut-in-thread.ts'
import type { ArchiveReader, DumpStats } from './measure-archive.ts'
import { DATA_ROLE, encodeBlocks, locateBlocks, TOC_ROLE } from './split-archive.ts'

export interface StoreArchiveOptions {
  sink: ArtifactSink
  sizes: SplitSizes
  /** The output that the archive is read from. If it is given, another thread reads the rows. */
  output?: ProgramOutput
  /** The header and table of contents to store, if they differ from the archive's. */
  contents?: Buffer
  /**
   * Set if several pg_dump processes share one backup. Each has a different `number`. The archive with number 0
   * provides the table of contents, and `mapId` translates the dump IDs of another archive to the IDs in that table of
   * contents.
   */
  stream?: { number: number; mapId?(id: number): number }
}

/** The artifacts of an archive, and its statistics. */
export interface StoredArchive {
  artifacts: Artifact[]
  stats: DumpStats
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
  { sink, sizes, stream, output, contents = archive.contents }: StoreArchiveOptions,
): Promise<StoredArchive> {
  const { number = 0, mapId = (id: number) => id } = stream ?? {}
  const writer = sink.openChunked({
    part: nameStream(number),
    role: DATA_ROLE,
    required: true,
    segmentBytes: sizes.object,
    hasOnlyChunks: true,
  })

  const plan = { sizes, minBytes: stream ? 0 : sizes.own - contents.length }
  const cutting = output
    ? cutInThread(archive, plan, writer, output)
    : cutArchive(archive, plan, writer, () => writer.drain())
  const { small, stats, ...cut } = await cutting.catch(async (error: unknown) => {
    await writer.abort(error)
    throw error
  })

  const store = (name: string, role: string, chunks: Buffer[]) =>
    sink.storeChunked({ part: name, role, required: true, stream: Readable.from(chunks) })
  if (small) {
    await writer.abort(new Error('the archive is stored as one object'))
    const encoded = encodeBlocks(locateBlocks(cut.blocks), Readable.from([Buffer.from(small)]))
    const pieces = await Array.fromAsync(encoded, ({ bytes }) => bytes)
    return { artifacts: [await store('database', 'database', [contents, ...pieces])], stats }
  }

  const blocks = cut.blocks.map(([id, kind, length]): DumpBlock => [mapId(id), kind, length])
  const segments = attachBlocks(await writer.end(), blocks)
  const toc = number === 0 ? [await store('database/contents', TOC_ROLE, [contents])] : []
  return { artifacts: [...toc, ...segments], stats }
}

/** Returns the part name of a data stream. `number` starts at 0. */
export const nameStream = (number: number, kind: 'data' | 'pages' = 'data'): string =>
  `database/${kind}${number === 0 ? '' : `-${number}`}`

/**
 * Puts the blocks of a whole stream on its first segment, where a restore expects them. Any segment may be an artifact
 * of an earlier backup, with that backup's blocks.
 */
export const attachBlocks = (segments: readonly Artifact[], blocks: DumpBlock[]): Artifact[] =>
  segments.map(({ blocks: _, ...segment }, index) => (index === 0 ? { ...segment, blocks } : segment))
