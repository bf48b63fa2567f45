import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import {
  DeleteObjectCommand,
  HeadObjectCommand,
  ListObjectVersionsCommand,
  PutBucketVersioningCommand,
  PutObjectTaggingCommand,
} from '@aws-sdk/client-s3'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { listKeys, putObject, SHOP_BUCKET } from '../../../scripts/sources/bucket.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { UserDefinedCheck } from '../../../src/driver-kit/job.ts'
import { keyToPath } from '../../../src/drivers/bucket/restore.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { type Bench, openBench } from '../../support/bucket.ts'

const DR = 'shop-dr'
let bench: Bench
let shop: Bench['shop']

const versioned = (Bucket: string, Status: 'Enabled' | 'Suspended' = 'Enabled') =>
  shop.client.send(new PutBucketVersioningCommand({ Bucket, VersioningConfiguration: { Status } }))
const remove = (Key: string, VersionId?: string, Bucket = SHOP_BUCKET) =>
  shop.client.send(new DeleteObjectCommand({ Bucket, Key, ...(VersionId !== undefined && { VersionId }) }))
const versionsOf = async (prefix: string) => {
  const { Versions = [], DeleteMarkers = [] } = await shop.client.send(
    new ListObjectVersionsCommand({ Bucket: DR, Prefix: prefix }),
  )
  return {
    versions: Versions.length,
    markers: DeleteMarkers.length,
    ids: Versions.map(({ VersionId = '' }) => VersionId),
  }
}
const incremental = (driver: Source, base: Manifest) =>
  takePoint(driver, bench.repository, { ...nextRequest(), kind: 'incremental', base, baseSource: bench.source() })

async function listFailedChecks(
  driver: Source,
  manifest: Manifest,
  depth: 'restore' | 'full' = 'full',
  checks: UserDefinedCheck[] = [],
) {
  const dir = join(shop.scratchRoot, 'verification')
  const { target } = await driver.restore(contextFor(), manifest, bench.source(), { dir })
  const found = await driver.verify(contextFor(), manifest, target, { depth, checks })
  await driver.destroy({ dir })
  return failures(found).map(({ name }) => name)
}

/** Copy methods: server-side copy, and streaming through this process. */
const COPY_METHODS = [
  ['copied by the store', {}, false],
  ['streamed to another one', { accessKeyId: 'other accessKeyId', secretAccessKey: 'other secretAccessKey' }, true],
] as const

