import type { Readable } from 'node:stream'
import { GetObjectCommand } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { BucketClient } from './client.ts'
import { compareKeys } from './entries.ts'
import { type ListedBucketObject, type ListingPage, listPages, unquoteEtag } from './pages.ts'
import { ignoreMissingObject } from './read-object.ts'

/** SeaweedFS may have more keys after a page of this size, even if it marks the page as the last one. */
const FULL_PAGE_SIZE = 1000

/**
 * Lists a SeaweedFS bucket in byte order.
 *
 * SeaweedFS stores keys as files in directories and lists them in directory order: `q/a` before `q-x`. It may also omit a key that is a
 * prefix of other keys, such as `q`. So each directory is listed separately, sorted here, and probed for omitted keys. Memory use depends
 * on the size of each directory, not of the whole subtree.
 *
 * @param first - The first page of the listing, if the caller has already fetched it.
 */
export async function* listSeaweedFs(
  bucket: BucketClient,
  prefix: string,
  context: DriverContext,
  first?: ListingPage,
): AsyncGenerator<ListedBucketObject[]> {
  const page: ListingPage | undefined = first ?? (await listPages(bucket, { prefix }, context).next()).value
  if (!page) return
  if (page.isLast && page.objects.length < FULL_PAGE_SIZE) {
    const names = page.objects.flatMap(({ key }) => getKeyPrefixes(key, prefix, /\//g))
    return yield sortByKey(await addUnlistedObjects(bucket, page.objects, names, context))
  }
  const { objects, folders } = await listDirectory(bucket, prefix, context)
  const known = new Map(objects.map((one) => [one.key, one]))
  let ready: ListedBucketObject[] = []
  for (const { key } of sortByKey([...objects, ...folders.map((folder) => ({ key: folder }))])) {
    const object = known.get(key)
    if (object) ready.push(object)
    else {
      yield ready
      ready = []
      yield* listSeaweedFs(bucket, key, context)
    }
  }
  yield ready
}

async function listDirectory(
  bucket: BucketClient,
  prefix: string,
  context: DriverContext,
): Promise<{ objects: ListedBucketObject[]; folders: string[] }> {
  const objects = new Map<string, ListedBucketObject>()
  const folders = new Set<string>()
  const names: string[] = []
  for await (const page of listPages(bucket, { prefix, delimiter: '/' }, context)) {
    for (const one of page.objects) objects.set(one.key, one)
    for (const one of page.folders) folders.add(one)
    // At a page boundary, also probe the prefixes of the last key that end before a character from space to slash. Such a key can sort
    // before the name under which SeaweedFS stores the versions of that prefix.
    const last = sortByKey([...page.objects, ...page.folders.map((key) => ({ key }))]).at(-1)
    if (!page.isLast && last) names.push(...getKeyPrefixes(last.key, prefix, /[ -/]/g))
  }
  names.push(...[...folders].map((folder) => folder.slice(0, -1)))
  return { objects: await addUnlistedObjects(bucket, [...objects.values()], names, context), folders: [...folders] }
}

/** Returns the prefixes of `key` that end before each match of `separator`. For `a/b.c` and a slash, the result is `['a']`. */
function getKeyPrefixes(key: string, prefix: string, separator: RegExp): string[] {
  const ends = [...key.slice(prefix.length).matchAll(separator)].map(({ index }) => prefix.length + index)
  return ends.filter((end) => end > prefix.length).map((end) => key.slice(0, end))
}

const PROBE_CONCURRENCY = 8

/** Returns `objects`, plus the keys in `names` that exist but were not listed. */
async function addUnlistedObjects(
  bucket: BucketClient,
  objects: readonly ListedBucketObject[],
  names: readonly string[],
  context: DriverContext,
): Promise<ListedBucketObject[]> {
  const known = new Set(objects.map(({ key }) => key))
  const candidates = [...new Set(names)].filter((name) => !known.has(name))
  const unlisted: ListedBucketObject[] = []
  for (let next = 0; next < candidates.length; next += PROBE_CONCURRENCY) {
    const found = await Promise.all(candidates.slice(next, next + PROBE_CONCURRENCY).map((key) => probeObject(bucket, key, context)))
    unlisted.push(...found.filter((one) => one !== undefined))
  }
  bucket.forgotten.count += unlisted.length
  bucket.forgotten.first ??= unlisted[0]?.key
  return [...objects, ...unlisted]
}

/** Uses GET, because some SeaweedFS versions answer HEAD with "not found" for these keys. A response without an ETag is a directory. */
async function probeObject(
  { call, client, name }: BucketClient,
  key: string,
  { signal }: DriverContext,
): Promise<ListedBucketObject | undefined> {
  const found = await ignoreMissingObject(
    call('look at', key, signal, () => client.send(new GetObjectCommand({ Bucket: name, Key: key }), { abortSignal: signal })),
  )
  ;(found?.Body as Readable | undefined)?.destroy()
  if (!found?.ETag || found.ETag === '""') return undefined
  const { ContentLength: size = 0, ETag, LastModified } = found
  return { key, size, etag: unquoteEtag(ETag), modified: LastModified?.toISOString() ?? '' }
}

const sortByKey = <T extends { key: string }>(keyed: readonly T[]): T[] => [...keyed].sort((one, other) => compareKeys(one.key, other.key))

/** Returns a warning if the store omitted objects from its listing. */
export const warnAboutUnlistedObjects = ({ title, forgotten: { count, first } }: BucketClient): string[] =>
  count === 0
    ? []
    : [
        `${title} left ${count} objects out of its listing, like ${JSON.stringify(first)}: they were found by asking for them, and are in the backup`,
      ]
