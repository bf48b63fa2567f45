/** Extracts objects from the data stream of a bucket recovery point, and checks each object against its digest. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Manifest } from '../../core/records.ts'
import { ByteReader } from '../../process/byte-reader.ts'
import { forEachConcurrently } from '../../process/concurrency.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import type { RestoreJob } from '../job.ts'
import {
  type BucketObjectInfo,
  corruptPointError,
  type ObjectIndexEntry,
  readIndexFile,
  type StreamEntry,
  writeIndexFile,
} from './object-index.ts'
import { bufferBody, hashChunks, MAX_BUFFERED_BYTES } from './read-object.ts'

/** A callback that receives one restored object. The callback must read the whole body before it resolves. */
export type ObjectConsumer = (info: BucketObjectInfo, body: AsyncIterable<Buffer>) => Promise<unknown>

const CONCURRENCY = 8

/**
 * Passes the objects that `entries` lists, in index order, to `consume`. Downloads only the segments that contain them. Small objects are
 * buffered and consumed concurrently. Large objects are streamed one at a time.
 */
export async function extractFromSegments(
  job: RestoreJob<unknown>,
  entries: AsyncIterable<ObjectIndexEntry>,
  consume: ObjectConsumer,
): Promise<void> {
  const { manifest } = job
  // The ranges are needed before the download starts, and the entries may not fit into memory.
  const listFile = join(job.dir, 'extract.ndjson')
  const ranges: ByteRange[] = []
  await mkdir(job.dir, { recursive: true, mode: 0o700 })
  await writeIndexFile(listFile, entries, (entry) => {
    if (!('offset' in entry)) throw corruptPointError(manifest, `has no data for ${entry.key}`)
    const last = ranges.at(-1)
    if (last?.end === entry.offset) last.end += entry.size
    else if (entry.size > 0) ranges.push({ start: entry.offset, end: entry.offset + entry.size })
  })
  const segments = manifest.artifacts.filter(({ role }) => role === 'objects')
  const chunks = readRanges(job.artifacts, segments, ranges)
  const reader = new ByteReader(chunks, () => corruptPointError(manifest, 'has less data than its index lists'))
  async function* smallObjects() {
    let parts = 0
    for await (const entry of readIndexFile<StreamEntry>(listFile)) {
      job.signal.throwIfAborted()
      const body = checkDigest(manifest, entry, reader.stream(entry.size))
      if (entry.size > MAX_BUFFERED_BYTES) await consume(entry, body)
      else yield { entry, body: await bufferBody(body) }
      parts += 1
      job.onProgress({ phase: 'extract', parts, bytes: reader.position })
    }
    // Read to the end, so that the integrity check of the last segment completes.
    for await (const _ of reader.rest());
  }
  try {
    await forEachConcurrently(smallObjects(), CONCURRENCY, ({ entry, body }) => consume(entry, body))
  } finally {
    await chunks.return(undefined)
    await rm(listFile)
  }
}

async function* checkDigest(manifest: Manifest, { key, blake3 }: StreamEntry, body: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  const hasher = new Blake3Hasher()
  yield* hashChunks(body, hasher)
  if (hasher.digest('hex') !== blake3) throw corruptPointError(manifest, `has content for ${key} that does not match its index`)
}
