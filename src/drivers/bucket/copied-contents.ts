import { HoldfastError } from '../../core/errors.ts'
import { type BucketClient, withBucket } from './client.ts'
import type { DriverContext } from '../driver.ts'
import type { ObjectSource } from './contents.ts'
import type { CopyBucket } from './copies.ts'
import type { ObjectIndexEntry, VersionedEntry } from './entries.ts'
import { corruptPointError, fetchIndex, type BucketRestoreInput } from './indexed.ts'
import { headObject } from './read-object.ts'
import { mergeJoin } from './side-by-side.ts'
import { groupVersionsByKey, listVersions, type ListedVersion } from './version-listing.ts'
import { createVersionReader } from './versioned-contents.ts'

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
          throw new HoldfastError('INTEGRITY', `${JSON.stringify(entry.key)} in ${bucket.title} is not what ${manifest.id} recorded`, {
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
