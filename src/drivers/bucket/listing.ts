/** Lists the objects and object versions of a bucket in key order, with workarounds for SeaweedFS. */
import type { Readable } from 'node:stream'
import { GetObjectCommand, ListObjectVersionsCommand, type ListObjectVersionsCommandOutput } from '@aws-sdk/client-s3'
import { errors } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type BucketClient, decodeKey, type ListedBucketObject, type ListingPage, listPages, unquoteEtag } from './client.ts'
import { compareKeys } from './object-index.ts'
import { ignoreMissingObject } from './read-object.ts'

/** Selects the keys that start with `below + prefix`. Listings return them without `below`. */
export interface KeyRange {
  below?: string
  prefix: string
}

/** Yields the current objects in key order. Keys whose current version is a delete marker are not included. */
export async function* listObjects(
  bucket: BucketClient,
  { below = '', prefix }: KeyRange,
  context: DriverContext,
): AsyncGenerator<ListedBucketObject> {
  let previousKey: string | undefined
  let parts = 0
  for await (const page of listSortedPages(bucket, below + prefix, context)) {
    for (const { key, ...facts } of page) {
      requireKeyOrder(bucket, previousKey, key)
      previousKey = key
      parts += 1
      yield { ...facts, key: key.slice(below.length) }
    }
    context.onProgress({ phase: 'list', parts })
  }
}

/** Switches to the SeaweedFS workaround if the first response identifies the store as SeaweedFS. */
async function* listSortedPages(bucket: BucketClient, prefix: string, context: DriverContext): AsyncGenerator<ListedBucketObject[]> {
  for await (const page of listPages(bucket, { prefix }, context)) {
    if (/seaweedfs/i.test(bucket.server)) return yield* listSeaweedFs(bucket, prefix, context, page)
    yield page.objects
  }
}

/**
 * Throws SOURCE_UNFIT if keys are not in byte order. Every comparison of a listing with an index relies on this order, and would treat a
 * misplaced key as deleted.
 */
function requireKeyOrder(bucket: BucketClient, previousKey: string | undefined, key: string): void {
  if (previousKey === undefined || compareKeys(previousKey, key) < 0) return
  throw errors.sourceUnfit(
    `Cannot back up ${bucket.title}: it does not list its keys in byte order (${JSON.stringify(key)} comes after ${JSON.stringify(previousKey)})`,
    {
      object: key,
      next: 'use a general purpose bucket, not a directory bucket; if it is SeaweedFS behind a proxy, let its header Server pass',
    },
  )
}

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
async function* listSeaweedFs(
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

export interface ListedVersion extends ListedBucketObject {
  version: string
  latest: boolean
  /** True for a delete marker, which has no data and no ETag. */
  deleted: boolean
}

/** Yields all versions, including delete markers, in key order and newest first within each key. */
export async function* listVersions(
  bucket: BucketClient,
  { below = '', prefix }: KeyRange,
  context: DriverContext,
): AsyncGenerator<ListedVersion> {
  const { signal, onProgress } = context
  let marker: { KeyMarker?: string; VersionIdMarker?: string } | undefined = {}
  let previousKey: string | undefined
  let parts = 0
  while (marker) {
    const from: { KeyMarker?: string; VersionIdMarker?: string } = marker
    const page = await bucket.call('list the versions of', below + prefix || 'all keys', signal, () =>
      bucket.client.send(new ListObjectVersionsCommand({ Bucket: bucket.name, Prefix: below + prefix, EncodingType: 'url', ...from }), {
        abortSignal: signal,
      }),
    )
    for (const { key, ...version } of mergePageVersions(page)) {
      if (key !== previousKey) requireKeyOrder(bucket, previousKey, key)
      previousKey = key
      parts += 1
      yield { ...version, key: key.slice(below.length) }
    }
    onProgress({ phase: 'list versions', parts })
    marker = page.IsTruncated ? getNextMarker(page) : undefined
  }
}

const getNextMarker = (page: ListObjectVersionsCommandOutput) => ({
  KeyMarker: decodeKey(page, page.NextKeyMarker ?? ''),
  ...(page.NextVersionIdMarker && { VersionIdMarker: page.NextVersionIdMarker }),
})

/** Merges the versions and delete markers of a page, which S3 returns as two sorted lists. */
function mergePageVersions(page: ListObjectVersionsCommandOutput): ListedVersion[] {
  const { Versions = [], DeleteMarkers = [] } = page
  const common = ({ Key = '', VersionId = '', LastModified, IsLatest = false }: (typeof DeleteMarkers)[number]) => ({
    key: decodeKey(page, Key),
    version: VersionId,
    modified: LastModified?.toISOString() ?? '',
    latest: IsLatest,
  })
  const all = [
    ...Versions.map((one) => ({ ...common(one), size: one.Size ?? 0, etag: unquoteEtag(one.ETag ?? ''), deleted: false })),
    ...DeleteMarkers.map((one) => ({ ...common(one), size: 0, etag: '', deleted: true })),
  ]
  return all.sort(
    (a, b) =>
      compareKeys(a.key, b.key) || Number(b.latest) - Number(a.latest) || (a.modified < b.modified ? 1 : a.modified > b.modified ? -1 : 0),
  )
}

export async function* groupVersionsByKey(versions: AsyncIterable<ListedVersion>) {
  let open: { key: string; versions: Map<string, ListedVersion> } | undefined
  for await (const version of versions) {
    if (open && open.key !== version.key) yield open
    if (open?.key !== version.key) open = { key: version.key, versions: new Map() }
    open?.versions.set(version.version, version)
  }
  if (open) yield open
}
