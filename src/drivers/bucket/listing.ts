/** Lists the objects and object versions of a bucket in key order, with workarounds for SeaweedFS. */
import type { Readable } from 'node:stream'
import {
  GetObjectCommand,
  ListObjectsV2Command,
  ListObjectVersionsCommand,
  type ListObjectVersionsCommandOutput,
} from '@aws-sdk/client-s3'
import { errors } from '../../core/errors.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import {
  canListAfterAnyKey,
  decodeListedKey,
  hasMoreObjects,
  INCOMPLETE_LISTING_ADVICE,
  readObjectPages,
  readVersionPages,
} from '../../repository/stores/s3/pages.ts'
import { type BucketClient, ignoreMissingObject, isSeaweedFs, unquoteEtag } from './client.ts'
import { compareKeys, type ListedObject } from './object-index.ts'

/**
 * Yields the current objects below the configured prefix in key order. Keys whose current version is a delete marker
 * are not included.
 *
 * @throws SOURCE_UNFIT if the store lists in another order.
 */
export const listObjects = (bucket: BucketClient): AsyncGenerator<ListedObject> => listInKeyOrder(bucket, false)

/**
 * Like {@link listObjects}, but sorts the listing of a store with another order in memory. A restore must work on any
 * store, and checks afterwards that all its objects are listed. A backup could not notice an object that is left out.
 */
export const listDestination = (bucket: BucketClient): AsyncGenerator<ListedObject> => listInKeyOrder(bucket, true)

async function* listInKeyOrder(bucket: BucketClient, acceptsAnyOrder: boolean): AsyncGenerator<ListedObject> {
  let previousKey: string | undefined
  let parts = 0
  for await (const page of listSortedPages(bucket, bucket.keyPrefix + bucket.config.prefix, acceptsAnyOrder)) {
    for (const object of page) {
      requireKeyOrder(bucket, previousKey, object.key)
      previousKey = object.key
      parts += 1
      yield { ...object, key: object.key.slice(bucket.keyPrefix.length) }
    }
    bucket.onProgress({ phase: 'list', parts })
  }
}

/**
 * Yields the pages of a bucket listing in key order. Switches to the SeaweedFS workaround if the first response
 * identifies the store as SeaweedFS.
 */
async function* listSortedPages(
  bucket: BucketClient,
  prefix: string,
  acceptsAnyOrder: boolean,
): AsyncGenerator<ListedObject[]> {
  const unsorted = new Map<string, ListedObject>()
  let needsSorting: boolean | undefined
  for await (const page of listPages(bucket, prefix)) {
    if (isSeaweedFs(bucket)) return yield* listSeaweedFs(bucket, prefix, page)
    needsSorting ??= acceptsAnyOrder && !(await hasKeyOrder(bucket, prefix, page))
    if (needsSorting) for (const object of page.objects) unsorted.set(object.key, object)
    yield needsSorting ? [] : page.objects
  }
  if (needsSorting) yield sortByKey([...unsorted.values()])
}

/** Returns true if a store lists in key order, judging by its first page and, if more pages follow, by a test. */
async function hasKeyOrder(
  { name, send }: BucketClient,
  Prefix: string,
  { objects, isLast }: ListingPage,
): Promise<boolean> {
  if (sortByKey(objects).some((object, index) => object !== objects[index])) return false
  const request = (fields: object) =>
    send(
      'list',
      Prefix || 'all keys',
      new ListObjectsV2Command({ Bucket: name, Prefix, EncodingType: 'url', ...fields }),
    )
  return isLast || canListAfterAnyKey(Prefix, request)
}

interface ListingPage {
  objects: ListedObject[]
  /**
   * The common key prefixes up to the next slash, which act as subdirectories. Empty unless the request has a
   * delimiter.
   */
  folders: string[]
  isLast: boolean
}

/** Yields the pages of a `ListObjectsV2` listing in the order that the store returns them. */
async function* listPages(bucket: BucketClient, Prefix: string, Delimiter?: '/'): AsyncGenerator<ListingPage> {
  // Keys are URL-encoded, because they may contain characters that XML cannot represent.
  const input = { Bucket: bucket.name, Prefix, Delimiter, EncodingType: 'url' } as const
  const request = (position: object) =>
    bucket.send('list', Prefix || 'all keys', new ListObjectsV2Command({ ...input, ...position }))
  for await (const page of readObjectPages({ request, createError: incompleteListingError(bucket) }))
    yield {
      objects: (page.Contents ?? []).map((item) => toListedObject(decodeListedKey(page, item.Key), item)),
      folders: (page.CommonPrefixes ?? []).map((item) => decodeListedKey(page, item.Prefix)),
      isLast: !hasMoreObjects(page),
    }
}

