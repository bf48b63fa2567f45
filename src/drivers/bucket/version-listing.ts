import { type ListObjectVersionsCommandOutput, ListObjectVersionsCommand } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { Bucket } from './client.ts'
import { compareKeys } from './entries.ts'
import { keyOf, type Listed, type Place, plainTag, requireOrder } from './listing.ts'

export interface Version extends Listed {
  version: string
  latest: boolean
  /** True for a delete marker, which has no data and no ETag. */
  deleted: boolean
}

/** Yields all versions, including delete markers, in key order and newest first within each key. */
export async function* listVersions(bucket: Bucket, { below = '', prefix }: Place, context: DriverContext): AsyncGenerator<Version> {
  const { signal, onProgress } = context
  let marker: { KeyMarker?: string; VersionIdMarker?: string } | undefined = {}
  let before: string | undefined
  let parts = 0
  while (marker) {
    const from: { KeyMarker?: string; VersionIdMarker?: string } = marker
    const page = await bucket.call('list the versions of', below + prefix || 'all keys', signal, () =>
      bucket.client.send(new ListObjectVersionsCommand({ Bucket: bucket.name, Prefix: below + prefix, EncodingType: 'url', ...from }), {
        abortSignal: signal,
      }),
    )
    for (const { key, ...version } of versionsOn(page)) {
      if (key !== before) requireOrder(bucket, before, key)
      before = key
      parts += 1
      yield { ...version, key: key.slice(below.length) }
    }
    onProgress({ phase: 'list versions', parts })
    marker = page.IsTruncated ? nextOf(page) : undefined
  }
}

const nextOf = (page: ListObjectVersionsCommandOutput) => ({
  KeyMarker: keyOf(page, page.NextKeyMarker ?? ''),
  ...(page.NextVersionIdMarker && { VersionIdMarker: page.NextVersionIdMarker }),
})

/** Merges the versions and delete markers of a page, which S3 returns as two sorted lists. */
function versionsOn(page: ListObjectVersionsCommandOutput): Version[] {
  const { Versions = [], DeleteMarkers = [] } = page
  const common = ({ Key = '', VersionId = '', LastModified, IsLatest = false }: (typeof DeleteMarkers)[number]) => ({
    key: keyOf(page, Key),
    version: VersionId,
    modified: LastModified?.toISOString() ?? '',
    latest: IsLatest,
  })
  const all = [
    ...Versions.map((one) => ({ ...common(one), size: one.Size ?? 0, etag: plainTag(one.ETag ?? ''), deleted: false })),
    ...DeleteMarkers.map((one) => ({ ...common(one), size: 0, etag: '', deleted: true })),
  ]
  return all.sort(
    (a, b) =>
      compareKeys(a.key, b.key) || Number(b.latest) - Number(a.latest) || (a.modified < b.modified ? 1 : a.modified > b.modified ? -1 : 0),
  )
}

export async function* byKey(versions: AsyncIterable<Version>) {
  let open: { key: string; versions: Map<string, Version> } | undefined
  for await (const version of versions) {
    if (open && open.key !== version.key) yield open
    if (open?.key !== version.key) open = { key: version.key, versions: new Map() }
    open?.versions.set(version.version, version)
  }
  if (open) yield open
}
