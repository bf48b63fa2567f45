import { HoldfastError } from '../../core/errors.ts'
import { type Bucket, withBucket } from './client.ts'
import type { DriverContext } from '../driver.ts'
import type { Contents } from './contents.ts'
import type { Copies } from './copies.ts'
import type { Entry, Versioned } from './entries.ts'
import { damaged, fetchIndex, type Point } from './indexed.ts'
import { factsOfVersion } from './read-object.ts'
import { sideBySide } from './side-by-side.ts'
import { byKey, listVersions, type Version } from './version-listing.ts'
import { versionedContents } from './versioned-contents.ts'

/** Returns the object source for a recovery point whose objects are in a `copyTo` bucket. */
export function copiedContents(copies: Copies, point: Point): Contents {
  const { context, manifest } = point
  return {
    ...versionedContents({ ...copies, context }),
    fetchIndex: (path) => fetchIndex(point, path),
    check: (_, entries) =>
      withBucket(copies.origin, async (bucket) => {
        for await (const { entry, found } of beside(bucket, copies, point, entries)) {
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
export async function* beside(
  bucket: Bucket,
  { origin, below }: Copies,
  { manifest, context }: Pick<Point, 'manifest' | 'context'>,
  entries: AsyncIterable<Entry>,
): AsyncGenerator<{ entry: Versioned; found: Version | undefined }> {
  async function* copied() {
    for await (const entry of entries)
      if ('at' in entry) yield entry
      else throw damaged(manifest, `names no version of ${entry.key}`)
  }
  const place = { below, prefix: origin.config.prefix }
  for await (const { entry, there } of sideBySide({ entry: copied(), there: byKey(listVersions(bucket, place, context)) }))
    if (entry) yield { entry, found: there?.versions.get(entry.at.version) ?? (await askFor(bucket, below, entry, context)) }
}

/** Requests a version directly, because SeaweedFS omits some versions from its listing. Returns undefined for other stores. */
async function askFor(bucket: Bucket, below: string, { key, at }: Versioned, { signal }: DriverContext): Promise<Version | undefined> {
  if (!/seaweedfs/i.test(bucket.server)) return undefined
  const facts = await factsOfVersion({ bucket, tags: false, opaque: false, signal }, below + key, at.version)
  return facts && { ...facts, key, version: at.version, latest: false, deleted: false }
}
