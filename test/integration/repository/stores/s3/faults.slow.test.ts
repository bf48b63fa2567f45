/** Tests the S3 store against a real S3 server behind a fault-injecting proxy. */
import { randomBytes } from 'node:crypto'
import { ListObjectVersionsCommand, PutObjectRetentionCommand, S3Client } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type S3Server, startS3 } from '../../../../../scripts/toolbox/s3.ts'
import { computeCrc32, readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { createRetryingStore } from '../../../../../src/repository/stores/retrying.ts'
import { createS3Store } from '../../../../../src/repository/stores/s3/store.ts'
import type { S3Options } from '../../../../../src/repository/stores/s3/client.ts'
import { type FlakyProxy, startFlakyProxy } from '../../../../support/flaky-proxy.ts'

const MiB = 1024 * 1024
const whole = (body: Buffer) => ({ size: body.length, crc32: computeCrc32(body) })
const is =
  (method: string, part = '') =>
  (m: string, url: string) =>
    m === method && url.includes(part)

let server: S3Server
let proxy: FlakyProxy
let bare: Store
let store: Store
let serial = 0
const fresh = () => `faults/${++serial}`
const open = (more: Partial<S3Options> = {}) =>
  createS3Store({
    bucket: 'backups',
    region: 'us-east-1',
    prefix: '',
    endpoint: proxy.endpoint,
    idleMs: 60_000,
    credentials: { accessKeyId: server.accessKeyId, secretAccessKey: server.secretAccessKey },
    ...more,
  })

beforeAll(async () => {
  server = await startS3({ tls: false })
  await server.createBucket('backups')
  await server.createBucket('locked', { objectLock: true })
  proxy = await startFlakyProxy(server.endpoint)
  bare = open()
  store = createRetryingStore(bare, { firstPauseMs: 10, attempts: 4 })
})
afterAll(async () => {
  bare?.close()
  await proxy?.stop()
  await server?.stop()
})

it('sets the configured storage class on artifact uploads, but not on small objects such as manifests', async () => {
  const infrequent = open({ storageClass: 'STANDARD_IA' })
  const since = proxy.requests.length
  await infrequent.put(fresh(), Buffer.from('a manifest'), { ifAbsent: true })
  const upload = await infrequent.startUpload(fresh())
  const body = Buffer.from('an artifact')
  await upload.part(1, body)
  await upload.complete(whole(body))
  const asked = proxy.requests
    .slice(since)
    .map((request, index) => [request.split('?')[1], proxy.headers[since + index]])
  const classes = asked.map(([query, headers]) => [query, (headers as Record<string, string>)['x-amz-storage-class']])
  expect(classes.filter(([, value]) => value !== undefined)).toEqual([['uploads=', 'STANDARD_IA']])
  infrequent.close()
})

describe('when S3 responds with 503', () => {
  it('throws a retryable error, and succeeds with retries', async () => {
    const key = fresh()
    proxy.failNext(is('PUT', key), 'busy')
    await expect(bare.put(key, Buffer.from('x'), { ifAbsent: true })).rejects.toMatchObject({
      code: 'STORE_UNREACHABLE',
      retryable: true,
      object: key,
      message: expect.stringContaining('503 SlowDown'),
    })
    proxy.failNext(is('PUT', key), 'busy', 3)
    expect(await store.put(key, Buffer.from('x'), { ifAbsent: true })).toBe('created')
  })

  it('sends no more requests than the configured number of attempts', async () => {
    const key = fresh()
    proxy.failNext(is('GET', key), 'busy', 99)
    const before = proxy.requests.length
    await expect(store.get(key)).rejects.toMatchObject({
      code: 'STORE_UNREACHABLE',
      message: expect.stringContaining('4 attempts failed'),
    })
    expect(proxy.requests.length - before).toBe(4)
  })
})

describe('when the S3 response is lost', () => {
  it('a retried conditional put still reports created', async () => {
    const key = fresh()
    proxy.failNext(is('PUT', key), 'lost reply')
    expect(await store.put(key, Buffer.from('mine'), { ifAbsent: true })).toBe('created')
    expect(await store.put(key, Buffer.from('other'), { ifAbsent: true })).toBe('exists')
  })

  it('a multipart upload still completes with the correct content', async () => {
    const key = fresh()
    const body = randomBytes(6 * MiB)
    const upload = await store.startUpload(key)
    await upload.part(1, body.subarray(0, 5 * MiB))
    proxy.failNext(is('PUT', key), 'lost reply')
    await upload.part(2, body.subarray(5 * MiB))
    proxy.failNext(is('POST', key), 'lost reply')
    expect(await upload.complete(whole(body))).toMatchObject({ size: body.length, crc32: computeCrc32(body) })
    expect((await readObject(store, key)).equals(body)).toBe(true)
  })
})

describe('when a late part revives an aborted S3 upload', () => {
  const begun = async () => {
    const key = fresh()
    const upload = await bare.startUpload(key)
    await upload.part(1, randomBytes(5 * MiB))
    return { key, upload }
  }

  it('repeats the abort until the upload no longer exists', async () => {
    const { key, upload } = await begun()
    proxy.failNext(is('DELETE', key), 'no effect', 2)
    await upload.abort()
    for await (const left of bare.pendingUploads(key)) expect(left).toBeUndefined()
  })

  it('throws an error with the key if the upload still exists after 5 attempts', async () => {
    const { key, upload } = await begun()
    proxy.failNext(is('DELETE', key), 'no effect', 5)
    await expect(upload.abort()).rejects.toMatchObject({
      object: key,
      message: expect.stringContaining('still exists after 5 attempts'),
    })
    await upload.abort()
  })
})

describe('when an S3 response is interrupted', () => {
  const stored = async (size = 3 * MiB) => {
    const key = fresh()
    const body = randomBytes(size)
    await bare.put(key, body, { ifAbsent: true })
    return { key, body }
  }

  it.each(['cut', 'silent'] as const)(
    'a download (%s) fails with a stream error instead of returning truncated data',
    async (fault) => {
      const { key } = await stored()
      proxy.failNext(is('GET', key), fault)
      const impatient = open({ idleMs: 2_000 })
      await expect(readObject(impatient, key)).rejects.toMatchObject({
        code: 'STORE_UNREACHABLE',
        retryable: true,
        object: key,
      })
      impatient.close()
    },
  )

  it('a download completes with retries', async () => {
    const { key, body } = await stored()
    proxy.failNext(is('GET', key), 'cut', 3)
    expect((await readObject(store, key)).equals(body)).toBe(true)
  })

  it('a listing returns all keys with retries', async () => {
    const keys = Array.from({ length: 5 }, (_, number) => `list/${number}`)
    for (const key of keys) await bare.put(key, Buffer.from('x'), { ifAbsent: true })
    proxy.failNext(is('GET', 'list-type=2'), 'cut')
    const found: string[] = []
    for await (const { key } of store.list('list/')) found.push(key)
    expect(found).toEqual(keys)
  })
})

describe('S3 errors', () => {
  it('wrong credentials fail with a non-retryable STORE_DENIED', async () => {
    const denied = createRetryingStore(
      open({ credentials: { accessKeyId: server.accessKeyId, secretAccessKey: 'wrong' } }),
    )
    await expect(denied.put(fresh(), Buffer.from('x'), { ifAbsent: true })).rejects.toMatchObject({
      code: 'STORE_DENIED',
      retryable: false,
    })
    await expect(denied.head('x')).rejects.toMatchObject({ code: 'STORE_DENIED' })
    denied.close()
  })

  it('a missing bucket fails with NOT_FOUND and the bucket name', async () => {
    const nowhere = open({ bucket: 'nowhere' })
    await expect(nowhere.put('x', Buffer.from('x'), { ifAbsent: true })).rejects.toMatchObject({
      code: 'NOT_FOUND',
      message: expect.stringContaining('nowhere'),
      next: expect.stringContaining('bucket'),
    })
    nowhere.close()
  })

  it('a refused connection is retryable', async () => {
    const gone = open({ endpoint: 'http://127.0.0.1:9' })
    await expect(gone.head('x')).rejects.toMatchObject({
      code: 'STORE_UNREACHABLE',
      retryable: true,
      message: expect.stringContaining('ECONNREFUSED'),
    })
    gone.close()
  })

  it('deleting an object under retention returns locked', async () => {
    const locked = open({ bucket: 'locked' })
    await locked.put('free', Buffer.from('x'), { ifAbsent: true })
    await locked.put('kept', Buffer.from('x'), { ifAbsent: true })
    await retain('kept')
    expect(await locked.delete('kept')).toBe('locked')
    expect((await locked.head('kept'))?.lock?.until.getTime()).toBeGreaterThan(Date.now())
    expect(await locked.delete('free')).toBe('deleted')
    expect(await locked.head('free')).toBeUndefined()
    expect(await versionsOf('free')).toBe(0)
    locked.close()
  })
})

describe('TLS', () => {
  it('an untrusted certificate authority is a non-retryable error that suggests caFile', async () => {
    const tls = await startS3()
    try {
      await tls.createBucket('backups')
      const { endpoint, caFile, accessKeyId, secretAccessKey } = tls
      const untrusting = createRetryingStore(open({ endpoint, credentials: { accessKeyId, secretAccessKey } }))
      await expect(untrusting.head('x')).rejects.toMatchObject({
        code: 'STORE_UNREACHABLE',
        retryable: false,
        next: expect.stringContaining('caFile'),
      })
      const trusting = open({ endpoint, caFile, credentials: { accessKeyId, secretAccessKey } })
      expect(await trusting.head('x')).toBeUndefined()
      expect(() => open({ endpoint, caFile: '/nowhere/ca.pem' })).toThrow(
        expect.objectContaining({ code: 'CONFIG_INVALID', object: '/nowhere/ca.pem' }),
      )
      untrusting.close()
      trusting.close()
    } finally {
      await tls.stop()
    }
  })
})

/** Counts the versions and delete markers under the key. */
async function versionsOf(key: string): Promise<number> {
  const { Versions = [], DeleteMarkers = [] } = await withClient((client) =>
    client.send(new ListObjectVersionsCommand({ Bucket: 'locked', Prefix: key })),
  )
  return Versions.length + DeleteMarkers.length
}

async function retain(key: string): Promise<void> {
  const Retention = { Mode: 'GOVERNANCE', RetainUntilDate: new Date(Date.now() + 3_600_000) } as const
  await withClient((client) => client.send(new PutObjectRetentionCommand({ Bucket: 'locked', Key: key, Retention })))
}

async function withClient<T>(use: (client: S3Client) => Promise<T>): Promise<T> {
  const { endpoint, accessKeyId, secretAccessKey } = server
  const client = new S3Client({
    endpoint,
    region: 'us-east-1',
    forcePathStyle: true,
    credentials: { accessKeyId, secretAccessKey },
  })
  try {
    return await use(client)
  } finally {
    client.destroy()
  }
}
