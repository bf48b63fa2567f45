import { DeleteObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { createBackupActivities } from '../../../activities/backup/backup.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { putObject, SHOP_BUCKET } from '../../../scripts/sources/bucket.ts'
import { readStagedBackup } from '../../../src/repository/catalog/pending-backup.ts'
import type { Artifact, Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { BackupRequest } from '../../../src/driver-kit/job.ts'
import type { ArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { inActivity } from '../../support/activity.ts'
import { type Bench, openBench, recordDownloads } from '../../support/bucket.ts'
import { catalogOn } from '../../support/catalog.ts'

let bench: Bench
let shop: Bench['shop']
let driver: Source
let request: BackupRequest
let kept: Artifact | undefined
beforeAll(async () => {
  bench = await openBench(40)
  shop = bench.shop
  driver = shop.driver({ segmentSize: '64kB', concurrency: 1 })
})
afterAll(() => bench?.close())
beforeEach(() => {
  request = nextRequest()
  kept = undefined
})

/** Runs one attempt of the current backup. The attempt is cancelled after it has stored `stopAt` objects. */
function runAttempt(
  attempt: number,
  stopAt = Number.POSITIVE_INFINITY,
  source: ArtifactSource = bench.source(),
): Promise<Manifest> {
  const context = contextFor(({ phase, parts = 0 }) => phase === 'objects' && parts >= stopAt)
  const earlier = kept && { previousCheckpoint: { checkpoint: kept, source } }
  const keep = (checkpoint: Artifact) => {
    kept = checkpoint
  }
  return takePoint(driver, bench.repository, { ...request, attempt, saveCheckpoint: keep, ...earlier }, context)
}

/** Returns the attempts that wrote the artifacts. Keys contain the number from the second attempt on. */
const listAttempts = ({ artifacts }: Pick<Manifest, 'artifacts'>) => [
  ...new Set(artifacts.map(({ key }) => Number(/\.(\d+)\./.exec(key)?.[1] ?? 1))),
]
const expectVerified = (manifest: Manifest) => bench.expectVerified(driver, manifest)

it('a full backup resumes across three attempts, and its chunk index covers the objects of all attempts', async () => {
  await expect(runAttempt(1, 15)).rejects.toMatchObject({ code: 'CANCELLED' })
  await expect(runAttempt(2, 30)).rejects.toMatchObject({ code: 'CANCELLED' })
  const before = await shop.contents()
  const { result: base, downloaded } = await recordDownloads(() => runAttempt(3))
  expect(downloaded.length).toBeLessThan(21)
  expect(listAttempts(base)).toEqual([1, 2, 3])
  expect(new Set(base.artifacts.map(({ part }) => part)).size).toBe(base.artifacts.length)
  expect(new Set(base.artifacts.map(({ role }) => role))).toEqual(new Set(['objects', 'index']))
  await expectVerified(base)

  const delta = await recordDownloads(() =>
    takePoint(driver, bench.repository, { ...nextRequest(), kind: 'incremental', base }),
  )
  expect(delta.downloaded).toEqual([])
  await expectVerified(delta.result)
  for (const Key of ['photos/0/0004.jpg', 'photos/2/0018.jpg', 'readme.txt'])
    await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key }))
  await bench.restoreInPlace(driver, delta.result)
  expect(await shop.contents()).toBe(before)
})

it.each([
  ['passes its checkpoint to the next attempt in heartbeat details', false, [1, 2]],
  ['starts over if the next attempt encrypts for other recipients', true, [2]],
])('the dump activity %s', async (_, isRekeyed, attempts) => {
  const { store, identity } = bench.repository
  const catalog = catalogOn(store)
  const services = {
    config: {
      sources: { orders: { driver: 'bucket', repository: 'hot', deltas: { enabled: true } } },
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
  await expect(inActivity(() => dump(input), 1, { heartbeat, signal: stopping.signal })).rejects.toMatchObject({
    code: 'CANCELLED',
  })
  // The recipient of the example in age's manual.
  if (isRekeyed)
    services.config.encryption.breakGlass = 'age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p'
  const { attempt, digest } = await inActivity(() => dump(input), 2, { heartbeatDetails: last })
  expect(listAttempts(await readStagedBackup(store, { source: 'orders', id, attempt, digest }))).toEqual(attempts)
})

it('a retry starts over if the worker cannot read the checkpoint', async () => {
  await expect(runAttempt(1, 25)).rejects.toMatchObject({ code: 'CANCELLED' })
  const manifest = await runAttempt(2, undefined, createArtifactSource({ store: bench.repository.store }))
  expect(listAttempts(manifest)).toEqual([2])
  await expectVerified(manifest)
})

// Last, because it changes the bucket.
it('a delta resumes with the same base, and starts over without that base', async () => {
  const base = await runAttempt(1)
  for (const key of ['photos/0/0004.jpg', 'photos/1/0005.jpg', 'photos/3/0007.jpg'])
    await putObject(shop.client, key, { body: Buffer.alloc(80_000, key) })
  request = { ...nextRequest(), kind: 'incremental', base }
  kept = undefined
  await expect(runAttempt(1, 25)).rejects.toMatchObject({ code: 'CANCELLED' })
  const checkpoint = kept
  const { result, downloaded } = await recordDownloads(() => runAttempt(2))
  expect(downloaded).toEqual(['photos/3/0007.jpg'])
  await expectVerified(result)

  request = { ...request, base: undefined }
  kept = checkpoint
  expect(listAttempts(await runAttempt(3))).toEqual([3])
})
