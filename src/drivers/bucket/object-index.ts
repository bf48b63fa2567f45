/** Reads, totals and joins the index of a bucket recovery point, which has one JSON line per object in S3 listing order. */
import { createReadStream } from 'node:fs'
import { rm } from 'node:fs/promises'
import { createInterface } from 'node:readline'
import type { Readable } from 'node:stream'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import type { BackupRequest } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'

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
    throw errors.integrity('the index of the recovery point has a line that is not JSON', { object: 'index', cause: error })
  }
}

/** The index and the packs of the recovery point that an incremental backup is based on. */
export interface BaseIndex<T> {
  entries: AsyncGenerator<T>
  /** Returns the packs of the base recovery point that have one of the given names. */
  packs(names: ReadonlySet<string>): Artifact[]
  warnings: readonly string[]
}

async function* noEntries<T>(): AsyncGenerator<T> {}

/**
 * Opens the index of the base recovery point. The result is empty, so that all objects are stored again, if there is no base, if the base
 * used the other storage method, or if this worker has no age identity to decrypt it. The last case adds a warning.
 *
 * @param locationField - `pack` for a backup into packs, `at` for a backup into a `copyTo` bucket.
 */
export async function readBaseIndex<T extends PackedEntry | VersionedEntry>(
  { base, baseSource }: BackupRequest,
  locationField: 'pack' | 'at',
): Promise<BaseIndex<T>> {
  const index =
    (base?.inventory?.['copies'] === undefined) === (locationField === 'pack')
      ? base?.artifacts.find(({ part }) => part === INDEX_PART)
      : undefined
  if (!base || !baseSource || !index) return { entries: noEntries<T>(), packs: () => [], warnings: [] }
  try {
    const entries = parseIndex<T>(await baseSource.read(index))
    return {
      entries,
      packs: (names) => base.artifacts.filter(({ role, part }) => role === 'pack' && names.has(part)),
      warnings: [],
    }
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'KEY_MISSING') throw error
    const why = 'all objects were stored again, because the worker has no age identity to read the previous backup'
    return { entries: noEntries<T>(), packs: () => [], warnings: [why] }
  }
}

export const INDEX_PART = 'index'

export interface BucketRestoreInput {
  manifest: Manifest
  source: ArtifactSource
  context: DriverContext
}

export async function fetchIndex({ manifest, source }: BucketRestoreInput, path: string): Promise<void> {
  await rm(path, { force: true })
  await source.toFile(getIndexArtifact(manifest), path)
}

export const readIndex = ({ manifest, source }: BucketRestoreInput): Promise<Readable> => source.read(getIndexArtifact(manifest))

function getIndexArtifact(manifest: Manifest): Artifact {
  const index = manifest.artifacts.find(({ part }) => part === INDEX_PART)
  if (!index) throw corruptPointError(manifest, 'names no index')
  return index
}

export const readIndexFile = <T extends BucketObjectInfo = ObjectIndexEntry>(path: string): AsyncGenerator<T> =>
  parseIndex<T>(createReadStream(path, { highWaterMark: 256 * 1024 }))

export function corruptPointError({ source, id }: Manifest, what: string): HoldfastError {
  return errors.integrity(`the recovery point ${id} ${what}`, { object: `${source}/${id}` })
}

interface Keyed {
  key: string
}
export type JoinedRow<T extends Record<string, Keyed>> = Keyed & Partial<T>

/** Full outer join of streams that are sorted by key, in constant memory. Each row has the item of every stream that contains its key. */
export async function* mergeJoin<T extends Record<string, Keyed>>(
  streams: { [K in keyof T]: AsyncGenerator<T[K]> },
): AsyncGenerator<JoinedRow<T>> {
  const heads = new Map<keyof T, Keyed>()
  const advance = async (name: keyof T) => {
    const { done, value } = await streams[name].next()
    if (done) heads.delete(name)
    else heads.set(name, value)
  }
  try {
    for (const name of Object.keys(streams)) await advance(name)
    while (heads.size > 0) {
      const key = [...heads.values()].map((head) => head.key).reduce((first, other) => (compareKeys(other, first) < 0 ? other : first))
      const matching = [...heads].filter(([, head]) => head.key === key)
      yield { ...Object.fromEntries(matching), key } as JoinedRow<T>
      for (const [name] of matching) await advance(name)
    }
  } finally {
    for (const stream of Object.values(streams)) await stream.return(undefined)
  }
}

/** Accumulates the object count, total size and content digest for the manifest. Verification recomputes them from the restored objects. */
export function createObjectTotals() {
  const contents = new Blake3Hasher()
  return {
    objects: 0,
    bytes: 0,
    add(entry: ObjectIndexEntry) {
      this.objects += 1
      this.bytes += entry.size
      contents.update(formatDigestLine(entry))
    },
    facts(): Inventory[string] {
      return { count: this.objects, bytes: this.bytes, contents: contents.digest('hex') }
    },
  }
}

/**
 * Returns an object's input to the content digest: its key and size, plus its BLAKE3 hash or, in a `copyTo` bucket, its version ID and
 * ETag.
 */
export function formatDigestLine(
  entry: Pick<ObjectIndexEntry, 'key' | 'size'> & ({ blake3: string } | { at: { version: string; etag: string } }),
): string {
  const what = 'at' in entry ? [entry.at.version, entry.at.etag] : [entry.blake3]
  return `${JSON.stringify([entry.key, entry.size, ...what])}\n`
}
