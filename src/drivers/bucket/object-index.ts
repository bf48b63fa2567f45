/** Formats, reads and joins the index of a bucket recovery point, which has one JSON line per object in S3 listing order. */
import { createReadStream } from 'node:fs'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, type HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { BackupRequest, RestoreJob } from '../job.ts'
import { requireArtifactByRole } from '../kit/manifest.ts'
import { mergeJoin, parseLines } from '../kit/sorted-index.ts'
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
}

export interface PackedEntry extends BucketObjectInfo {
  /** Name of the pack artifact that contains the object's data, starting at byte `offset`. */
  pack: string
  offset: number
  blake3: string
}

/** The index entry of an object whose data is stored in the `copyTo` bucket. `at` identifies the object version in that bucket. */
export interface VersionedEntry extends BucketObjectInfo {
  at: { version: string; etag: string }
  /** BLAKE3 hash of the object's data. Absent after a server-side copy, because the worker then never reads the data. */
  blake3?: string
}

export type ObjectIndexEntry = PackedEntry | VersionedEntry

/** Compares keys by their UTF-8 bytes, as S3 does. JavaScript's string comparison uses UTF-16 and sorts differently. */
export const compareKeys = (a: string, b: string): number => (a === b ? 0 : Buffer.compare(Buffer.from(a), Buffer.from(b)))

/** Performs a full outer join of streams that are sorted by object key. */
export const joinByKey = <T extends Record<string, { key: string }>>(streams: { [Name in keyof T]: AsyncIterable<T[Name]> | undefined }) =>
  mergeJoin<T>(streams, ({ key }) => key, compareKeys)

/**
 * Returns true if a listed object still has the size, ETag and modification time of its index entry. This also detects metadata changes,
 * because they update the modification time.
 */
export const isUnchanged = (entry: ListedObject, { size, etag, modified }: ListedObject): boolean =>
  entry.size === size && entry.etag === etag && entry.modified === modified

export const formatIndexLine = (entry: BucketObjectInfo): string => `${JSON.stringify(entry)}\n`

/** Parses an index stream. The entries are not validated against `T`. */
export function parseIndex<T extends BucketObjectInfo = ObjectIndexEntry>(stream: AsyncIterable<Buffer>): AsyncGenerator<T> {
  return parseLines(stream, (line) => {
    try {
      return JSON.parse(line) as T
    } catch (error) {
      throw errors.integrity('the index of the recovery point has a line that is not JSON', { object: 'index', cause: error })
    }
  })
}

/**
 * Opens the object index of the previous backup, so that an incremental backup can detect changes.
 *
 * @param method - Where the new backup stores objects: in the repository (`pack`) or in a second bucket (`copy`).
 * @returns The index in `entries`. If `entries` is absent, a full backup is needed: no previous backup exists, the previous backup used the
 *   other method, or this worker lacks the decryption key.
 */
export async function readBaseIndex<T extends ObjectIndexEntry>(
  { base, baseSource }: BackupRequest,
  method: 'pack' | 'copy',
): Promise<{ entries?: AsyncIterable<T>; artifacts: readonly Artifact[]; warnings: string[] }> {
  const index = base?.artifacts.find(({ role }) => role === 'index')
  const baseMethod = base?.inventory?.['copies'] ? 'copy' : 'pack'
  if (!base || !baseSource || !index || baseMethod !== method) return { artifacts: [], warnings: [] }
  try {
    return { entries: parseIndex<T>(await baseSource.read(index)), artifacts: base.artifacts, warnings: [] }
  } catch (error) {
    if (!hasErrorCode(error, 'KEY_MISSING')) throw error
    return {
      artifacts: [],
      warnings: ['all objects were stored again, because the worker has no age identity to read the previous backup'],
    }
  }
}

export const getIndexPath = (dir: string): string => join(dir, 'index.ndjson')

/** Downloads the index to `path`, replacing any existing file. */
export async function fetchIndex({ manifest, artifacts }: BucketRestoreJob, path: string): Promise<void> {
  await rm(path, { force: true })
  await artifacts.toFile(requireArtifactByRole(manifest, 'index'), path)
}

/** Streams the index from the repository without writing it to disk. */
export async function* streamIndex({ manifest, artifacts }: BucketRestoreJob): AsyncGenerator<ObjectIndexEntry> {
  yield* parseIndex(await artifacts.read(requireArtifactByRole(manifest, 'index')))
}

export async function* readIndexFile<T extends BucketObjectInfo = ObjectIndexEntry>(path: string): AsyncGenerator<T> {
  yield* parseIndex<T>(createReadStream(path, { highWaterMark: 256 * 1024 }))
}

export function corruptPointError({ source, id }: Manifest, problem: string): HoldfastError {
  return errors.integrity(`the recovery point ${id} ${problem}`, { object: `${source}/${id}` })
}

/**
 * Formats the line that an object contributes to the manifest's content digest. The line has the key, the size and the BLAKE3 hash. For an
 * object in a `copyTo` bucket, the version ID and ETag replace the hash.
 */
export function formatDigestLine(
  entry: Pick<ObjectIndexEntry, 'key' | 'size'> & ({ blake3: string } | { at: { version: string; etag: string } }),
): string {
  const identity = 'at' in entry ? [entry.at.version, entry.at.etag] : [entry.blake3]
  return `${JSON.stringify([entry.key, entry.size, ...identity])}\n`
}
