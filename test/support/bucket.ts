/** A bucket fixture on a real S3 server, with the contents of the sample but fewer photos. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import {
  DeleteBucketCommand,
  DeleteObjectCommand,
  GetObjectCommand,
  ListObjectVersionsCommand,
  S3Client,
} from '@aws-sdk/client-s3'
import { expect, vi } from 'vitest'
import {
  type BucketAccess,
  bucketContents,
  createShopClient,
  fillBucket,
  listOpenUploads,
  SHOP_BUCKET,
} from '../../scripts/sources/bucket.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { bucketSource } from '../../src/drivers/bucket/config.ts'
import { driver as bucketDriver } from '../../src/drivers/bucket/driver.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { DriverRestoreOptions, UserDefinedCheck } from '../../src/driver-kit/job.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, openRepository, openTestSource } from '../conformance/driver.ts'

export interface Shop {
  access: BucketAccess
  client: S3Client
  driver(more?: object): Source
  contents(bucket?: string, below?: string): Promise<string>
  /** Returns the contents of one object. */
  text(key: string, bucket?: string): Promise<string>
  createBucket(name: string): Promise<void>
  /** Deletes the bucket and all object versions. Returns the number of versions and delete markers. */
  removeBucket(name: string): Promise<number>
  leftovers(): Promise<string[]>
  scratchRoot: string
  close(): Promise<void>
}

export function driverOn(access: BucketAccess, more: object): Source {
  const { endpoint, caFile, ...keys } = access
  const config = bucketSource.parse({
    driver: 'bucket',
    repository: 'hot',
    bucket: SHOP_BUCKET,
    endpoint,
    ...(caFile !== undefined && { caFile }),
    accessKeyId: 'accessKeyId',
    secretAccessKey: 'secretAccessKey',
    segmentSize: '1MB',
    ...more,
  })
  // References with the prefix `other ` resolve to the same values, but the driver treats them as different
  // credentials.
  const secret = async (reference: string) => keys[reference.replace('other ', '') as keyof typeof keys]
  return openTestSource(bucketDriver, config, { secret })
}

interface Stage {
  access: BucketAccess
  createBucket(name: string): Promise<void>
  stop(): Promise<void>
}

async function realServer(): Promise<Stage> {
  const server = await startS3()
  const { endpoint, caFile, accessKeyId, secretAccessKey } = server
  return {
    access: { endpoint, caFile, accessKeyId, secretAccessKey },
    createBucket: (name) => server.createBucket(name),
    stop: server.stop,
  }
}

export async function openShop(photos = 12): Promise<Shop> {
  const { access, createBucket, stop } = await realServer()
  await createBucket(SHOP_BUCKET)
  const client = createShopClient(access)
  // The large object exceeds both the segment size and the 1 MiB limit up to which the driver buffers an object in
  // memory.
  await fillBucket(client, { photos, largeBytes: 1_100_000 })
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  return {
    access,
    client,
    driver: (more = {}) => driverOn(access, more),
    contents: (bucket, below) => bucketContents(client, bucket, below),
    text: async (Key, Bucket = SHOP_BUCKET) =>
      (await (await client.send(new GetObjectCommand({ Bucket, Key }))).Body?.transformToString()) ?? '',
    createBucket,
    removeBucket: (name) => removeBucket(client, name),
    leftovers: () => listOpenUploads(client),
    scratchRoot,
    async close() {
      client.destroy()
      await stop()
      await rm(scratchRoot, { recursive: true, force: true })
    },
  }
}

async function removeBucket(client: S3Client, Bucket: string): Promise<number> {
  const { Versions = [], DeleteMarkers = [] } = await client.send(new ListObjectVersionsCommand({ Bucket }))
  const all = [...Versions, ...DeleteMarkers]
  for (const { Key, VersionId } of all) await client.send(new DeleteObjectCommand({ Bucket, Key, VersionId }))
  await client.send(new DeleteBucketCommand({ Bucket }))
  return all.length
}

/** Opens the sample bucket and a repository for its recovery points. */
export async function openBench(photos?: number) {
  const shop = await openShop(photos)
  const repository = await openRepository()
  const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const request = (manifest: Manifest, options: DriverRestoreOptions = {}, context = contextFor()) => ({
    context,
    manifest,
    artifacts: source(),
    dir: join(shop.scratchRoot, 'in-place'),
    options,
  })
  return {
    shop,
    repository,
    source,
    request,
    /** Restores a recovery point to files, and expects a verification at depth `full` to pass. */
    async expectVerified(driver: Source, manifest: Manifest, checks: UserDefinedCheck[] = []) {
      const dir = join(shop.scratchRoot, 'verification')
      const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
      expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks }))).toEqual([])
      await driver.destroy({ dir })
    },
    /** Restores in place with the same steps as the workflow: check, stage, commit. */
    async restoreInPlace({ inPlace: live }: Source, manifest: Manifest, options: DriverRestoreOptions = {}) {
      if (!live) throw new Error('no live restore')
      const confirm = await live.fingerprint(contextFor(), options)
      await live.check(request(manifest, options), confirm)
      const { staged } = await live.stage(request(manifest, options))
      return live.commit(request(manifest, options), confirm, staged)
    },
    async close() {
      await shop.close()
      await rm(repository.dir, { recursive: true, force: true })
    },
  }
}
export type Bench = Awaited<ReturnType<typeof openBench>>

/**
 * Runs `work`, and returns the sorted keys that it downloaded. `beforeRequest` runs before each request for an object.
 */
export async function recordDownloads<T>(work: () => Promise<T>, beforeRequest?: (key: string) => Promise<void>) {
  const downloaded: string[] = []
  const { send } = S3Client.prototype
  const spy = vi.spyOn(S3Client.prototype, 'send').mockImplementation(async function (
    this: S3Client,
    ...args: unknown[]
  ) {
    const { Key } = (args[0] as GetObjectCommand).input
    if (Key) await beforeRequest?.(Key)
    if (Key && args[0] instanceof GetObjectCommand) downloaded.push(Key)
    return Reflect.apply(send, this, args)
  })
  try {
    return { result: await work(), downloaded: downloaded.sort() }
  } finally {
    spy.mockRestore()
  }
}
