import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverContext } from '../driver.ts'
import { type BucketClient, withBucket } from './client.ts'
import { matchStoredVersions } from './copied-contents.ts'
import type { CopyBucket } from './copies.ts'
import type { VersionedEntry } from './entries.ts'
import { readIndexFile } from './indexed.ts'
import { getIndexPath } from './places.ts'
import { readCheckedBody, openObject, createReadOptions } from './read-object.ts'
import { formatDigestLine } from './tally.ts'
import type { ObjectInspection, ObjectLookup } from './verify.ts'

/** Approximate number of objects that are read at depth `restore`, spread evenly over the keys. */
const SAMPLE_SIZE = 20

/** Checks that the `copyTo` bucket has every version in the index. Reads all objects at depth `full`, and a sample otherwise. */
export async function inspectCopyBucket(
  copies: CopyBucket,
  manifest: Manifest,
  dir: string,
  depth: 'restore' | 'full',
  context: DriverContext,
): Promise<{ found: ObjectInspection; read: VerificationCheck }> {
  return withBucket(copies.origin, async (bucket) => {
    const contents = new Blake3Hasher()
    const every = depth === 'full' ? 1 : Math.max(1, Math.floor(manifest.fileCount / SAMPLE_SIZE))
    let [files, bytes, seen, read] = [0, 0, 0, 0]
    let differs: string | undefined
    const broken: string[] = []
    for await (const { entry, found } of matchStoredVersions(bucket, copies, { manifest, context }, readIndexFile(getIndexPath(dir)))) {
      context.signal.throwIfAborted()
      const { key, at } = entry
      if (!found || found.deleted || found.size !== entry.size || found.etag !== at.etag) differs ??= key
      else if (seen % every === 0) {
        const why = await findReadProblem(bucket, copies, entry, context)
        if (why !== undefined) broken.push(`${key}: ${why}`)
        read += 1
      }
      if (found) [files, bytes] = [files + 1, bytes + found.size]
      contents.update(formatDigestLine({ key, size: found?.size ?? -1, at: { version: found?.version ?? '', etag: found?.etag ?? '' } }))
      seen += 1
      context.onProgress({ phase: 'verify', parts: seen, bytes })
    }
    const actual = broken.length === 0 ? `${read} objects whole` : broken.slice(0, 5).join('; ')
    const assertion = { name: 'read', ok: broken.length === 0, expected: `${read} objects whole`, actual }
    return { found: { files, bytes, contents: contents.digest('hex'), differs }, read: assertion }
  })
}

async function findReadProblem(
  bucket: BucketClient,
  { origin, below }: CopyBucket,
  entry: VersionedEntry,
  { signal }: DriverContext,
): Promise<string | undefined> {
  const object = await openObject({ ...createReadOptions(origin.config, bucket, signal), tags: false }, below + entry.key, entry.at.version)
  if (!object) return 'it is gone'
  const hasher = new Blake3Hasher()
  try {
    for await (const chunk of readCheckedBody(object)) hasher.update(chunk)
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'INTEGRITY') return error.message
    throw error
  }
  return entry.blake3 === undefined || entry.blake3 === hasher.digest('hex') ? undefined : 'it has other bytes than were copied'
}

/** Looks up objects for user-defined checks through the index and the `copyTo` bucket. */
export function createCopyLookup(copies: CopyBucket, dir: string, { signal }: DriverContext): ObjectLookup {
  const findEntry = async (key: string) => {
    for await (const entry of readIndexFile<VersionedEntry>(getIndexPath(dir))) if (entry.key === key) return entry
    return undefined
  }
  return {
    async size(key) {
      return (await findEntry(key))?.size
    },
    async text(key) {
      const entry = await findEntry(key)
      return withBucket(copies.origin, async (bucket) => {
        const reading = { ...createReadOptions(copies.origin.config, bucket, signal), tags: false }
        const object = entry && (await openObject(reading, copies.below + key, entry.at.version))
        const chunks: Buffer[] = []
        if (object) for await (const chunk of readCheckedBody(object)) chunks.push(chunk)
        return Buffer.concat(chunks).toString('utf8')
      })
    },
  }
}
