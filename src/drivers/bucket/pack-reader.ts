/** Extracts objects from packs. Each pack is read once, sequentially, and each object is checked against its digest. */
import { appendFile, mkdir, rm } from 'node:fs/promises'
import { createReadStream } from 'node:fs'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { getPacksByName } from './backup.ts'
import type { ObjectSource, ObjectConsumer } from './object-source.ts'
import {
  type BucketRestoreInput,
  corruptPointError,
  fetchIndex,
  formatIndexLine,
  type ObjectIndexEntry,
  type PackedEntry,
  parseIndex,
} from './object-index.ts'
import { createTaskPool } from './task-pool.ts'
import { putObject } from './write-object.ts'

/** Objects up to this size are buffered in memory and processed concurrently. */
const MAX_BUFFERED_BYTES = 1024 * 1024
const CONCURRENCY = 8
const LIST_FLUSH_BYTES = 4 * 1024 * 1024

/** Returns the object source for a recovery point that is stored in packs, including packs reused from earlier recovery points. */
export function createPackSource(point: BucketRestoreInput): ObjectSource {
  return {
    fetchIndex: (path) => fetchIndex(point, path),
    extract: (work, entries, put) => extractObjects(point, work, entries, put),
    check: (work, entries) =>
      extractObjects(point, work, entries, async (_, body) => {
        for await (const _chunk of body) point.context.signal.throwIfAborted()
      }),
    write: (work, entries, { below, ...writing }) =>
      extractObjects(point, work, entries, async (entry, body) => {
        await putObject(writing, below + entry.key, entry, body)
      }),
  }
}

/** Passes each object to `put`. `entries` must be in index order. `workDir` holds temporary lists and is removed afterwards. */
async function extractObjects(
  point: BucketRestoreInput,
  workDir: string,
  entries: AsyncIterable<ObjectIndexEntry>,
  put: ObjectConsumer,
): Promise<void> {
  try {
    await splitByPack(point.manifest, entries, workDir)
    for (const [name, artifact] of getPacksByName(point.manifest)) {
      const listFile = join(workDir, name)
      const stream = createReadStream(listFile)
      if (!(await canOpen(stream))) continue
      await unpack(point, new PackReader(await point.source.read(artifact), name), parseIndex<PackedEntry>(stream), put)
      await rm(listFile)
    }
  } finally {
    await rm(workDir, { recursive: true, force: true })
  }
}

function canOpen(stream: ReturnType<typeof createReadStream>): Promise<boolean> {
  return new Promise((resolve, reject) => {
    stream.once('open', () => resolve(true))
    stream.once('error', (error: NodeJS.ErrnoException) => (error.code === 'ENOENT' ? resolve(false) : reject(error)))
  })
}

/**
 * Writes one list of entries per pack. The index of an incremental backup alternates between packs, but the entries of each pack are in
 * offset order.
 */
async function splitByPack(manifest: Manifest, entries: AsyncIterable<ObjectIndexEntry>, workDir: string): Promise<void> {
  await rm(workDir, { recursive: true, force: true })
  await mkdir(workDir, { recursive: true, mode: 0o700 })
  const lists = new Map<string, string[]>()
  let gathered = 0
  const flush = async () => {
    for (const [name, lines] of lists) await appendFile(join(workDir, name), lines.join(''))
    lists.clear()
    gathered = 0
  }
  for await (const entry of entries) {
    if (!('pack' in entry)) throw corruptPointError(manifest, `names no pack for ${entry.key}`)
    const line = formatIndexLine(entry)
    const list = lists.get(entry.pack) ?? []
    list.push(line)
    lists.set(entry.pack, list)
    gathered += line.length
    if (gathered >= LIST_FLUSH_BYTES) await flush()
  }
  await flush()
}

async function unpack(
  { context, manifest }: BucketRestoreInput,
  pack: PackReader,
  entries: AsyncIterable<PackedEntry>,
  put: ObjectConsumer,
): Promise<void> {
  const pool = createTaskPool(CONCURRENCY)
  let objects = 0
  let bytes = 0
  try {
    for await (const entry of entries) {
      context.signal.throwIfAborted()
      await pack.skipTo(entry.offset)
      const body = checkDigest(manifest, entry, pack.take(entry.size))
      if (entry.size > MAX_BUFFERED_BYTES) await put(entry, body)
      else {
        const whole = await buffer(body)
        await pool.run(() => put(entry, toSingleChunk(whole)))
      }
      objects += 1
      bytes += entry.size
      context.onProgress({ phase: pack.name, parts: objects, bytes })
    }
    // Read to the end, so that the integrity check of the whole artifact completes.
    await pack.drain()
  } finally {
    pack.close()
    await pool.end()
  }
}

async function* toSingleChunk(bytes: Buffer): AsyncGenerator<Buffer> {
  if (bytes.length > 0) yield bytes
}

async function* checkDigest(manifest: Manifest, { key, blake3 }: PackedEntry, body: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  const hasher = new Blake3Hasher()
  for await (const chunk of body) {
    hasher.update(chunk)
    yield chunk
  }
  if (hasher.digest('hex') !== blake3) throw corruptPointError(manifest, `has other bytes for ${key} than its index says`)
}

class PackReader {
  readonly name: string
  readonly #stream: Awaited<ReturnType<ArtifactSource['read']>>
  readonly #chunks: AsyncIterator<Buffer>
  #buffer: Buffer = Buffer.alloc(0)
  #at = 0

  constructor(stream: Awaited<ReturnType<ArtifactSource['read']>>, name: string) {
    this.name = name
    this.#stream = stream
    this.#chunks = stream[Symbol.asyncIterator]()
  }

  async *take(bytes: number): AsyncGenerator<Buffer> {
    for (let left = bytes; left > 0; ) {
      if (this.#buffer.length === 0) await this.#fill()
      const piece = this.#buffer.subarray(0, left)
      this.#buffer = this.#buffer.subarray(piece.length)
      this.#at += piece.length
      left -= piece.length
      yield piece
    }
  }

  async skipTo(offset: number): Promise<void> {
    if (offset < this.#at) throw errors.integrity(`the index lists two objects at the same position of ${this.name}`, { object: this.name })
    for await (const _ of this.take(offset - this.#at));
  }

  async drain(): Promise<void> {
    while (!(await this.#chunks.next()).done);
  }

  close(): void {
    this.#stream.destroy()
  }

  async #fill(): Promise<void> {
    const { done, value } = await this.#chunks.next()
    if (done) throw errors.integrity(`${this.name} is shorter than its index says`, { object: this.name })
    this.#buffer = value
  }
}
