/**
 * Extracts bucket objects from packs, which are artifacts that concatenate many objects. Each pack is read once, sequentially, and each
 * object is checked against its digest.
 */
import { appendFile, mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { forEachConcurrently } from '../../process/concurrency.ts'
import { pathExists } from '../../repository/stores/missing-files.ts'
import type { RestoreJob } from '../job.ts'
import { ByteReader } from '../../process/byte-reader.ts'
import {
  type BucketObjectInfo,
  corruptPointError,
  formatIndexLine,
  type ObjectIndexEntry,
  type PackedEntry,
  readIndexFile,
} from './object-index.ts'
import { bufferBody, hashChunks, MAX_BUFFERED_BYTES } from './read-object.ts'

/** A callback that receives one restored object. The callback must read the whole body before it resolves. */
export type ObjectConsumer = (info: BucketObjectInfo, body: AsyncIterable<Buffer>) => Promise<unknown>

const CONCURRENCY = 8
const LIST_FLUSH_BYTES = 4 * 1024 * 1024

/**
 * Extracts the objects that `entries` lists from their pack artifacts, and passes each object to `consume`. The entries must be in index
 * order, and may refer to packs of earlier recovery points.
 */
export async function extractFromPacks(
  job: RestoreJob<unknown>,
  entries: AsyncIterable<ObjectIndexEntry>,
  consume: ObjectConsumer,
): Promise<void> {
  const listsDir = join(job.dir, 'lists')
  try {
    await splitByPack(job.manifest, entries, listsDir)
    for (const pack of job.manifest.artifacts) {
      const listFile = join(listsDir, pack.part)
      if (pack.role !== 'pack' || !(await pathExists(listFile))) continue
      await unpack(job, pack, listFile, consume)
      await rm(listFile)
    }
  } finally {
    await rm(listsDir, { recursive: true, force: true })
  }
}

/**
 * Writes the index entries to one list file per pack (an artifact of concatenated objects), so that each pack can be read in one pass. This
 * is needed because consecutive keys of an incremental backup may be in different packs.
 */
async function splitByPack(manifest: Manifest, entries: AsyncIterable<ObjectIndexEntry>, listsDir: string): Promise<void> {
  await rm(listsDir, { recursive: true, force: true })
  await mkdir(listsDir, { recursive: true, mode: 0o700 })
  const lists = new Map<string, string>()
  let bufferedBytes = 0
  const flush = async () => {
    for (const [name, lines] of lists) await appendFile(join(listsDir, name), lines)
    lists.clear()
    bufferedBytes = 0
  }
  for await (const entry of entries) {
    if (!('pack' in entry)) throw corruptPointError(manifest, `has no pack for ${entry.key}`)
    const line = formatIndexLine(entry)
    lists.set(entry.pack, (lists.get(entry.pack) ?? '') + line)
    bufferedBytes += line.length
    if (bufferedBytes >= LIST_FLUSH_BYTES) await flush()
  }
  await flush()
}

/**
 * Reads one pack artifact and passes the listed objects to `consume`. Small objects are buffered and consumed concurrently. Large objects
 * are streamed one at a time.
 */
async function unpack(job: RestoreJob<unknown>, pack: Artifact, listFile: string, consume: ObjectConsumer): Promise<void> {
  const { part } = pack
  const stream = await job.artifacts.read(pack)
  const reader = new ByteReader(stream, () => errors.integrity(`${part} is shorter than the size in its index`, { object: part }))
  async function* smallObjects() {
    let parts = 0
    let bytes = 0
    for await (const entry of readIndexFile<PackedEntry>(listFile)) {
      job.signal.throwIfAborted()
      if (entry.offset < reader.position)
        throw errors.integrity(`the index lists two objects at the same position of ${part}`, { object: part })
      while (reader.position < entry.offset) await reader.takeAtMost(entry.offset - reader.position)
      const body = checkDigest(job.manifest, entry, reader.stream(entry.size))
      if (entry.size > MAX_BUFFERED_BYTES) await consume(entry, body)
      else yield { entry, body: await bufferBody(body) }
      parts += 1
      bytes += entry.size
      job.onProgress({ phase: part, parts, bytes })
    }
    // Read to the end, so that the integrity check of the whole artifact completes.
    for await (const _ of reader.rest());
  }
  try {
    await forEachConcurrently(smallObjects(), CONCURRENCY, ({ entry, body }) => consume(entry, body))
  } finally {
    stream.destroy()
  }
}

async function* checkDigest(manifest: Manifest, { key, blake3 }: PackedEntry, body: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  const hasher = new Blake3Hasher()
  yield* hashChunks(body, hasher)
  if (hasher.digest('hex') !== blake3) throw corruptPointError(manifest, `has content for ${key} that does not match its index`)
}
