import { type ListObjectVersionsCommandOutput, ListObjectVersionsCommand } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { BucketClient } from './client.ts'
import { compareKeys } from './entries.ts'
import { decodeKey, type ListedBucketObject, type KeyRange, unquoteEtag, requireKeyOrder } from './listing.ts'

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
