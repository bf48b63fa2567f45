/**
 * Tests deltas with object lock on a real S3 server, and with archive storage classes on moto, because no local server
 * has those.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { PutObjectLockConfigurationCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createCleanup } from '../../../../../scripts/quickstart/stack.ts'
import { type S3Server, startS3 } from '../../../../../scripts/toolbox/s3.ts'
import { manifestKey, rotationsPrefix } from '../../../../../src/repository/catalog/layout.ts'
import { createS3Client } from '../../../../../src/repository/stores/s3/client.ts'
import { createS3Store } from '../../../../../src/repository/stores/s3/store.ts'
import type { StorageClassOperations, Store } from '../../../../../src/repository/stores/store.ts'
import { inActivity } from '../../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../../support/age.ts'
import { startArchivingS3 } from '../../../../support/archived.ts'
import { keysIn } from '../../../../support/catalog.ts'
import { createDeltaSource, source } from '../../../../support/delta-source.ts'
import { type FlakyProxy, startFlakyProxy } from '../../../../support/flaky-proxy.ts'

const cleanup = createCleanup()
let identity: Identity
beforeAll(async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-s3-deltas-'))
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  identity = await makeIdentity(dir)
})
afterAll(() => cleanup.end())

describe('object lock', () => {
  let server: S3Server
  let proxy: FlakyProxy
  beforeAll(async () => {
    server = await startS3({ tls: false })
    cleanup.add(() => server.stop())
    proxy = await startFlakyProxy(server.endpoint)
    cleanup.add(() => proxy.stop())
  })

  let buckets = 0
  /** Creates a bucket, with a default retention if `days` is given. */
  async function createBucket(days?: number) {
    const bucket = `bucket-${++buckets}`
    await server.createBucket(bucket, { objectLock: days !== undefined })
    const options = { bucket, region: 'us-east-1', prefix: '', endpoint: proxy.endpoint, credentials: { ...server } }
    const [store, client] = [createS3Store(options), createS3Client(options)]
    cleanup.add(async () => store.close())
    cleanup.add(async () => client.destroy())
    const retainFor = (Days: number) => {
      const ObjectLockConfiguration = {
        ObjectLockEnabled: 'Enabled',
        Rule: { DefaultRetention: { Mode: 'COMPLIANCE', Days } },
      } as const
      return client.send(new PutObjectLockConfigurationCommand({ Bucket: bucket, ObjectLockConfiguration }))
    }
    if (days !== undefined) await retainFor(days)
    return { ...store, retainFor }
  }

  const lockedDays = async (store: Store, key: string) =>
    Math.floor((((await store.head(key))?.lock?.until.getTime() ?? 0) - Date.now()) / 86_400_000)
  const isLockRequest = (method: string, url: string) => method === 'PUT' && url.includes('retention')

  it('covers the objects, manifest and key records of a base as long as its newest delta, in each repository', async () => {
    const [hot, dr] = [await createBucket(1), await createBucket(1)]
    const { backUp, replicate, isRestorable, catalogOf } = createDeltaSource({ identity, hot, dr })
    const full = await backUp()
    const rotation = { format: 'holdfast/v1', type: 'keys', source, id: full.id, workflowId: 'w', runId: 'r' } as const
    await catalogOf('hot').addKeyRotation({
      ...rotation,
      at: full.createdAt,
      recipients: [identity.recipient],
      headers: [],
    })
    await backUp()
    await replicate()
    // A longer default has the same effect as the passing of time: a new object is locked beyond the base.
    await hot.retainFor(10)
    await dr.retainFor(20)
    const delta = await backUp()
    expect(delta).toMatchObject({ parents: [full.id], warnings: [] })
    expect(await replicate()).toEqual([])
    const keys = [full.key, manifestKey(source, full.id), ...(await keysIn(hot, rotationsPrefix(source, full.id)))]
    expect(keys).toHaveLength(3)
    for (const key of keys) {
      expect([10, 11]).toContain(await lockedDays(hot, key))
      expect([20, 21]).toContain(await lockedDays(dr, key))
      expect(await hot.delete(key)).toBe('locked')
    }
    expect(await isRestorable(delta, 'dr')).toBe(true)
  })

  it('gives a full backup and a warning if it cannot be extended, and only a warning in a replica', async () => {
    const { backUp, replicate, isRestorable } = createDeltaSource({
      identity,
      hot: await createBucket(1),
      dr: await createBucket(1),
    })
    await backUp()
    proxy.failNext(isLockRequest, 'denied')
    const full = await backUp()
    expect(full).toMatchObject({
      parents: [],
      warnings: [{ message: expect.stringMatching(/403 AccessDenied.*s3:PutObjectRetention/) }],
    })
    const delta = await backUp()
    proxy.failNext(isLockRequest, 'denied')
    expect(await replicate()).toEqual([
      expect.stringContaining(`the object lock of the base of ${delta.id} ends too early`),
    ])
    expect(await isRestorable(delta, 'dr')).toBe(true)
  })

  it('needs no permission in a bucket without it', async () => {
    const { backUp } = createDeltaSource({ identity, hot: await createBucket() })
    const full = await backUp()
    expect(await backUp()).toMatchObject({ parents: [full.id], warnings: [] })
    proxy.failNext((_, url) => url.includes('object-lock'), 'denied')
    expect(await backUp()).toMatchObject({ parents: [full.id], warnings: [] })
    expect(
      proxy.requests.filter((request) => request.includes(`bucket-${buckets}/`) && request.includes('retention')),
    ).toEqual([])
  })
})

it('a base goes to Glacier only after its deltas, and is retrieved with them', async () => {
  const s3 = await startArchivingS3()
  cleanup.add(() => s3.stop())
  await s3.createBucket('cold')
  const hot = s3.open('cold')
  cleanup.add(async () => hot.close())
  const repository = { transitions: [{ after: '0s', storageClass: 'GLACIER' }] }
  const { backUp, activities, isRestorable } = createDeltaSource({ identity, hot, repository })
  const [full, delta] = [await backUp(), await backUp()]
  expect((await activities.planRetention({ source })).skippedTransitions).toContainEqual({
    id: full.id,
    reason: `${delta.id} needs it`,
  })

  const transitions = [delta, full].map(({ id }) => ({ id, storageClass: 'GLACIER' as const }))
  const { moveTo } = hot.classes as StorageClassOperations
  const classes = Object.assign(hot.classes ?? {}, {
    moveTo: async (...args: Parameters<typeof moveTo>) => (args[0] === delta.key ? 'locked' : moveTo(...args)),
  })
  expect(await inActivity(() => activities.movePoints({ source, transitions }))).toEqual({
    objects: 0,
    bytes: 0,
    locked: 1,
  })
  Object.assign(classes, { moveTo })
  expect(await inActivity(() => activities.movePoints({ source, transitions }))).toEqual({
    objects: 3,
    bytes: full.storedBytes + delta.storedBytes,
    locked: 0,
  })

  await expect(isRestorable(delta)).rejects.toMatchObject({ code: 'POINT_ARCHIVED' })
  expect(await inActivity(() => activities.retrievePoint({ source, id: delta.id, request: true }))).toMatchObject({
    archived: 2,
  })
  expect(await isRestorable(delta)).toBe(true)
})