const incompleteListingError =
  ({ title }: BucketClient) =>
  (reason: string) =>
    errors.sourceUnfit(`Cannot list ${title}: ${reason}`, { object: title, next: INCOMPLETE_LISTING_ADVICE })

function toListedObject(
  key: string,
  { Size = 0, ETag, LastModified }: { Size?: number; ETag?: string; LastModified?: Date },
): ListedObject {
  return { key, size: Size, etag: unquoteEtag(ETag), modified: LastModified?.toISOString() ?? '' }
}

/**
 * Throws SOURCE_UNFIT if keys are not in byte order. Every comparison of a listing with an index relies on this order,
 * and would treat a misplaced key as deleted.
 */
function requireKeyOrder(bucket: BucketClient, previousKey: string | undefined, key: string): void {
  if (previousKey === undefined || compareKeys(previousKey, key) < 0) return
  throw errors.sourceUnfit(
    `Cannot back up ${bucket.title}: it does not list its keys in byte order (${JSON.stringify(key)} comes after ${JSON.stringify(previousKey)})`,
    {
      object: key,
      next: 'use a general purpose bucket, not a directory bucket. For rclone, back up its folder with the driver files. If a proxy is in front of SeaweedFS, make it forward the Server header',
    },
  )
}

/**
 * Number of keys in a full listing page. SeaweedFS may have more keys after a full page, even if the page is marked as
 * the last.
 */
const FULL_PAGE_SIZE = 1000

/**
 * Lists a SeaweedFS bucket in byte order.
 *
 * SeaweedFS stores keys as files in directories and lists them in directory order: `q/a` before `q-x`. It may also omit
 * a key that is a prefix of other keys, such as `q`. So each directory is listed separately, sorted here, and probed
 * for omitted keys. Memory use depends on the size of each directory, not of the whole subtree.
 *
 * @param first - The first page of the listing, if the caller has already fetched it.
 */
