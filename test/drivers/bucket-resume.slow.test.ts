import { join } from 'node:path'
import { DeleteObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { createBackupActivities } from '../../activities/backup/backup.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { putObject, SHOP_BUCKET } from '../../scripts/sources/bucket.ts'
import { readStagedBackup } from '../../src/repository/catalog/pending-backup.ts'
import type { Artifact, Manifest } from '../../src/core/records.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { BackupRequest } from '../../src/drivers/job.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../conformance/driver.ts'
import { inActivity } from '../support/activity.ts'
import { type Bench, openBench } from '../support/bucket.ts'
import { catalogOn } from '../support/catalog.ts'

let bench: Bench
let shop: Bench['shop']
let driver: Source
let request: BackupRequest
let kept: Artifact | undefined
beforeAll(async () => {
  bench = await openBench(40)
  shop = bench.shop
  driver = shop.driver({ packSize: '64kB', concurrency: 1 })
})
afterAll(() => bench?.close())
beforeEach(() => {
  request = nextRequest()
  kept = undefined
})

/** Runs one attempt of the current backup. The attempt is cancelled after it has packed `stopAt` objects. */
function runAttempt(attempt: number, stopAt = Number.POSITIVE_INFINITY, source: ArtifactSource = bench.source()): Promise<Manifest> {
  const context = contextFor(({ phase, parts = 0 }) => phase === 'objects' && parts >= stopAt)
  const earlier = kept && { previousCheckpoint: { checkpoint: kept, source } }
  const keep = (checkpoint: Artifact) => {
    kept = checkpoint
  }
  return takePoint(driver, bench.repository, { ...request, attempt, saveCheckpoint: keep, ...earlier }, context)
}

/** Returns the attempt that wrote a key. Keys contain the number from the second attempt on. */
const parseAttempt = (key: string) => Number(/\.(\d+)\.zst/.exec(key)?.[1] ?? 1)
const packsOf = ({ artifacts }: Manifest, attempt: number) =>
  artifacts.filter(({ role, key }) => role === 'pack' && parseAttempt(key) === attempt).map(({ part }) => part)

async function expectVerified(manifest: Manifest): Promise<void> {
  const dir = join(shop.scratchRoot, 'verification')
  const { target } = await driver.restore(contextFor(), manifest, bench.source(), { dir })
  expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
  await driver.destroy({ dir })
}

it('an interrupted backup resumes after the stored packs, across three attempts', async () => {
  await expect(runAttempt(1, 15)).rejects.toMatchObject({ code: 'CANCELLED' })
  expect(kept).toBeDefined()
  const first = kept
  await expect(runAttempt(2, 30)).rejects.toMatchObject({ code: 'CANCELLED' })
  expect(kept).not.toEqual(first)
  const before = await shop.contents()
  const manifest = await runAttempt(3)
  const counts = [1, 2, 3].map((attempt) => packsOf(manifest, attempt).length)
  for (const count of counts) expect(count).toBeGreaterThan(0)
  const names = [1, 2, 3].flatMap((attempt) => packsOf(manifest, attempt))
  expect(new Set(names).size).toBe(names.length)
  expect(manifest.artifacts.filter(({ role }) => role === 'checkpoint')).toEqual([])
  const packed = manifest.artifacts.filter(({ role }) => role === 'pack').reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0)
  expect(packed).toBe(manifest.sizeBytes)
  await expectVerified(manifest)
  for (const Key of ['photos/0/0004.jpg', 'photos/2/0018.jpg', 'readme.txt'])
    await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key }))
  await bench.restoreInPlace(driver, manifest)
  expect(await shop.contents()).toBe(before)
})

it('the dump activity passes its checkpoint to the next attempt in heartbeat details', async () => {
  const { store, identity } = bench.repository
  const catalog = catalogOn(store)
  const services = {
    config: {
      sources: { orders: { driver: 'bucket', repository: 'hot' } },
      encryption: { recipients: [identity.recipient], identityFile: identity.file },
    },
    store: async () => store,
    catalog: async () => catalog,
    driver: async () => driver,
    repositoryDriver: async () => driver,
    limits: () => ({}),
  } as unknown as Services
  const { dump } = createBackupActivities(services)
  const id = await catalog.reserveId('orders', 'manual', new Date(), 'run')
  const input = { source: 'orders', id, kind: 'manual', versions: {} } as const
  const stopping = new AbortController()
  let last: unknown
  const heartbeat = (details: unknown) => {
    last = details
    if ((details as { checkpoint?: unknown }).checkpoint) stopping.abort(new Error('stopped by the test'))
  }
  await expect(inActivity(() => dump(input), 1, { heartbeat, signal: stopping.signal })).rejects.toMatchObject({ code: 'CANCELLED' })
  const { attempt, digest } = await inActivity(() => dump(input), 2, { heartbeatDetails: last })
  const { artifacts } = await readStagedBackup(store, { source: 'orders', id, attempt, digest })
  expect(new Set(artifacts.map(({ key }) => parseAttempt(key)))).toEqual(new Set([1, 2]))
})

it('a retry packs all objects again if the worker cannot read the checkpoint', async () => {
  await expect(runAttempt(1, 25)).rejects.toMatchObject({ code: 'CANCELLED' })
  const manifest = await runAttempt(2, undefined, createArtifactSource({ store: bench.repository.store }))
  expect(packsOf(manifest, 1)).toEqual([])
  await expectVerified(manifest)
})

// Last, because it changes the bucket.
it('a retry packs objects that changed between attempts again and omits deleted objects', async () => {
  await expect(runAttempt(1, 25)).rejects.toMatchObject({ code: 'CANCELLED' })
  await putObject(shop.client, 'photos/0/0004.jpg', { body: 'changed' })
  await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key: 'photos/0/0008.jpg' }))
  const manifest = await runAttempt(2)
  expect(packsOf(manifest, 1).length).toBeGreaterThan(0)
  expect(manifest.fileCount).toBe(41)
  await expectVerified(manifest)
  const now = await shop.contents()
  await putObject(shop.client, 'photos/0/0004.jpg', { body: 'changed once more' })
  await bench.restoreInPlace(driver, manifest)
  expect(await shop.contents()).toBe(now)
})
