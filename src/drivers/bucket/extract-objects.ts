/** Reads the objects of a bucket recovery point, from the data stream in the repository or from the `copyTo` bucket. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { Manifest } from '../../core/records/schemas.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { getRecordedCopyBucket, readVersion, requireVersionedEntries } from './copy-bucket.ts'
import {
  corruptPointError,
  type ObjectIndexEntry,
  readIndexFile,
  type StreamEntry,
  writeIndexFile,
} from './object-index.ts'
import { bufferBody, hashChunks, MAX_BUFFERED_BYTES } from './read-object.ts'

/**
 * Passes the data of each object in `entries`, which must be in index order, to `consume`. That callback must read the
 * whole body.
 */
export function extractObjects(
  job: RestoreJob<BucketSourceConfig>,
  entries: AsyncIterable<ObjectIndexEntry>,
  consume: (entry: ObjectIndexEntry, body: AsyncIterable<Buffer>) => Promise<unknown>,
): Promise<void> {
  const copyBucket = getRecordedCopyBucket(job)
  if (!copyBucket) return forEachObject(job, readFromSegments(job, entries), (entry) => consume(entry, entry.body))
  const versions = requireVersionedEntries(job.manifest, entries)
  return withBucket(job, copyBucket, (bucket) =>
    forEachObject(job, versions, async (entry) => consume(entry, await readVersion(bucket, entry))),
  )
}

/**
 * Calls `work` for each object, and reports progress. Objects up to `maxConcurrentBytes` run concurrently, and larger
 * ones one at a time.
 */
export async function forEachObject<T extends { size: number }>(
  { config, signal, onProgress }: RestoreJob<BucketSourceConfig>,
  objects: AsyncIterable<T>,
  work: (object: T) => Promise<unknown>,
  maxConcurrentBytes = MAX_BUFFERED_BYTES,
): Promise<void> {
  async function* smallObjects() {
    const progress = { phase: 'extract', parts: 0, bytes: 0 }
    for await (const object of objects) {
      signal.throwIfAborted()
      if (object.size > maxConcurrentBytes) await work(object)
      else yield object
      progress.parts += 1
      progress.bytes += object.size
      onProgress({ ...progress })
    }
  }
  await forEachConcurrently(smallObjects(), config.concurrency, work)
}

/**
 * Downloads only the segments that contain the entries. The body of a large object must be read before the next object
 * is requested.
 */
async function* readFromSegments(job: RestoreJob<unknown>, entries: AsyncIterable<ObjectIndexEntry>) {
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
  try {
    for await (const entry of readIndexFile<StreamEntry>(listFile)) {
      const body = checkDigest(manifest, entry, reader.stream(entry.size))
      yield { ...entry, body: entry.size > MAX_BUFFERED_BYTES ? body : await bufferBody(body) }
    }
    // Read to the end, so that the integrity check of the last segment completes.
    for await (const _ of reader.rest());
  } finally {
    await chunks.return(undefined)
    await rm(listFile)
  }
}

async function* checkDigest(
  manifest: Manifest,
  { key, blake3 }: StreamEntry,
  body: AsyncIterable<Buffer>,
): AsyncGenerator<Buffer> {
  const hasher = new Blake3Hasher()
  yield* hashChunks(body, hasher)
  if (hasher.digest('hex') !== blake3)
    throw corruptPointError(manifest, `has content for ${key} that does not match its index`)
}
