/**
 * Splits a pg_dump archive into repository objects and reassembles it.
 *
 * Large tables get their own objects, and small tables share objects. A single table can then be read alone, and unchanged objects are
 * reused from an earlier recovery point.
 */
import { closeSync, openSync, readdirSync, writeFileSync } from 'node:fs'
import { mkdir, open, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../../core/errors.ts'
import { parsePointId } from '../../../core/ids.ts'
import type { Artifact, DumpBlock, Manifest } from '../../../core/records.ts'
import { createTocParser, type DataOffsetLookup, type TocEntry } from '../../../postgres/dump-toc.ts'
import { startChain } from '../../../process/pipeline.ts'
import type { Command } from '../../../process/command.ts'
import { forEachConcurrently, mapOrdered } from '../../../process/concurrency.ts'
import { parsePointKey } from '../../../repository/catalog/layout.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import type { BackupJob } from '../../job.ts'
import { ByteReader } from '../../../process/byte-reader.ts'
import { parseLines } from '../../kit/sorted-index.ts'
import type { SplitSizes } from '../config.ts'
import type { ArchiveVisitor } from './measure-archive.ts'

export const DEFAULT_SPLIT_SIZES: SplitSizes = { own: 4 * 1024 ** 2, object: 64 * 1024 ** 2 }

/** A temporary file with one piece of the dump. The file is deleted after its upload to the repository. */
interface ArchivePiece {
  file: string
  /**
   * The kind of content in the piece: an entire small archive (`archive`), the table of contents (`contents`), or table and large object
   * data (`data`).
   */
  holds: 'archive' | 'contents' | 'data'
  bytes: number
  blake3: string
  blocks: DumpBlock[]
}

/** Maximum number of temporary files that wait for upload. At this limit, reading from pg_dump pauses until an upload finishes. */
const MAX_PENDING_FILES = 4

/**
 * Creates a visitor that splits a pg_dump archive into files in `folder`, and calls `onPiece` for each completed file. Call the visitor's
 * `finish` method at the end of the archive.
 */
export function createSplitter(
  folder: string,
  sizes: SplitSizes,
  onPiece: (piece: ArchivePiece) => void,
): ArchiveVisitor & { finish(): void } {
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
    const chunks = small.flatMap((table) => table.chunks)
    const blocks = small.map((table) => table.block)
    if (small.length > 0) write('data', chunks, blocks)
    small = []
    smallBytes = 0
  }
  /**
   * Closes the current temporary file of a large table, and passes it to `onPiece`. A table can span several files. Only the first file
   * carries the header fields of the table's pg_dump data block (its kind and entry id).
   */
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
        write('archive', [...contents, ...small.flatMap((table) => [encodeBlockHeader(table.block), ...table.chunks])])
        return
      }
      flushSmall()
      write('contents', contents)
      contents = []
    },
  }
}

/** Encodes the header of a data block: one byte for the kind, then the entry id as a sign byte and four bytes. */
function encodeBlockHeader({ kind, id }: { kind: number; id: number }): Buffer {
  const head = Buffer.alloc(BLOCK_HEADER_BYTES)
  head[0] = kind
  head.writeUInt32LE(id, 2)
  return head
}
const BLOCK_HEADER_BYTES = 6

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
      writeFileSync(opened, chunk)
      piece.bytes += chunk.length
    },
    close(holds: ArchivePiece['holds'], blocks: DumpBlock[]): ArchivePiece {
      closeSync(opened)
      return { file, holds, bytes: piece.bytes, blake3: hasher.digest('hex'), blocks }
    },
  }
  return piece
}

/**
 * The `role` labels in the manifest for a pg_dump archive that is stored as several objects: one label for the table of contents, and one
 * for the table data. An archive that is stored as a single object has the role `database` instead.
 */
const TOC_ROLE = 'archive'
export const DATA_ROLE = 'archive-data'

/** Number of objects to upload or download concurrently. */
const TRANSFER_CONCURRENCY = 3

