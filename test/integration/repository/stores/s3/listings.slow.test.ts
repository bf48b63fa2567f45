/** Lists a real S3 server through a proxy that damages the paging fields of its answers. */
import { PutBucketVersioningCommand } from '@aws-sdk/client-s3'
import { afterAll, afterEach, beforeAll, beforeEach, expect, it } from 'vitest'
import { createShopClient, SHOP_BUCKET } from '../../../../../scripts/sources/bucket.ts'
import { type S3Server, startS3 } from '../../../../../scripts/toolbox/s3.ts'
import { mapConcurrently } from '../../../../../src/util/concurrency/parallel.ts'
import { createS3Store } from '../../../../../src/repository/stores/s3/store.ts'
import { listObjects, type Store } from '../../../../../src/repository/stores/store.ts'
import { nextRequest, takePoint } from '../../../../conformance/driver.ts'
import { driverOn } from '../../../../support/bucket.ts'
import { type FlakyProxy, startFlakyProxy } from '../../../../support/flaky-proxy.ts'
import { createMemoryStore } from '../../../../support/memory-store.ts'

const KEYS = Array.from({ length: 1100 }, (_, number) => `objects/${String(number).padStart(4, '0')}`)
const IDENTITY = { file: '', recipient: 'age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p' }

let server: S3Server
let proxy: FlakyProxy
let store: Store

const accessThrough = (endpoint: string) => ({
  endpoint,
  caFile: undefined,
  accessKeyId: server.accessKeyId,
  secretAccessKey: server.secretAccessKey,
})
const openStore = (endpoint: string) =>
  createS3Store({
    bucket: SHOP_BUCKET,
    region: 'us-east-1',
    prefix: '',
    endpoint,
    idleMs: 60_000,
    credentials: accessThrough(endpoint),
  })
const damageListings = (parameter: string, fault: 'no next page' | 'truncated') =>
  proxy.failNext((_, url) => url.includes(parameter), fault, 100)
const backUpBucket = () =>
  takePoint(
    driverOn(accessThrough(proxy.endpoint), {}),
    { store: createMemoryStore(), identity: IDENTITY },
    nextRequest(),
  )

beforeAll(async () => {
  server = await startS3({ tls: false })
  await server.createBucket(SHOP_BUCKET)
  const direct = openStore(server.endpoint)
  await mapConcurrently(KEYS, (key) => direct.put(key, Buffer.from(key), { ifAbsent: false })).finally(direct.close)
})
beforeEach(async () => {
  proxy = await startFlakyProxy(server.endpoint)
  store = openStore(proxy.endpoint)
})
afterEach(async () => {
  store.close()
  await proxy.stop()
})
afterAll(() => server?.stop())

it('continues a repository listing after its last key if the continuation token is missing', async () => {
  damageListings('list-type', 'no next page')
  expect((await listObjects(store, 'objects/')).map(({ key }) => key)).toEqual(KEYS)
  expect(await store.listPage?.('objects/')).toMatchObject({ isLast: false })
})

it('backs up every object of a bucket whose listing has no continuation token', async () => {
  damageListings('list-type', 'no next page')
  expect((await backUpBucket()).fileCount).toBe(KEYS.length)
})

it('fails if a truncated listing cannot be continued', async () => {
  const message = expect.stringContaining('the listing is incomplete')
  damageListings('list-type', 'truncated')
  await expect(listObjects(store, 'objects/')).rejects.toMatchObject({ code: 'STORE_UNSUPPORTED', message })
  await expect(backUpBucket()).rejects.toMatchObject({ code: 'SOURCE_UNFIT', message })

  damageListings('uploads', 'truncated')
  await expect(Array.fromAsync(store.pendingUploads('objects/'))).rejects.toMatchObject({
    code: 'STORE_UNSUPPORTED',
    message,
  })
})

it('fails if a truncated listing of versions has no next marker', async () => {
  const client = createShopClient(accessThrough(server.endpoint))
  const enabling = new PutBucketVersioningCommand({
    Bucket: SHOP_BUCKET,
    VersioningConfiguration: { Status: 'Enabled' },
  })
  await client.send(enabling).finally(() => client.destroy())
  damageListings('versions', 'no next page')
  await expect(Array.fromAsync(store.versions?.list('objects/') ?? [])).rejects.toMatchObject({
    code: 'STORE_UNSUPPORTED',
  })
})
