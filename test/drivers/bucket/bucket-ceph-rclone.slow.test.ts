/** Tests that a restore brings back the attributes of objects on Ceph and rclone, or names those that it could not. */
import { randomBytes } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import {
  DeleteObjectCommand,
  GetObjectTaggingCommand,
  HeadObjectCommand,
  ListObjectsV2Command,
  PutBucketVersioningCommand,
  PutObjectCommand,
  S3Client,
} from '@aws-sdk/client-s3'
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { createShopClient } from '../../../scripts/sources/bucket.ts'
import { type CephGateway, startCeph } from '../../../scripts/toolbox/ceph.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { startRclone } from '../../../scripts/toolbox/rclone.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { driverOn } from '../../support/bucket.ts'
import { getAccess } from '../../support/s3-endpoint.ts'

const Bucket = 'source'
const ATTRIBUTES = { ContentType: 'text/plain', CacheControl: 'max-age=60', Metadata: { owner: 'Jane Doe' } }
const TAGS = { Tagging: 'full%20name=Jane%20Doe&sum=1%2B1' }

let repository: Repository
beforeAll(async () => {
  repository = await openRepository()
})
afterAll(() => repository && rm(repository.dir, { recursive: true, force: true }))
afterEach(() => vi.restoreAllMocks())

async function restore(driver: Source, manifest: Manifest) {
  const live = bindInPlace(driver, repository, join(repository.dir, randomBytes(4).toString('hex')))
  return live.commit(manifest, await live.fingerprint(), (await live.stage(manifest)).staged)
}

describe.each(['ceph-18', 'ceph-20'] as const)('%s', (program) => {
  describe.skipIf(!lookUpProgram(program))('a restore in place', () => {
    let server: CephGateway
    let client: S3Client
    beforeAll(async () => {
      server = await startCeph(program)
      client = createShopClient(getAccess(server))
      for (const name of [Bucket, 'copies']) await server.createBucket(name)
      const VersioningConfiguration = { Status: 'Enabled' } as const
      await client.send(new PutBucketVersioningCommand({ Bucket: 'copies', VersioningConfiguration }))
    })
    afterAll(async () => {
      client?.destroy()
      await server?.stop()
    })

    /** Stores the objects, backs them up and deletes them. */
    async function loseObjects(prefix: string, objects: Record<string, Buffer>, attributes: object, settings = {}) {
      for (const [key, Body] of Object.entries(objects))
        await client.send(new PutObjectCommand({ Bucket, Key: prefix + key, Body, ...attributes }))
      const sizes = { partSize: '5MB', copyPartSize: '5MB' }
      const driver = driverOn(getAccess(server), { bucket: Bucket, prefix, ...sizes, ...settings })
      const manifest = await takePoint(driver, repository, nextRequest())
      for (const key of Object.keys(objects)) await client.send(new DeleteObjectCommand({ Bucket, Key: prefix + key }))
      return { driver, manifest }
    }

    it.each([
      ['repository', {}],
      ['copy', { copyTo: { bucket: 'copies' } }],
    ])('from the %s brings back the attributes of small and large objects', async (name, settings) => {
      const objects = { small: Buffer.from('small'), large: randomBytes(6_000_000) }
      const { driver, manifest } = await loseObjects(`${name}/`, objects, { ...ATTRIBUTES, ...TAGS }, settings)
      expect((await restore(driver, manifest)).warnings).toBeUndefined()
      for (const Key of Object.keys(objects).map((key) => `${name}/${key}`)) {
        expect.soft(await client.send(new HeadObjectCommand({ Bucket, Key })), Key).toMatchObject(ATTRIBUTES)
        expect.soft((await client.send(new GetObjectTaggingCommand({ Bucket, Key }))).TagSet, Key).toEqual([
          { Key: 'full name', Value: 'Jane Doe' },
          { Key: 'sum', Value: '1+1' },
        ])
      }
    })

    it.each([
      ['Tagging', 'tags', TAGS],
      ['Metadata', 'metadata', ATTRIBUTES],
      ['CacheControl', 'headers', ATTRIBUTES],
      ['ContentType', 'headers', { ContentType: 'text/plain' }],
    ])('warns if the store ignores %s', async (field, label, attributes) => {
      const { driver, manifest } = await loseObjects(`${field}/`, { key: Buffer.from('x') }, attributes)
      // Stands in for a store that accepts the field and drops it.
      const { send } = S3Client.prototype
      vi.spyOn(S3Client.prototype, 'send').mockImplementation(function (this: S3Client, ...args: unknown[]) {
        if (args[0] instanceof PutObjectCommand) Reflect.deleteProperty(args[0].input, field)
        return Reflect.apply(send, this, args)
      })
      expect((await restore(driver, manifest)).warnings).toEqual([
        { id: 'restored-differently', message: expect.stringMatching(`lack the ${label} .*${field}/key`) },
      ])
    })
  })
})

it.skipIf(!lookUpProgram('rclone-s3'))(
  'restores into a store that lists by date, but takes no backup of it',
  async () => {
    const server = await startRclone()
    onTestFinished(server.stop)
    await server.createBucket(Bucket)
    const client = createShopClient(getAccess(server))
    onTestFinished(() => client.destroy())
    // rclone takes the modification time of the file from this field.
    const write = (Key: string, seconds: number) =>
      client.send(new PutObjectCommand({ Bucket, Key, Body: Key, Metadata: { mtime: String(seconds) } }))
    for (const [number, name] of ['a', 'b', 'c'].entries()) await write(name, 1e9 + number)
    const driver = driverOn(getAccess(server), { bucket: Bucket, tags: false })
    const manifest = await takePoint(driver, repository, nextRequest())

    await client.send(new DeleteObjectCommand({ Bucket, Key: 'a' }))
    await write('surplus', 1)
    await expect(takePoint(driver, repository, nextRequest())).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    await restore(driver, manifest)
    const { Contents = [] } = await client.send(new ListObjectsV2Command({ Bucket }))
    expect(Contents.map(({ Key }) => Key).sort()).toEqual(['a', 'b', 'c'])
  },
)
