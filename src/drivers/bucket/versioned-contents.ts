import { parseSizeBytes } from '../../core/duration.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../driver.ts'
import { type BucketClient, type BucketAccess, isSameStore, withBucket } from './client.ts'
import type { ObjectSource } from './contents.ts'
import { copyObject } from './copy-object.ts'
import type { ObjectIndexEntry, VersionedEntry } from './entries.ts'
import { createTaskPool } from './pool.ts'
import { putObject } from './put-object.ts'
import { readCheckedBody, openObject, createReadOptions } from './read-object.ts'

export interface VersionLocation {
  origin: BucketAccess
  /** Prefix of every key in that bucket. */
  below: string
  context: DriverContext
}

/** Downloads up to this size run concurrently, as do all server-side copies. Larger downloads run one at a time. */
const MAX_CONCURRENT_OBJECT_BYTES = 1024 * 1024

/** Reads object versions from a bucket. Uses server-side copies if the destination is in the same store. */
export function createVersionReader({ origin, below, context }: VersionLocation): Pick<ObjectSource, 'extract' | 'write'> {
  const { config } = origin
  const { signal } = context
  const forEachEntry = async (
    phase: string,
    largest: number,
    entries: AsyncIterable<ObjectIndexEntry>,
    work: (entry: VersionedEntry) => Promise<void>,
  ) => {
    const pool = createTaskPool(config.concurrency)
    let [parts, bytes] = [0, 0]
    try {
      for await (const entry of entries) {
        signal.throwIfAborted()
        const one = requireVersionedEntry(entry)
        if (entry.size > largest) await work(one)
        else await pool.run(() => work(one))
        ;[parts, bytes] = [parts + 1, bytes + entry.size]
        context.onProgress({ phase, parts, bytes })
      }
    } finally {
      await pool.end()
    }
  }
  const open = async (bucket: BucketClient, { key, at }: VersionedEntry) => {
    const object = await openObject({ ...createReadOptions(config, bucket, signal), tags: false }, below + key, at.version)
    if (object) return readCheckedBody(object)
    throw new HoldfastError('INTEGRITY', `${bucket.title} no longer has the version ${at.version} of ${JSON.stringify(below + key)}`, {
      object: key,
      next: 'find out what removes versions from the bucket: usually a lifecycle rule',
    })
  }
  return {
    extract: (_, entries, put) =>
      withBucket(origin, (bucket) =>
        forEachEntry('read versions', MAX_CONCURRENT_OBJECT_BYTES, entries, async (entry) => put(entry, await open(bucket, entry))),
      ),

    write: (_, entries, { origin: to, below: above, ...writing }) =>
      withBucket(origin, (bucket) =>
        forEachEntry(
          'write versions',
          isSameStore(origin, to) ? Number.POSITIVE_INFINITY : MAX_CONCURRENT_OBJECT_BYTES,
          entries,
          async (entry) => {
            const key = above + entry.key
            if (!isSameStore(origin, to)) await putObject(writing, key, entry, await open(bucket, entry))
            else {
              const partBytes = parseSizeBytes(config.copyPartSize)
              const copying = { from: bucket, to: writing.bucket, partBytes, tags: config.tags, signal, onBytes: () => {} }
              await copyObject(copying, { key: below + entry.key, version: entry.at.version }, key, entry)
            }
          },
        ),
      ),
  }
}

function requireVersionedEntry(entry: ObjectIndexEntry): VersionedEntry {
  if ('at' in entry) return entry
  throw new HoldfastError('INTEGRITY', `the index has no version for ${JSON.stringify(entry.key)}`, { object: entry.key })
}