describe.each(COPY_METHODS)('a bucket %s', (_, keys, digested) => {
  let driver: Source
  beforeEach(async () => {
    bench = await openBench()
    shop = bench.shop
    await shop.createBucket(DR)
    await versioned(DR)
    driver = shop.driver({ copyTo: { bucket: DR, prefix: 'copies/', ...keys }, copyPartSize: '5MB', partSize: '5MB' })
  })
  afterEach(() => bench?.close())

  it('keeps metadata and tags in the copy, and is restored from the copy', async () => {
    await putObject(shop.client, 'big.bin', {
      body: Buffer.alloc(12_000_000, 'abcdefg'),
      metadata: { a: 'b' },
      tags: 'c=d',
    })
    const before = await shop.contents()
    const manifest = await takePoint(driver, bench.repository, nextRequest())
    expect(manifest.artifacts.map(({ part }) => part)).toEqual(['index'])
    expect(await shop.contents(DR, 'copies/')).toBe(before)
    expect(await listFailedChecks(driver, manifest)).toEqual([])
    const { ETag } = await shop.client.send(new HeadObjectCommand({ Bucket: DR, Key: 'copies/big.bin' }))
    expect(ETag).toMatch(/-3"$/)
    // The ETag of a multipart copy differs from that of its source, which must not count as a change.
    await incremental(driver, manifest)
    expect((await versionsOf('copies/big.bin')).versions).toBe(1)
    const options = {
      dir: join(shop.scratchRoot, 'new-instance'),
      promote: true,
      options: { parts: ['readme.txt', 'photos/3/'] },
    }
    const { target } = await driver.restore(contextFor(), manifest, bench.source(), options)
    expect(await readFile(join(target.connection, keyToPath('readme.txt')), 'utf8')).toBe('a shop')
    // Only objects streamed through Holdfast have a digest.
    expect((await readFile(join(target.dir, 'index.ndjson'), 'utf8')).split('"blake3"')).toHaveLength(digested ? 5 : 1)

    await putObject(shop.client, 'readme.txt', { body: 'a ship' })
    await putObject(shop.client, 'too-many.txt', { body: 'x' })
    await remove('big.bin')
    await bench.restoreInPlace(driver, manifest)
    expect(await shop.contents()).toBe(before)
    // The restore also works if the source no longer configures `copyTo`.
    await remove('photos/1/0001.jpg')
    await bench.restoreInPlace(shop.driver(), manifest)
    expect(await shop.contents()).toBe(before)
    expect(await shop.leftovers()).toEqual([])
  })

  it('copies only changed objects, marks deleted ones, and keeps older recovery points restorable', async () => {
    const before = await shop.contents()
    const first = await takePoint(driver, bench.repository, nextRequest())
    const all = (await versionsOf('copies/')).versions
    await putObject(shop.client, 'readme.txt', { body: 'another shop' })
    await remove('photos/large.bin')
    const tagging = { TagSet: [{ Key: 'album', Value: 'best' }] }
    await shop.client.send(
      new PutObjectTaggingCommand({ Bucket: SHOP_BUCKET, Key: 'photos/1/0001.jpg', Tagging: tagging }),
    )
    await putObject(shop.client, 'of-somebody-else', { body: 'x' }, DR)
    await putObject(shop.client, 'copies/of-somebody-else', { body: 'x' }, DR)
    const second = await incremental(driver, first)
    expect(second.warnings).toEqual([
      { id: 'leftover', message: expect.stringContaining('1 objects that do not come from this source') },
    ])
    expect(await versionsOf('copies/')).toMatchObject({ versions: all + 3, markers: 1 })
    expect(await listKeys(shop.client, DR)).toEqual(
      expect.arrayContaining(['copies/of-somebody-else', 'of-somebody-else']),
    )
    await remove('copies/of-somebody-else', undefined, DR)
    expect(await shop.contents(DR, 'copies/')).toBe(await shop.contents())
    expect([await listFailedChecks(driver, first), await listFailedChecks(driver, second)]).toEqual([[], []])
    await bench.restoreInPlace(driver, first)
    expect(await shop.contents()).toBe(before)
  })

  it('does not copy existing objects again on a retry or in a backup without a base', async () => {
    const killed = contextFor(({ phase, parts = 0 }) => phase === 'objects' && parts >= 6)
    // One object at a time, so that no copy is still on its way when the next attempt begins.
    const serial = shop.driver({ copyTo: { bucket: DR, prefix: 'copies/', ...keys }, concurrency: 1 })
    await expect(takePoint(serial, bench.repository, nextRequest(), killed)).rejects.toMatchObject({
      code: 'CANCELLED',
    })
    const half = await versionsOf('copies/photos/')
    expect(half.versions).toBeGreaterThan(3)
    const manifest = await takePoint(driver, bench.repository, nextRequest(2))
    expect(await listFailedChecks(driver, manifest)).toEqual([])
    const all = await versionsOf('copies/photos/')
    expect(all.ids).toEqual(expect.arrayContaining(half.ids))
    expect(new Set(await listKeys(shop.client, DR)).size).toBe(14)
    expect(all.versions).toBe(13)
    await takePoint(driver, bench.repository, nextRequest())
    expect((await versionsOf('copies/photos/')).versions).toBe(13)
  })
})

describe('a bucket source with copyTo', () => {
  let driver: Source
  beforeEach(async () => {
    // Twice as many objects as a verification samples, so that it skips some.
    bench = await openBench(40)
    shop = bench.shop
    await shop.createBucket(DR)
    await versioned(DR)
    driver = shop.driver({ copyTo: { bucket: DR } })
  })
  afterEach(() => bench?.close())

  it('fails verification and restore if a copied version is deleted, but verifies if it is only overwritten', async () => {
    const manifest = await takePoint(driver, bench.repository, nextRequest())
    const holds = [
      { name: 'readme', key: 'readme.txt', text: 'a shop' },
      { name: 'many', prefix: 'photos/', atLeast: 41 },
    ]
    await putObject(shop.client, 'readme.txt', { body: 'a ship' }, DR)
    expect(await listFailedChecks(driver, manifest, 'restore', holds)).toEqual([])
    expect(
      await listFailedChecks(driver, manifest, 'full', [{ name: 'other', key: 'readme.txt', text: 'a ship' }]),
    ).toEqual(['other'])
    const { ids } = await versionsOf('photos/large.bin')
    await remove('photos/large.bin', ids[0], DR)
    expect(await listFailedChecks(driver, manifest, 'restore')).toEqual(['objects', 'bytes', 'contents'])
    const before = await shop.contents()
    await putObject(shop.client, 'readme.txt', { body: 'changed' })
    await expect(bench.restoreInPlace(driver, manifest)).rejects.toMatchObject({
      code: 'INTEGRITY',
      object: 'photos/large.bin',
    })
    await putObject(shop.client, 'readme.txt', { body: 'a shop', type: 'text/plain' })
    expect(await shop.contents()).toBe(before)
  })

  it('copies and restores an unversioned source', async () => {
    await shop.createBucket('plain')
    await putObject(shop.client, 'one', { body: 'first', metadata: { a: 'b' } }, 'plain')
    await putObject(shop.client, 'two', { body: 'second' }, 'plain')
    const plain = shop.driver({ bucket: 'plain', copyTo: { bucket: DR, prefix: 'plain/' } })
    const before = await shop.contents('plain')
    const first = await takePoint(plain, bench.repository, nextRequest())
    await putObject(shop.client, 'one', { body: 'first, changed' }, 'plain')
    await remove('two', undefined, 'plain')
    const second = await incremental(plain, first)
    expect([await listFailedChecks(plain, first), await listFailedChecks(plain, second)]).toEqual([[], []])
    expect(await versionsOf('plain/')).toMatchObject({ versions: 3, markers: 1 })
    await bench.restoreInPlace(plain, first)
    expect(await shop.contents('plain')).toBe(before)
  })

  it('fails preflight if the destination is unversioned or is the source bucket', async () => {
    const refused = async (bucket: string) => {
      const { checks } = await shop.driver({ copyTo: { bucket } }).preflight(contextFor())
      return checks.filter(({ required, ok }) => required && !ok).map(({ name }) => name)
    }
    expect(await refused(DR)).toEqual([])
    expect(await refused(SHOP_BUCKET)).toEqual(['copyTo'])
    await versioned(DR, 'Suspended')
    expect(await refused(DR)).toEqual(['copyTo'])
  })
})
