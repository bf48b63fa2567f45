/**
 * Locates, checks and reads the `copyTo` bucket: a versioned bucket that holds the object data, while the recovery point holds only an
 * index of versions.
 */
import { parseSizeBytes } from '../../core/format.ts'
import { errors } from '../../core/errors.ts'
import type { Inventory, Manifest } from '../../core/records.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type BucketAccess, type BucketClient, getVersioningStatus, isSameStore, withBucket } from './client.ts'
import type { ObjectSource } from './object-source.ts'
import {
  type BucketRestoreInput,
  corruptPointError,
  fetchIndex,
  mergeJoin,
  type ObjectIndexEntry,
  type VersionedEntry,
} from './object-index.ts'
import { groupVersionsByKey, listVersions, type ListedVersion } from './listing.ts'
import { createTaskPool } from './task-pool.ts'
import { copyObject, putObject } from './write-object.ts'
import { createReadOptions, headObject, openObject, readCheckedBody } from './read-object.ts'

export type CopyBucket = Pick<VersionLocation, 'origin' | 'below'>

/** Returns the configured `copyTo` bucket, if any. Omitted settings default to the source settings. */
export function getConfiguredCopyBucket(origin: BucketAccess): CopyBucket | undefined {
  const { copyTo } = origin.config
  if (!copyTo) return undefined
  const { prefix: below, ...own } = copyTo
  const given = Object.fromEntries(Object.entries(own).filter(([, value]) => value !== undefined))
  return { origin: { ...origin, config: { ...origin.config, ...given } }, below }
}

/**
 * Returns the `copyTo` bucket of a recovery point, if any. The location comes from the manifest, and the credentials from the current
 * configuration.
 */
export function getRecordedCopyBucket(origin: BucketAccess, { inventory }: Manifest): CopyBucket | undefined {
  const facts = inventory?.['copies']
  if (!facts) return undefined
  const text = (name: string) => (facts[name] === undefined ? undefined : String(facts[name]))
  const configured = getConfiguredCopyBucket(origin)
  const access = configured && configured.origin.config.bucket === facts['bucket'] ? configured.origin : origin
  const location = { bucket: text('bucket') ?? '', region: text('region') ?? access.config.region, endpoint: text('endpoint') }
  return { origin: { ...access, config: { ...access.config, ...location } }, below: text('prefix') ?? '' }
}

export function describeCopyBucket({ origin: { config }, below }: CopyBucket): Inventory[string] {
  const { bucket, region, endpoint } = config
  return { bucket, region, ...(endpoint !== undefined && { endpoint }), ...(below !== '' && { prefix: below }) }
}

export async function checkCopyBucket(origin: BucketAccess, { signal }: DriverContext): Promise<PreflightResult['checks']> {
  const copies = getConfiguredCopyBucket(origin)
  if (!copies) return []
  const check = (ok: boolean, detail: string, next: string) => [{ name: 'copyTo', ok, required: true, detail, ...(!ok && { next }) }]
  const { bucket, endpoint } = copies.origin.config
  if (bucket === origin.config.bucket && endpoint === origin.config.endpoint)
    return check(false, `${bucket} is the source itself, so the copies would be lost with it`, 'choose another bucket')
  return withBucket(copies.origin, async (client) => {
    const status = (await getVersioningStatus(client, signal)) ?? 'off'
    const detail = `versioning of ${client.title}, which has the copies, is ${status}`
    return check(status === 'Enabled', detail, 'switch it on: without it, a backup loses every object that changes')
  })
}

/** Returns the object source for a recovery point whose objects are in a `copyTo` bucket. */
export function createCopySource(copies: CopyBucket, point: BucketRestoreInput): ObjectSource {
  const { context, manifest } = point
  return {
    ...createVersionReader({ ...copies, context }),
    fetchIndex: (path) => fetchIndex(point, path),
    check: (_, entries) =>
      withBucket(copies.origin, async (bucket) => {
        for await (const { entry, found } of matchStoredVersions(bucket, copies, point, entries)) {
          if (found && found.size === entry.size && found.etag === entry.at.etag) continue
          throw errors.integrity(`${JSON.stringify(entry.key)} in ${bucket.title} is not what ${manifest.id} recorded`, {
            object: entry.key,
            next: `choose another recovery point; check this one: holdfast verify ${manifest.source} ${manifest.id}`,
          })
        }
      }),
  }
}

/** Pairs each index entry with the object version that it refers to, if the store still has that version. */
export async function* matchStoredVersions(
  bucket: BucketClient,
  { origin, below }: CopyBucket,
  { manifest, context }: Pick<BucketRestoreInput, 'manifest' | 'context'>,
  entries: AsyncIterable<ObjectIndexEntry>,
): AsyncGenerator<{ entry: VersionedEntry; found: ListedVersion | undefined }> {
  async function* versionedEntries() {
    for await (const entry of entries)
      if ('at' in entry) yield entry
      else throw corruptPointError(manifest, `names no version of ${entry.key}`)
  }
  const range = { below, prefix: origin.config.prefix }
  for await (const { entry, there } of mergeJoin({
    entry: versionedEntries(),
    there: groupVersionsByKey(listVersions(bucket, range, context)),
  }))
    if (entry) yield { entry, found: there?.versions.get(entry.at.version) ?? (await findUnlistedVersion(bucket, below, entry, context)) }
}

/** Requests a version directly, because SeaweedFS omits some versions from its listing. Returns undefined for other stores. */
async function findUnlistedVersion(
  bucket: BucketClient,
  below: string,
  { key, at }: VersionedEntry,
  { signal }: DriverContext,
): Promise<ListedVersion | undefined> {
  if (!/seaweedfs/i.test(bucket.server)) return undefined
  const facts = await headObject({ bucket, tags: false, opaque: false, signal }, below + key, at.version)
  return facts && { ...facts, key, version: at.version, latest: false, deleted: false }
}

export interface VersionLocation {
  origin: BucketAccess
  /** Prefix of every key in that bucket. */
  below: string
  context: DriverContext
}

/** Downloads up to this size run concurrently, as do all server-side copies. Larger downloads run one at a time. */
const MAX_CONCURRENT_OBJECT_BYTES = 1024 * 1024

/** Reads object versions from a bucket. Uses server-side copies if the destination is in the same store. */
function createVersionReader({ origin, below, context }: VersionLocation): Pick<ObjectSource, 'extract' | 'write'> {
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
    throw errors.integrity(`${bucket.title} no longer has the version ${at.version} of ${JSON.stringify(below + key)}`, {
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
  throw errors.integrity(`the index has no version for ${JSON.stringify(entry.key)}`, { object: entry.key })
}
