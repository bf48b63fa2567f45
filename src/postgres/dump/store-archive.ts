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
import { cutArchive, type RowLog } from './cut-archive.ts'
import { cutInThread } from './cut-in-thread.ts'
import type { ArchiveReader, DumpStats } from './measure-archive.ts'
import { DATA_ROLE, encodeBlocks, locateBlocks, TOC_ROLE } from './split-archive.ts'

/** Receives the rows of one pg_dump process, for the page index. */
export interface ArchiveRecorder {
  /** The dump IDs of the tables whose rows are needed. */
  ids: readonly number[]
  add(id: number, rows: RowLog): void
  /** Resolves when more rows can be accepted. */
  drain(): Promise<void>
}

export interface StoreArchiveOptions {
  sink: ArtifactSink
  sizes: SplitSizes
  recorder?: ArchiveRecorder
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
  { sink, sizes, stream, recorder, output, contents = archive.contents }: StoreArchiveOptions,
): Promise<StoredArchive> {
  const { number = 0, mapId = (id: number) => id } = stream ?? {}
  const part = `database/data${number === 0 ? '' : `-${number}`}`
  const writer = sink.openChunked({
    part,
    role: DATA_ROLE,
    required: true,
    segmentBytes: sizes.object,
    hasOnlyChunks: true,
  })

  const plan = { sizes, minBytes: stream ? 0 : sizes.own - contents.length, recordedIds: recorder?.ids ?? [] }
  const receiver = {
    cutter: writer,
    recordRows: (id: number, rows: RowLog) => recorder?.add(id, rows),
    drain: () => Promise.all([writer.drain(), recorder?.drain()]),
  }
  const cutting = output ? cutInThread(archive, plan, receiver, output) : cutArchive(archive, plan, receiver)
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

  // A segment may be an artifact of an earlier backup, with that backup's blocks.
  const blocks = cut.blocks.map(([id, kind, length]): DumpBlock => [mapId(id), kind, length])
  const segments = (await writer.end()).map(({ blocks: _, ...segment }, index) =>
    index === 0 ? { ...segment, blocks } : segment,
  )
  const toc = number === 0 ? [await store('database/contents', TOC_ROLE, [contents])] : []
  return { artifacts: [...toc, ...segments], stats }
}
