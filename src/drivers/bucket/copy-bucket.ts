/**
 * Locates, checks and reads the `copyTo` bucket: a versioned bucket that holds the object data, while the recovery
 * point holds only an index of versions.
 */
import { errors } from '../../core/errors.ts'
import type { Inventory, Manifest } from '../../core/records/schemas.ts'
import { type BucketClient, type BucketLocation, isSeaweedFs, overrideBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { groupVersionsByKey, type ListedVersion, listVersions } from './listing.ts'
import { corruptPointError, joinByKey, type ObjectIndexEntry, type VersionedEntry } from './object-index.ts'
import { headObject, openObject } from './read-object.ts'

/** Returns the configured `copyTo` bucket, if any. */
export function getConfiguredCopyBucket(config: BucketSourceConfig): BucketLocation | undefined {
  if (!config.copyTo) return undefined
  const { prefix: keyPrefix, ...settings } = config.copyTo
  return { config: overrideBucket(config, settings), keyPrefix }
}

/**
 * Returns the bucket into which a backup copied its objects (the `copyTo` setting), or undefined if they are in the
 * repository. The location comes from the backup's manifest, and the credentials from the current configuration. Object
 * tags are not read from this bucket, because the backup's object index already has them.
 */
export function getRecordedCopyBucket({
  config,
  manifest,
}: {
  config: BucketSourceConfig
  manifest: Manifest
}): BucketLocation | undefined {
  const recorded = manifest.inventory?.['copies'] as
    | Partial<Record<'bucket' | 'region' | 'endpoint' | 'prefix', string>>
    | undefined
  if (!recorded) return undefined
  const configured = getConfiguredCopyBucket(config)?.config
  const access = configured && configured.bucket === recorded.bucket ? configured : config
  const { bucket = '', region = access.region, endpoint, prefix } = recorded
  return { config: { ...access, bucket, region, endpoint, tags: false }, keyPrefix: prefix }
}

/** Returns the inventory entry that records the location of the `copyTo` bucket in a manifest. */
export function describeCopyBucket({
  config: { bucket, region, endpoint },
  keyPrefix,
}: BucketLocation): Inventory[string] {
  return { bucket, region, ...(endpoint && { endpoint }), ...(keyPrefix && { prefix: keyPrefix }) }
}

/** Yields the entries, and throws INTEGRITY if one has no version in the `copyTo` bucket. */
export async function* requireVersionedEntries(
  manifest: Manifest,
  entries: AsyncIterable<ObjectIndexEntry>,
): AsyncGenerator<VersionedEntry> {
  for await (const entry of entries) {
    if (!('at' in entry)) throw corruptPointError(manifest, `has no version ID for ${entry.key}`)
    yield entry
  }
}

/**
 * Yields each index entry with its object version from the `copyTo` bucket. `found` is undefined if the version is
 * missing.
 */
export async function* matchStoredVersions(
  bucket: BucketClient,
  manifest: Manifest,
  entries: AsyncIterable<ObjectIndexEntry>,
) {
  const rows = joinByKey<{ entry: VersionedEntry; listed: { key: string; versions: Map<string, ListedVersion> } }>({
    entry: requireVersionedEntries(manifest, entries),
    listed: groupVersionsByKey(listVersions(bucket)),
  })
  for await (const { key, entry, listed } of rows) {
    if (!entry) continue
    const { version } = entry.at
    // SeaweedFS omits some versions from its listing, so they are requested directly.
    const found =
      listed?.versions.get(version) ?? (isSeaweedFs(bucket) ? await headObject(bucket, key, version) : undefined)
    // A delete marker has no ETag, so it is never intact.
    yield { entry, found, isIntact: found?.size === entry.size && found.etag === entry.at.etag }
  }
}

/**
 * Checks that the `copyTo` bucket still has the object version that each index entry records. Throws INTEGRITY
 * otherwise.
 */
export async function requireStoredVersions(
  bucket: BucketClient,
  manifest: Manifest,
  entries: AsyncIterable<ObjectIndexEntry>,
): Promise<void> {
  for await (const { entry, isIntact } of matchStoredVersions(bucket, manifest, entries)) {
    if (isIntact) continue
    throw errors.integrity(
      `${JSON.stringify(entry.key)} in ${bucket.title} does not match the index of ${manifest.id}`,
      {
        object: entry.key,
        next: `choose another recovery point; to list the damage: holdfast verify ${manifest.source} ${manifest.id}`,
      },
    )
  }
}

/**
 * Reads the object version that an index entry refers to. Throws INTEGRITY if the bucket no longer has that version.
 */
export async function readVersion(bucket: BucketClient, { key, at }: VersionedEntry): Promise<AsyncIterable<Buffer>> {
  const object = await openObject(bucket, key, at.version)
  if (object) return object.body
  throw errors.integrity(
    `${bucket.title} no longer has the version ${at.version} of ${JSON.stringify(bucket.keyPrefix + key)}`,
    {
      object: key,
      next: 'check whether a lifecycle rule or another program deletes versions from the bucket',
    },
  )
}
