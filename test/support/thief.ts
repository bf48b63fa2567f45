/** A bucket with object lock on a real S3 server, and the ordinary S3 requests that a thief of its key can send. */
import {
  DeleteObjectCommand,
  GetObjectRetentionCommand,
  ListObjectsV2Command,
  ListObjectVersionsCommand,
  PutObjectCommand,
  PutObjectLockConfigurationCommand,
} from '@aws-sdk/client-s3'
import type { S3Endpoint } from '../../scripts/toolbox/s3.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createS3Client } from '../../src/repository/stores/s3/client.ts'

/** Creates a bucket with versioning. With `isLocked`, every version is locked for a day. */
export async function createVersionedBucket(server: S3Endpoint, Bucket: string, isLocked = true) {
  await server.createBucket(Bucket, { objectLock: true })
  const { endpoint, caFile } = server
  const options = { bucket: Bucket, region: 'us-east-1', prefix: '', endpoint, caFile, credentials: { ...server } }
  const client = createS3Client(options)
  const Rule = { DefaultRetention: { Mode: 'COMPLIANCE', Days: 1 } } as const
  if (isLocked)
    await client.send(
      new PutObjectLockConfigurationCommand({
        Bucket,
        ObjectLockConfiguration: { ObjectLockEnabled: 'Enabled', Rule },
      }),
    )
  const listKeys = async (Prefix = '') =>
    (await client.send(new ListObjectsV2Command({ Bucket, Prefix }))).Contents?.map(({ Key = '' }) => Key) ?? []
  return {
    options,
    listKeys,
    hide: (Key: string) => client.send(new DeleteObjectCommand({ Bucket, Key })),
    overwrite: (Key: string, Body: string | Buffer = 'marker') =>
      client.send(new PutObjectCommand({ Bucket, Key, Body, ChecksumAlgorithm: 'CRC32' })),
    listVersionIds: async () =>
      (await client.send(new ListObjectVersionsCommand({ Bucket }))).Versions?.map(
        ({ Key, VersionId }) => `${Key} ${VersionId}`,
      ) ?? [],
    getRetention: async (Key: string) => (await client.send(new GetObjectRetentionCommand({ Bucket, Key }))).Retention,
    close: () => client.destroy(),
  }
}

/**
 * Returns a time that is after every earlier write and before every later one, even if the server rounds its dates down
 * to seconds.
 */
export async function markTime(): Promise<string> {
  const next = Math.floor(Date.now() / 1000) * 1000 + 1000
  // The margin covers file systems, whose clock lags by a few milliseconds.
  await until(() => Date.now() > next + 50, { timeoutMs: 60_000, label: 'the next second' })
  return new Date(next - 1).toISOString()
}
