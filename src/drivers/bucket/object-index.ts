/**
 * Formats, reads and joins the index of a bucket recovery point, which has one JSON line per object in S3 listing
 * order.
 */
import { createReadStream, createWriteStream } from 'node:fs'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { PutObjectCommandInput } from '@aws-sdk/client-s3'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { blake3Hex } from '../../repository/catalog/signing.ts'
import { readSegments } from '../../repository/delta/segments.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { requireArtifactByRole } from '../../driver-kit/manifest.ts'
import { mergeJoin, parseLines } from '../../driver-kit/sorted-index.ts'
import type { BucketSourceConfig } from './config.ts'

/** The parameters for reading a bucket backup: a restore job without a target directory. */
export type BucketRestoreJob = Omit<RestoreJob<BucketSourceConfig>, 'dir'>

/** The fields that an S3 listing returns for one object. */
export interface ListedObject {
  key: string
  size: number
  etag: string
  modified: string
}

/** The listing fields of an object, plus its version ID, HTTP headers, user metadata and tags. */
export interface BucketObjectInfo extends ListedObject {
  version?: string
  headers: Record<string, string>
  metadata: Record<string, string>
  tags: Record<string, string>
  /** Absent for an unencrypted object of the class STANDARD. */
  storage?: StorageSettings
  /** True if the object had a legal hold, or a retention period that had not ended, when it was read. */
  isLocked?: true
}

/** The encryption and storage class of an object, under the names that S3 uses in requests and responses. */
export type StorageSettings = Pick<
  PutObjectCommandInput,
  'ServerSideEncryption' | 'SSEKMSKeyId' | 'BucketKeyEnabled' | 'StorageClass'
>

/** The index entry of an object whose data is stored in the repository. */
export interface StreamEntry extends BucketObjectInfo {
  /**
   * The position in the data stream. The stored index omits it, so that a line stays valid when other objects change.
   */
  offset: number
  blake3: string
}

/**
 * The index entry of an object whose data is stored in the `copyTo` bucket. `at` identifies the object version in that
 * bucket.
 */
export interface VersionedEntry extends BucketObjectInfo {
  at: { version: string; etag: string }
  /**
   * BLAKE3 hash of the object's data. Absent after a server-side copy, because the worker then never reads the data.
   */
  blake3?: string
}

export type ObjectIndexEntry = StreamEntry | VersionedEntry

/** Compares keys by their UTF-8 bytes, as S3 does. JavaScript's string comparison uses UTF-16 and sorts differently. */
export const compareKeys = (a: string, b: string): number =>
  a === b ? 0 : Buffer.compare(Buffer.from(a), Buffer.from(b))

/** Performs a full outer join of streams that are sorted by object key. */
export const joinByKey = <T extends Record<string, { key: string }>>(
  streams: { [Name in keyof T]: AsyncIterable<T[Name]> | undefined },
) => mergeJoin<T>(streams, ({ key }) => key, compareKeys)

/** Returns a string that changes whenever an object or its metadata is written. A change of tags does not affect it. */
export const getIdentity = ({ key, size, etag, modified }: ListedObject): string =>
  JSON.stringify([key, size, etag, modified])

export const formatIndexLine = (entry: object): string => `${JSON.stringify(entry)}\n`

/** Parses an index stream. The entries are not validated against `T`. */
export function parseIndex<T = ObjectIndexEntry>(stream: AsyncIterable<Buffer>): AsyncGenerator<T> {
  return parseLines(stream, (line) => {
    try {
      return JSON.parse(line) as T
    } catch (error) {
      throw errors.integrity('the index of the recovery point has a line that is not JSON', {
        object: 'index',
        cause: error,
      })
    }
  })
}

export const getIndexPath = (dir: string): string => join(dir, 'index.ndjson')

/**
 * Streams the index from the repository. Adds the offset of each object, and its tags, which may be on a separate line
 * before it.
 */
export async function* streamIndex({ manifest, artifacts }: BucketRestoreJob): AsyncGenerator<ObjectIndexEntry> {
  requireArtifactByRole(manifest, 'index')
  const segments = manifest.artifacts.filter(({ role }) => role === 'index')
  let offset = 0
  let tags = {}
  for await (const line of parseIndex<ObjectIndexEntry | Pick<BucketObjectInfo, 'tags'>>(
    readSegments(artifacts, segments),
  )) {
    if ('key' in line) {
      yield 'at' in line ? line : { ...line, tags, offset }
      offset += line.size
    }
    tags = 'key' in line ? {} : line.tags
  }
}

/** Writes entries to a local file, replacing any existing file. Calls `onEntry` for each. */
export function writeIndexFile(
  path: string,
  entries: AsyncIterable<ObjectIndexEntry>,
  onEntry?: (entry: ObjectIndexEntry) => void,
) {
  async function* lines() {
    for await (const entry of entries) {
      onEntry?.(entry)
      yield formatIndexLine(entry)
    }
  }
  return pipeline(lines, createWriteStream(path, { mode: 0o600, highWaterMark: 256 * 1024 }))
}

export async function* readIndexFile<T = ObjectIndexEntry>(path: string): AsyncGenerator<T> {
  yield* parseIndex<T>(createReadStream(path, { highWaterMark: 256 * 1024 }))
}

export function corruptPointError({ source, id }: Manifest, problem: string): HoldfastError {
  return errors.integrity(`the recovery point ${id} ${problem}`, { object: `${source}/${id}` })
}

/** The number, size and digest of the objects of a recovery point. A manifest stores them as `inventory.objects`. */
export type IndexTotals = { count: number; bytes: number; listing: string }

export const createTotals = (): IndexTotals => ({ count: 0, bytes: 0, listing: '' })

/**
 * Adds an object to the totals. The digest covers what a backup knows without reading the object, so it detects a wrong
 * index line in a delta. That line has the digest of the data. Each digest includes the previous one, so a checkpoint
 * can store the state as a string.
 */
export function addToTotals(
  totals: IndexTotals,
  entry: ListedObject & Pick<BucketObjectInfo, 'tags'> & Partial<Pick<VersionedEntry, 'at'>>,
) {
  totals.count += 1
  totals.bytes += entry.size
  totals.listing = blake3Hex(Buffer.from(totals.listing + getIdentity(entry) + JSON.stringify([entry.tags, entry.at])))
}
