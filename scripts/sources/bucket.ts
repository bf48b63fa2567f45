/**
 * Sample source: a versioned bucket on its own S3 server, with photos that have metadata and tags, and one large
 * object.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import {
  DeleteObjectCommand,
  GetObjectCommand,
  GetObjectTaggingCommand,
  ListMultipartUploadsCommand,
  ListObjectsV2Command,
  PutBucketVersioningCommand,
  PutObjectCommand,
  type S3Client,
} from '@aws-sdk/client-s3'
import { blake3 } from '@napi-rs/blake-hash'
import { createS3Client } from '../../src/repository/stores/s3/client.ts'
import { type S3Server, startS3 } from '../toolbox/s3.ts'
import type { OpenSample } from './sample.ts'

export const SHOP_BUCKET = 'shop'

export type BucketAccess = Pick<S3Server, 'endpoint' | 'caFile' | 'accessKeyId' | 'secretAccessKey'>

export function createShopClient({ endpoint, caFile, ...credentials }: BucketAccess): S3Client {
  return createS3Client({
    bucket: SHOP_BUCKET,
    region: 'us-east-1',
    prefix: '',
    endpoint,
    credentials,
    ...(caFile !== undefined && { caFile }),
  })
}

export interface ObjectContent {
  body: string | Buffer
  type?: string
  metadata?: Record<string, string>
  tags?: string
}

export async function putObject(
  client: S3Client,
  Key: string,
  { body, type, metadata, tags }: ObjectContent,
  Bucket = SHOP_BUCKET,
): Promise<void> {
  await client.send(
    new PutObjectCommand({
      Bucket,
      Key,
      Body: Buffer.from(body),
      ...(type !== undefined && { ContentType: type }),
      ...(metadata && { Metadata: metadata }),
      ...(tags !== undefined && { Tagging: tags }),
    }),
  )
}

export async function listKeys(client: S3Client, Bucket = SHOP_BUCKET): Promise<string[]> {
  const keys: string[] = []
  let token: string | undefined
  do {
    const page = await client.send(
      new ListObjectsV2Command({
        Bucket,
        EncodingType: 'url',
        ...(token !== undefined && { ContinuationToken: token }),
      }),
    )
    keys.push(
      ...(page.Contents ?? []).map(({ Key = '' }) =>
        page.EncodingType === 'url' ? decodeURIComponent(Key.replaceAll('+', ' ')) : Key,
      ),
    )
    token = page.NextContinuationToken
  } while (token !== undefined)
  return keys
}

/**
 * Returns one line per object with its key, size, digest, content type, metadata and tags. If `prefix` is set, lists
 * only the keys under it and strips it.
 */
export async function bucketContents(client: S3Client, Bucket = SHOP_BUCKET, prefix = ''): Promise<string> {
  const lines: string[] = []
  for (const Key of await listKeys(client, Bucket)) {
    if (!Key.startsWith(prefix)) continue
    const at = { Bucket, Key }
    const object = await client.send(new GetObjectCommand(at))
    const bytes = (await object.Body?.transformToByteArray()) ?? new Uint8Array()
    const { TagSet = [] } = await client.send(new GetObjectTaggingCommand(at))
    const tags = TagSet.map((tag) => `${tag.Key}=${tag.Value}`).sort()
    const metadata = Object.entries(object.Metadata ?? {}).sort()
    lines.push(
      JSON.stringify([
        Key.slice(prefix.length),
        bytes.length,
        blake3(bytes).toString('hex'),
        object.ContentType,
        metadata,
        tags,
      ]),
    )
  }
  return lines.join('\n')
}

export async function fillBucket(client: S3Client, { photos = 40, largeBytes = 3_000_000 } = {}): Promise<void> {
  await client.send(
    new PutBucketVersioningCommand({ Bucket: SHOP_BUCKET, VersioningConfiguration: { Status: 'Enabled' } }),
  )
  for (let number = 0; number < photos; number += 1)
    await putObject(client, `photos/${number % 4}/${String(number).padStart(4, '0')}.jpg`, {
      body: `photo ${number} `.repeat(50 * number),
      type: 'image/jpeg',
      metadata: { camera: `model-${number % 3}` },
      tags: `album=${number % 4}`,
    })
  await putObject(client, 'photos/large.bin', {
    body: Buffer.alloc(largeBytes, 'large object '),
    type: 'application/octet-stream',
  })
  await putObject(client, 'readme.txt', { body: 'a shop', type: 'text/plain' })
  // Leaves a delete marker as the newest version, which must not count as an object.
  await putObject(client, 'gone.txt', { body: 'gone' })
  await client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key: 'gone.txt' }))
}

export async function listOpenUploads(client: S3Client): Promise<string[]> {
  const { Uploads = [] } = await client.send(new ListMultipartUploadsCommand({ Bucket: SHOP_BUCKET }))
  return Uploads.map(({ Key = '' }) => `upload of ${Key}`)
}

export const openBucketSample: OpenSample = async (dir) => {
  const folder = join(dir, 's3')
  await mkdir(folder, { recursive: true })
  const server = await startS3({ dir: folder })
  await server.createBucket(SHOP_BUCKET)
  const { endpoint, caFile, accessKeyId, secretAccessKey } = server
  const client = createShopClient({ endpoint, caFile, accessKeyId, secretAccessKey })
  await fillBucket(client)
  return {
    driver: 'bucket',
    config: {
      bucket: SHOP_BUCKET,
      endpoint: server.endpoint,
      ...(server.caFile !== undefined && { caFile: server.caFile }),
      accessKeyId: '${env:SHOP_S3_KEY}',
      secretAccessKey: '${env:SHOP_S3_SECRET}',
      segmentSize: '1MB',
      verify: { checks: [{ key: 'readme.txt', text: 'a shop' }] },
    },
    env: { SHOP_S3_KEY: server.accessKeyId, SHOP_S3_SECRET: server.secretAccessKey },
    contents: () => bucketContents(client),
    async change() {
      await putObject(client, 'readme.txt', { body: 'another shop' })
      await putObject(client, 'photos/new.jpg', { body: 'new' })
    },
    async destroy() {
      for (const Key of await listKeys(client)) await client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key }))
      await putObject(client, 'first.txt', { body: 'written after the loss' })
    },
    leftovers: () => listOpenUploads(client),
    async close() {
      client.destroy()
      await server.stop()
    },
  }
}
