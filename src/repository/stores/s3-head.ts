/** Reads the metadata of S3 objects: size, checksum, lock, storage class and retrieval state. */
import { HeadObjectCommand, type HeadObjectCommandOutput } from '@aws-sdk/client-s3'
import { isArchiveClass } from '../../core/storage-classes.ts'
import { parseS3Error } from './s3-client.ts'
import type { S3Context } from './s3-upload.ts'
import type { ObjectInfo } from './store.ts'

export async function headS3Object(
  { client, bucket, full, problem }: Pick<S3Context, 'client' | 'bucket' | 'full' | 'problem'>,
  key: string,
): Promise<HeadObjectCommandOutput | undefined> {
  try {
    return await client.send(new HeadObjectCommand({ Bucket: bucket, Key: full(key), ChecksumMode: 'ENABLED' }))
  } catch (error) {
    if (parseS3Error(error).status === 404) return undefined
    throw problem(error, 'check', key)
  }
}

export function toObjectInfo(key: string, found: HeadObjectCommandOutput): ObjectInfo {
  const crc32 = getFullObjectCrc32(found)
  return {
    key,
    size: found.ContentLength ?? 0,
    modified: found.LastModified ?? new Date(0),
    ...(crc32 ? { crc32 } : {}),
    ...(found.ObjectLockRetainUntilDate ? { retainUntil: found.ObjectLockRetainUntilDate } : {}),
    ...toStorageClassField(found.StorageClass),
    ...(isArchiveClass(found.StorageClass) ? { retrieve: parseRetrievalState(found.Restore) } : {}),
  }
}

/** Omits the STANDARD class, because S3 reports it in listings but not in HEAD responses. */
export const toStorageClassField = (storageClass: string | undefined): Pick<ObjectInfo, 'storageClass'> =>
  storageClass && storageClass !== 'STANDARD' ? { storageClass } : {}

/** Ignores composite checksums (such as "…-3"), which are computed from the part checksums and not from the whole object. */
function getFullObjectCrc32({ ChecksumType, ChecksumCRC32 }: HeadObjectCommandOutput): string | undefined {
  return ChecksumType === 'COMPOSITE' || ChecksumCRC32?.includes('-') ? undefined : ChecksumCRC32
}

const parseRetrievalState = (restoreHeader: string | undefined): NonNullable<ObjectInfo['retrieve']> =>
  restoreHeader === undefined ? 'none' : restoreHeader.includes('ongoing-request="false"') ? 'readable' : 'asked'

export function isLocked(found: HeadObjectCommandOutput): boolean {
  const until = found.ObjectLockRetainUntilDate
  return found.ObjectLockLegalHoldStatus === 'ON' || (until !== undefined && until > new Date())
}
