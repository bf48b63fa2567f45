/**
 * Create-only writes on stores that ignore `If-None-Match`, such as Garage 2.2. A check before the write protects existing objects,
 * and a read after it detects a later writer. Two writers that pass the check at the same moment can still both succeed.
 */
import { GetObjectCommand, HeadObjectCommand, type HeadObjectCommandOutput } from '@aws-sdk/client-s3'
import { parseS3Error } from './s3-errors.ts'
import type { S3Context } from './s3-upload.ts'

/**
 * Returns true if an object exists at the key. Returns false without a request if the store is trusted to refuse the write.
 *
 * With `isOverwritten`, this emulates create-only writes on stores that ignore `If-None-Match`, such as Garage 2.2. Two writers that pass
 * this check at the same moment can still both succeed.
 */
export async function isKeyTaken(context: S3Context, key: string): Promise<boolean> {
  return context.checksCreateOnly && (await headWithoutChecksum(context, key)) !== undefined
}

/** Returns true if another writer has replaced the object that was just written with `body`, for which the store returned `etag`. */
export async function isOverwritten(context: S3Context, key: string, body: Buffer, etag: string | undefined): Promise<boolean> {
  if (!context.checksCreateOnly) return false
  const found = await headWithoutChecksum(context, key)
  if (!found || (etag !== undefined && found.ETag === etag)) return false
  // Proxies can change the form of an ETag, so compare the content to be sure.
  const { Body } = await context.client.send(new GetObjectCommand({ Bucket: context.bucket, Key: context.full(key) }))
  return !body.equals((await Body?.transformToByteArray()) ?? Buffer.alloc(0))
}

/** Sends HEAD without requesting a checksum. A HEAD response has no body, so a store could not explain that it rejects the header. */
async function headWithoutChecksum(
  { client, bucket, full, problem }: S3Context,
  key: string,
): Promise<HeadObjectCommandOutput | undefined> {
  return client.send(new HeadObjectCommand({ Bucket: bucket, Key: full(key) })).catch((error: unknown) => {
    if (parseS3Error(error).status === 404) return undefined
    throw problem(error, 'write', key)
  })
}
