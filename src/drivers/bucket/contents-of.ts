import type { BucketAccess } from './client.ts'
import type { ObjectSource } from './contents.ts'
import { createCopySource } from './copied-contents.ts'
import { getRecordedCopyBucket } from './copies.ts'
import { createPackSource } from './extract.ts'
import type { BucketRestoreInput } from './indexed.ts'

/** Selects where a restore reads objects from: the `copyTo` bucket, or the packs in the repository. */
export function openObjectSource(origin: BucketAccess, point: BucketRestoreInput): ObjectSource {
  const copies = getRecordedCopyBucket(origin, point.manifest)
  return copies ? createCopySource(copies, point) : createPackSource(point)
}