/** The objects of an earlier recovery point that a backup can reuse, keyed by the BLAKE3 of their content. */
export type ReusablePieces = ReadonlyMap<string, Artifact>

/**
 * Maximum age of a stored object that a new backup may reference instead of uploading the same data again. The limit lets old recovery
 * points expire, because a recovery point cannot be deleted while a newer backup references its objects.
 */
const MAX_REUSE_AGE_MS = 7 * 86_400_000

export function findReusablePieces(base: Manifest | undefined, now: Date): ReusablePieces {
  const recent = (base?.artifacts ?? []).filter(({ role, key }) => {
    const owner = parsePointId(parsePointKey(key)?.id ?? '')
    return role === DATA_ROLE && owner !== undefined && now.getTime() - owner.at.getTime() < MAX_REUSE_AGE_MS
  })
  return new Map(recent.flatMap((artifact) => (artifact.contentBlake3 === undefined ? [] : [[artifact.contentBlake3, artifact]])))
}

/**
 * Runs a pipeline that splits a pg_dump archive into files in `folder`, and uploads each file unless an identical object can be reused.
 * Returns the artifacts and the stderr of the pipeline's first program.
 */
export async function storePieces({ sink, signal }: BackupJob<unknown>, stages: Command[], folder: string, reusable: ReusablePieces) {
  await mkdir(folder)
  const chain = startChain(stages, { signal })
  const store = async ({ file, holds, bytes, blake3, blocks }: ArchivePiece): Promise<Artifact> => {
    const [part, role] = {
      archive: ['database', 'database'] as const,
      contents: ['database/contents', TOC_ROLE] as const,
      data: [`database/${file.slice(folder.length + 1)}`, DATA_ROLE] as const,
    }[holds]
    const artifact = reusable.get(blake3) ?? (await sink.storeFile({ part, role, required: true, file }))
    await rm(file)
    return { ...artifact, part, plainBytes: bytes, contentBlake3: blake3, ...(blocks.length > 0 && { blocks }) }
  }
  try {
    const pieces = parseLines(chain.stdout, (line) => JSON.parse(line) as ArchivePiece)
    const order = { concurrency: TRANSFER_CONCURRENCY, weight: () => 1, maxWeight: TRANSFER_CONCURRENCY }
    const artifacts = await Array.fromAsync(mapOrdered(pieces, order, store))
    await chain.done
    return { artifacts, stderr: chain.ended()[0]?.stderr ?? '' }
  } finally {
    await chain.stop()
  }
}

export interface SplitArchive {
  contents: Artifact
  data: Artifact[]
  /** The other artifacts of the recovery point, such as the globals. */
  others: Artifact[]
}

/** Groups a manifest's artifacts into the TOC, the data objects and the rest. Returns undefined if the archive was not split. */
export function findSplitArchive({ artifacts }: Pick<Manifest, 'artifacts'>): SplitArchive | undefined {
  const contents = artifacts.find(({ role }) => role === TOC_ROLE)
  const others = artifacts.filter(({ role }) => role !== TOC_ROLE && role !== DATA_ROLE)
  return contents && { contents, data: artifacts.filter(({ role }) => role === DATA_ROLE), others }
}

/** Downloads the data of the given entries of an archive, by default of all entries. Objects that are already local are skipped. */
export type DownloadEntries = (entries?: readonly TocEntry[]) => Promise<void>

/**
 * Creates a file that pg_restore can read, with the table of contents of a split archive and the offset of each entry's data. The data
 * itself is a hole in the file until the returned function downloads it.
 */
