/** Reads, totals and joins the index of a bucket recovery point, which has one JSON line per object in S3 listing order. */
import type { Readable } from 'node:stream'
import { createInterface } from 'node:readline'
import { HoldfastError } from '../../core/errors.ts'

/** The attributes that the store keeps with an object's data. */
export interface ObjectAttributes {
  headers: Record<string, string>
  metadata: Record<string, string>
  tags: Record<string, string>
}

/** An object as reported by the store. */
export interface BucketObjectInfo extends ObjectAttributes {
  key: string
  size: number
  etag: string
  version?: string
  modified: string
}

export interface PackedEntry extends BucketObjectInfo {
  /** Name of the pack artifact that contains the object's data, starting at byte `offset`. */
  pack: string
  offset: number
  blake3: string
}

/** An object whose data is a version in the `copyTo` bucket. */
export interface VersionedEntry extends BucketObjectInfo {
  at: { version: string; etag: string }
  /** Set only if the data was copied through the worker. */
  blake3?: string
}

export type ObjectIndexEntry = PackedEntry | VersionedEntry

/** Compares keys by their UTF-8 bytes, as S3 does. JavaScript's string comparison uses UTF-16 and sorts differently. */
export function compareKeys(one: string, other: string): number {
  return one === other ? 0 : Buffer.compare(Buffer.from(one), Buffer.from(other))
}

export const formatIndexLine = (entry: BucketObjectInfo): string => `${JSON.stringify(entry)}\n`

/** Parses an index stream. The entries are not validated against `T`. */
export async function* parseIndex<T extends BucketObjectInfo = ObjectIndexEntry>(stream: Readable): AsyncGenerator<T> {
  const lines = createInterface({ input: stream, crlfDelay: Number.POSITIVE_INFINITY })
  // `readline` does not forward errors of its input stream.
  const broken = new Promise<never>((_, reject) => stream.once('error', reject))
  broken.catch(() => {})
  const next = lines[Symbol.asyncIterator]()
  try {
    for (;;) {
      const line = await Promise.race([next.next(), broken])
      if (line.done) break
      yield parseIndexLine<T>(line.value)
    }
    if (stream.errored) throw stream.errored
  } finally {
    lines.close()
    stream.destroy()
  }
}

function parseIndexLine<T>(line: string): T {
  try {
    return JSON.parse(line) as T
  } catch (error) {
    throw new HoldfastError('INTEGRITY', 'the index of the recovery point has a line that is not JSON', { object: 'index', cause: error })
  }
}
