import { CopyObjectCommand } from '@aws-sdk/client-s3'
import { copyInParts, formatCopySource } from '../../storage/s3-copy.ts'
import type { BucketClient } from './client.ts'
import type { BucketObjectInfo } from './entries.ts'
import { unquoteEtag } from './listing.ts'
import { toRequestAttributes, type WrittenObject } from './put-object.ts'
import { getObjectTags } from './read-object.ts'

export interface ServerSideCopyOptions {
  from: BucketClient
  /** Receives the copy request. It must be in the same store as `from`, and its credentials must give access to both buckets. */
  to: BucketClient
  /** Larger objects are copied in parts of this size. */
  partBytes: number
  /** True if the given object info includes the tags. If false, a multipart copy fetches them. */
  tags: boolean
  signal: AbortSignal
  /** Called after each part. */
  onBytes(bytes: number): void
}

export interface ObjectVersionRef {
  key: string
  version: string | undefined
  /** If set, the copy fails unless the object has this ETag. This pins the content if there is no version ID. */
  etag?: string
}

/** Copies an object version within one store. The data does not pass through this worker. */
export async function copyObject(
  copying: ServerSideCopyOptions,
  original: ObjectVersionRef,
  key: string,
  kept: BucketObjectInfo,
): Promise<WrittenObject> {
  const { from, to, partBytes, tags, signal, onBytes } = copying
  const CopySource = formatCopySource(from.name, original.key, original.version)
  const source = { CopySource, ...(original.etag !== undefined && { CopySourceIfMatch: `"${original.etag}"` }) }
  if (kept.size > partBytes)
    return copyParts(copying, source, key, {
      ...kept,
      tags: tags ? kept.tags : await getObjectTags(from, original.key, original.version, signal),
    })
  // `CopyObject` copies the tags by default.
  const { Tagging: _, ...attributes } = toRequestAttributes(to, key, kept)
  const answer = await to.call('copy', key, signal, () =>
    to.client.send(new CopyObjectCommand({ ...attributes, ...source, MetadataDirective: 'REPLACE' }), { abortSignal: signal }),
  )
  onBytes(kept.size)
  return { etag: unquoteEtag(answer.CopyObjectResult?.ETag ?? ''), version: answer.VersionId }
}

async function copyParts(
  { to, partBytes, signal, onBytes }: ServerSideCopyOptions,
  source: { CopySource: string; CopySourceIfMatch?: string },
  key: string,
  kept: BucketObjectInfo,
): Promise<WrittenObject> {
  const { client } = to
  const call = <T>(what: string, ask: () => Promise<T>) => to.call(what, key, signal, ask)
  const create = toRequestAttributes(to, key, kept)
  const done = await copyInParts({ client, create, source, size: kept.size, partBytes, signal, call, onBytes })
  return { etag: unquoteEtag(done.ETag ?? ''), version: done.VersionId }
}
