/**
 * Tests that a restore in place brings back the encryption and storage class of objects, names what it cannot, and
 * keeps equal objects.
 */
import { randomBytes } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import {
  CreateBucketCommand,
  DeleteObjectCommand,
  GetObjectCommand,
  HeadObjectCommand,
  PutBucketVersioningCommand,
  PutObjectCommand,
  type PutObjectCommandInput,
  S3Client,
} from '@aws-sdk/client-s3'
import { afterAll, afterEach, beforeAll, describe, expect, it, vi } from 'vitest'
import { createShopClient } from '../../../scripts/sources/bucket.ts'
import { type S3Server, startS3 } from '../../../scripts/toolbox/s3.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { driverOn } from '../../support/bucket.ts'

let server: S3Server
let client: S3Client
let repository: Repository
beforeAll(async () => {
  // versitygw has neither server-side encryption nor storage classes.
  server = await startS3({ program: 'weed' })
  repository = await openRepository()
  client = createShopClient(server)
  for (const name of ['source', 'copies']) await server.createBucket(name)
  for (const Bucket of ['source', 'copies'])
    await client.send(new PutBucketVersioningCommand({ Bucket, VersioningConfiguration: { Status: 'Enabled' } }))
})
afterAll(async () => {
  client?.destroy()
  await server?.stop()
  if (repository) await rm(repository.dir, { recursive: true, force: true })
})
afterEach(() => vi.restoreAllMocks())

const Bucket = 'source'
const LARGE = randomBytes(6_000_000)
const SETTINGS = { ServerSideEncryption: 'AES256', StorageClass: 'STANDARD_IA' } as const
const put = (Key: string, Body: string | Buffer, more: Partial<PutObjectCommandInput> = {}) =>
  client.send(new PutObjectCommand({ Bucket, Key, Body, ...more }))
const head = (Key: string) => client.send(new HeadObjectCommand({ Bucket, Key }))
const remove = (Key: string) => client.send(new DeleteObjectCommand({ Bucket, Key }))
const read = async (Key: string) =>
  Buffer.from((await (await client.send(new GetObjectCommand({ Bucket, Key }))).Body?.transformToByteArray()) ?? [])

function openDriver(more: object): Source {
  const { endpoint, caFile, accessKeyId, secretAccessKey } = server
  return driverOn(
    { endpoint, caFile, accessKeyId, secretAccessKey },
    { bucket: Bucket, partSize: '5MB', copyPartSize: '5MB', ...more },
  )
}
async function restore(driver: Source, manifest: Manifest) {
  const live = bindInPlace(driver, repository, join(repository.dir, randomBytes(4).toString('hex')))
  return live.commit(manifest, await live.fingerprint(), (await live.stage(manifest)).staged)
}

describe.each([
  ['repository', {}],
  ['copy', { copyTo: { bucket: 'copies' } }],
])('a restore from the %s', (name, settings) => {
  it('brings back the encryption and storage class, also of an object that was uploaded again without them', async () => {
    const prefix = `${name}-settings/`
    const objects = Object.entries({ small: 'small', large: LARGE, same: 'same' })
    for (const [key, body] of objects) await put(prefix + key, body, SETTINGS)
    const driver = openDriver({ prefix, ...settings })
    const manifest = await takePoint(driver, repository, nextRequest())
    for (const [key] of objects) await remove(prefix + key)
    await put(`${prefix}same`, 'same')

    const { warnings } = await restore(driver, manifest)
    for (const [key, body] of objects) {
      expect.soft(await head(prefix + key), key).toMatchObject(SETTINGS)
      expect.soft((await read(prefix + key)).equals(Buffer.from(body)), key).toBe(true)
    }
    expect(warnings).toBeUndefined()
  })

  it('does not write a multipart object a second time, unless its data differs', async () => {
    const key = `${name}-multipart/large`
    await put(key, LARGE)
    const driver = openDriver({ prefix: `${name}-multipart/`, ...settings })
    const manifest = await takePoint(driver, repository, nextRequest())
    await put(key, randomBytes(LARGE.length))
    const other = await takePoint(driver, repository, nextRequest())
    await restore(driver, manifest)
    const { VersionId, ETag } = await head(key)
    expect([VersionId, ETag]).toEqual([expect.any(String), expect.stringContaining('-')])
    await restore(driver, manifest)
    expect((await head(key)).VersionId).toBe(VersionId)

    await restore(driver, other)
    expect((await read(key)).equals(LARGE)).toBe(false)
  })
})

it.each(['rejects', 'ignores'])(
  'restores the data, and names the objects, if the store %s their settings',
  async (behaviour) => {
    const prefix = `${behaviour}/`
    await put(`${prefix}large`, LARGE, SETTINGS)
    await put(`${prefix}small`, 'small', SETTINGS)
    const driver = openDriver({ prefix })
    const manifest = await takePoint(driver, repository, nextRequest())
    for (const key of ['large', 'small']) await remove(prefix + key)

    // Stands in for a store that has lost these features, which SeaweedFS cannot turn off.
    const { send } = S3Client.prototype
    vi.spyOn(S3Client.prototype, 'send').mockImplementation(async function (this: S3Client, ...args: unknown[]) {
      const { input } = args[0] as PutObjectCommand
      if (behaviour === 'rejects' && (input.ServerSideEncryption || input.StorageClass))
        throw Object.assign(new Error('not configured'), {
          name: 'InvalidArgument',
          $metadata: { httpStatusCode: 400 },
        })
      Object.assign(input, { ServerSideEncryption: undefined, StorageClass: undefined })
      return Reflect.apply(send, this, args)
    })
    const { warnings, notes } = await restore(driver, manifest)
    expect(warnings).toEqual([
      {
        id: 'restored-differently',
        message: expect.stringMatching(
          `^2 objects lack the server-side encryption .*: ${prefix}large, ${prefix}small\\.`,
        ),
      },
    ])
    expect(notes).toContainEqual(expect.stringMatching('^2 objects lack the storage class'))
    expect((await read(`${prefix}large`)).equals(LARGE)).toBe(true)
  },
)

it('names the objects that have lost their legal hold', async () => {
  await client.send(new CreateBucketCommand({ Bucket: 'locked', ObjectLockEnabledForBucket: true }))
  await put('held', 'evidence', { Bucket: 'locked', ObjectLockLegalHoldStatus: 'ON' })
  const driver = openDriver({ bucket: 'locked' })
  const manifest = await takePoint(driver, repository, nextRequest())
  await put('held', 'overwritten', { Bucket: 'locked' })
  expect((await restore(driver, manifest)).warnings).toEqual([
    {
      id: 'restored-differently',
      message: expect.stringMatching('^1 objects lack the retention or legal hold .*: held\\.'),
    },
  ])
})