async function* listSeaweedFs(
  bucket: BucketClient,
  prefix: string,
  first?: ListingPage,
): AsyncGenerator<ListedObject[]> {
  const page: ListingPage | undefined = first ?? (await listPages(bucket, prefix).next()).value
  if (!page) return
  if (page.isLast && page.objects.length < FULL_PAGE_SIZE) {
    const names = page.objects.flatMap(({ key }) => getKeyPrefixes(key, prefix, /\//g))
    return yield sortByKey(await addUnlistedObjects(bucket, page.objects, names))
  }
  const { objects, folders } = await listDirectory(bucket, prefix)
  const known = new Map(objects.map((object) => [object.key, object]))
  let ready: ListedObject[] = []
  for (const { key } of sortByKey([...objects, ...folders.map((folder) => ({ key: folder }))])) {
    const object = known.get(key)
    if (object) ready.push(object)
    else {
      yield ready
      ready = []
      yield* listSeaweedFs(bucket, key)
    }
  }
  yield ready
}

async function listDirectory(
  bucket: BucketClient,
  prefix: string,
): Promise<{ objects: ListedObject[]; folders: string[] }> {
  const objects = new Map<string, ListedObject>()
  const folders = new Set<string>()
  const names: string[] = []
  for await (const page of listPages(bucket, prefix, '/')) {
    for (const object of page.objects) objects.set(object.key, object)
    for (const folder of page.folders) folders.add(folder)
    // At a page boundary, also probe the prefixes of the last key that end before a character from space to slash. Such
    // a key can sort before the name under which SeaweedFS stores the versions of that prefix.
    const last = sortByKey([...page.objects, ...page.folders.map((key) => ({ key }))]).at(-1)
    if (!page.isLast && last) names.push(...getKeyPrefixes(last.key, prefix, /[ -/]/g))
  }
  names.push(...[...folders].map((folder) => folder.slice(0, -1)))
  return { objects: await addUnlistedObjects(bucket, [...objects.values()], names), folders: [...folders] }
}

/**
 * Returns the prefixes of `key` that end before each match of `separator`. For `a/b.c` and a slash, the result is
 * `['a']`.
 */
function getKeyPrefixes(key: string, prefix: string, separator: RegExp): string[] {
  const ends = [...key.slice(prefix.length).matchAll(separator)].map(({ index }) => prefix.length + index)
  return ends.filter((end) => end > prefix.length).map((end) => key.slice(0, end))
}

const PROBE_CONCURRENCY = 8

/**
 * Completes a SeaweedFS listing, which can omit existing objects. Looks up each key of `names` that is missing from
 * `objects`, and returns `objects` plus the objects found.
 */
async function addUnlistedObjects(
  bucket: BucketClient,
  objects: readonly ListedObject[],
  names: readonly string[],
): Promise<ListedObject[]> {
  const known = new Set(objects.map(({ key }) => key))
  const candidates = [...new Set(names)].filter((name) => !known.has(name))
  const probed = await mapConcurrently(candidates, (key) => probeObject(bucket, key), PROBE_CONCURRENCY)
  const unlisted = probed.filter((object) => object !== undefined)
  bucket.unlisted.count += unlisted.length
  bucket.unlisted.firstKey ??= unlisted[0]?.key
  return [...objects, ...unlisted]
}

/**
 * Looks up one object that SeaweedFS may have left out of a listing. Uses GET, because some SeaweedFS versions answer
 * HEAD with "not found" for such keys. A response without an ETag denotes a directory, and counts as missing.
 */
async function probeObject({ name, send }: BucketClient, key: string): Promise<ListedObject | undefined> {
  const found = await ignoreMissingObject(send('check', key, new GetObjectCommand({ Bucket: name, Key: key })))
  ;(found?.Body as Readable | undefined)?.destroy()
  return found && unquoteEtag(found.ETag) !== ''
    ? toListedObject(key, { ...found, Size: found.ContentLength })
    : undefined
}

const sortByKey = <T extends { key: string }>(items: readonly T[]): T[] =>
  items.toSorted((a, b) => compareKeys(a.key, b.key))

/** Returns a warning if the store omitted objects from its listing. */
export function warnAboutUnlistedObjects({ title, unlisted: { count, firstKey } }: BucketClient): Warning[] {
  if (count === 0) return []
  const omission = `${title} left ${count} objects out of its listing, like ${JSON.stringify(firstKey)}`
  return toWarnings('source-damaged', `${omission}: they were requested by key, and are in the backup`)
}

export interface ListedVersion extends ListedObject {
  version: string
  isLatest: boolean
  /** True for a delete marker, which has no data and no ETag. */
  isDeleted: boolean
}

/**
 * Yields all versions below the configured prefix, including delete markers, in key order and newest first within each
 * key.
 */
export async function* listVersions(bucket: BucketClient): AsyncGenerator<ListedVersion> {
  const Prefix = bucket.keyPrefix + bucket.config.prefix
  const input = { Bucket: bucket.name, Prefix, EncodingType: 'url' } as const
  const request = (marker: object) =>
    bucket.send('list the versions of', Prefix || 'all keys', new ListObjectVersionsCommand({ ...input, ...marker }))
  let previousKey: string | undefined
  let parts = 0
  for await (const page of readVersionPages({ request, createError: incompleteListingError(bucket) })) {
    for (const { key, ...version } of mergePageVersions(page)) {
      if (key !== previousKey) requireKeyOrder(bucket, previousKey, key)
      previousKey = key
      parts += 1
      yield { ...version, key: key.slice(bucket.keyPrefix.length) }
    }
    bucket.onProgress({ phase: 'list versions', parts })
  }
}

/** Merges the versions and delete markers of a page, which S3 returns as two sorted lists. */
function mergePageVersions(page: ListObjectVersionsCommandOutput): ListedVersion[] {
  const { Versions = [], DeleteMarkers = [] } = page
  const all = [...Versions, ...DeleteMarkers].map((item, index) => ({
    ...toListedObject(decodeListedKey(page, item.Key), item),
    version: item.VersionId ?? '',
    isLatest: item.IsLatest ?? false,
    isDeleted: index >= Versions.length,
  }))
  return all.sort(
    (a, b) =>
      compareKeys(a.key, b.key) || Number(b.isLatest) - Number(a.isLatest) || compareKeys(b.modified, a.modified),
  )
}

/** Groups a sorted listing of object versions by key. Each group maps version IDs to versions. */
export async function* groupVersionsByKey(versions: AsyncIterable<ListedVersion>) {
  let group: { key: string; versions: Map<string, ListedVersion> } | undefined
  for await (const version of versions) {
    if (group?.key !== version.key) {
      if (group) yield group
      group = { key: version.key, versions: new Map() }
    }
    group.versions.set(version.version, version)
  }
  if (group) yield group
}