export async function createArchiveFile(archive: SplitArchive, source: ArtifactSource, file: string): Promise<DownloadEntries> {
  const { head, reading } = await planArchive(archive, source)
  await writeFile(file, head, { flag: 'wx', mode: 0o600 })
  const missing = new Set(reading)
  return async (entries) => {
    const ids = entries && new Set(entries.map(({ id }) => id))
    const needed = [...missing].filter(({ slices }) => !ids || slices.some(({ id }) => ids.has(id)))
    const written = await open(file, 'r+')
    await forEachConcurrently<(typeof reading)[number]>(Readable.from(needed), TRANSFER_CONCURRENCY, async (object) => {
      const { artifact, slices } = object
      const [first] = slices
      for (const { before, at } of slices) if (before) await written.write(before, 0, before.length, at)
      if (first && first.bytes === artifact.plainBytes) await source.feed(artifact, writeAtCommand(file, sliceDataOffset(first)))
      else {
        const bytes = await readArtifact(source, artifact)
        for (const slice of slices) await written.write(bytes, slice.from, slice.bytes, sliceDataOffset(slice))
      }
      missing.delete(object)
    }).finally(() => written.close())
  }
}

/** Yields the same bytes as {@link createArchiveFile} writes for a whole archive, in order and without a file. */
export async function* streamArchive(archive: SplitArchive, source: ArtifactSource): AsyncGenerator<Buffer> {
  const { head, reading } = await planArchive(archive, source)
  yield head
  for (const { artifact, slices } of reading) {
    const truncated = () => errors.integrity(`${artifact.key} is shorter than its manifest says`, { object: artifact.key })
    const reader = new ByteReader(await source.read(artifact), truncated)
    for (const { before, bytes } of slices) {
      if (before) yield before
      yield* reader.stream(bytes)
    }
    // The digest of an artifact is checked at the end of its stream.
    yield* reader.rest()
  }
}

/** Returns the header and TOC with the data offsets filled in, and the position of each slice of the objects in the archive. */
async function planArchive({ contents, data }: SplitArchive, source: ArtifactSource) {
  const head = await readArtifact(source, contents)
  const offsets = new Map<number, number>()
  let end = head.length
  let current = 0
  const reading = data.map((artifact) => {
    const slices: Slice[] = []
    let from = 0
    for (const { id, kind = 0, bytes } of artifact.blocks ?? []) {
      if (id !== undefined) offsets.set(id, end)
      current = id ?? current
      const before = id === undefined ? undefined : encodeBlockHeader({ kind, id })
      slices.push({ id: current, from, bytes, at: end, before })
      end += bytes + (before ? BLOCK_HEADER_BYTES : 0)
      from += bytes
    }
    return { artifact, slices }
  })
  parseToc(head, (id) => offsets.get(id))
  return { head, reading }
}

export const readTocEntries = async ({ contents }: SplitArchive, source: ArtifactSource): Promise<TocEntry[]> =>
  parseToc(await readArtifact(source, contents))

/** Returns the repository objects that contain the data of each archive entry, such as a table, in order and keyed by entry ID. */
export function groupObjectsByEntry(data: readonly Artifact[]): Map<number, Artifact[]> {
  const found = new Map<number, Artifact[]>()
  let current = 0
  for (const artifact of data)
    for (const { id } of artifact.blocks ?? []) {
      current = id ?? current
      if (id !== undefined) found.set(id, [])
      found.get(current)?.push(artifact)
    }
  return found
}

/**
 * Parses a complete table of contents and returns its entries. If `findDataOffset` is given, also writes the data offsets into the buffer.
 */
function parseToc(bytes: Buffer, findDataOffset?: DataOffsetLookup): TocEntry[] {
  const parser = createTocParser(() => {}, findDataOffset)
  parser.take(bytes)
  return parser.entries
}

interface Slice {
  /** The ID of the archive entry that the slice belongs to. */
  id: number
  /** Byte offset of the slice in the repository object. */
  from: number
  bytes: number
  /** Byte offset of the slice in the assembled archive file. */
  at: number
  before: Buffer | undefined
}
const sliceDataOffset = ({ at, before }: Slice): number => at + (before?.length ?? 0)

const writeAtCommand = (file: string, at: number): Command => ({
  program: 'dd',
  args: [`of=${file}`, `seek=${at}`, 'oflag=seek_bytes', 'conv=notrunc', 'iflag=fullblock', 'bs=1M', 'status=none'],
})

const readArtifact = async (source: ArtifactSource, artifact: Artifact): Promise<Buffer> => buffer(await source.read(artifact))
