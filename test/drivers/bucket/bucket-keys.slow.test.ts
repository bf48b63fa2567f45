import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import {
  CreateBucketCommand,
  DeleteObjectCommand,
  PutBucketReplicationCommand,
  PutBucketVersioningCommand,
  PutObjectCommand,
  type S3Client,
} from '@aws-sdk/client-s3'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import {
  type BucketAccess,
  bucketContents,
  createShopClient,
  putObject,
  SHOP_BUCKET,
} from '../../../scripts/sources/bucket.ts'
import { type MotoServer, startMoto } from '../../../scripts/toolbox/moto.ts'
import { keyToPath } from '../../../src/drivers/bucket/restore.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { driverOn } from '../../support/bucket.ts'

/** The S3 stand-in (moto) accepts these keys unchanged. Servers backed by a file system reject most of them. */
const KEYS = [
  'a',
  'a/b',
  'a//b',
  'a/',
  'trailing/slash/',
  'with space and +plus&more=%41',
  'Grüße/日本語/🙂.jpg',
  '\uffee after the emoji in UTF-16 and before it in UTF-8',
  '🙂 first in UTF-16, last in UTF-8',
  '"quoted"\\and\t<xml>',
  'dots/...',
  '-dash%2Fpercent',
  `long/${'k'.repeat(1019)}`,
  `segments/${'é'.repeat(150)}/x`,
]

let moto: MotoServer
let client: S3Client
let access: BucketAccess
let scratch: string
let repository: Repository
beforeAll(async () => {
  moto = await startMoto()
  access = { endpoint: moto.endpoint, caFile: undefined, accessKeyId: 'test', secretAccessKey: 'test' }
  client = createShopClient(access)
  await client.send(new CreateBucketCommand({ Bucket: SHOP_BUCKET }))
  scratch = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  repository = await openRepository()
  for (const [number, key] of KEYS.entries())
    await putObject(client, key, {
      body: number % 3 === 0 ? '' : `body of ${key}`,
      metadata: { number: String(number) },
    })
})
afterAll(async () => {
  client?.destroy()
  await moto?.stop()
  for (const folder of [scratch, repository?.dir]) if (folder) await rm(folder, { recursive: true, force: true })
})

it('backs up unusual keys and empty objects, and restores them both to files and in place', async () => {
  const driver = driverOn(access, {})
  const before = await bucketContents(client)
  const manifest = await takePoint(driver, repository, nextRequest())
  expect(manifest.fileCount).toBe(KEYS.length)
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const { target } = await driver.restore(contextFor(), manifest, source, { dir: join(scratch, 'keys') })
  expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
  expect(await readFile(join(target.connection, keyToPath('a/b')), 'utf8')).toBe('body of a/b')

  for (const Key of KEYS.slice(0, 12)) await client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key }))
  await putObject(client, 'too many', { body: 'x' })
  const live = driver.inPlace
  const confirm = (await live?.fingerprint(contextFor())) ?? ''
  await live?.commit(
    { context: contextFor(), manifest, artifacts: source, dir: join(scratch, 'swap') },
    confirm,
    undefined,
  )
  expect(await bucketContents(client)).toBe(before)
})

it('maps keys to distinct paths inside the restore directory', () => {
  const keys = [
    ...KEYS,
    'two\nlines',
    '../../etc/passwd',
    '/absolute',
    '..',
    '.',
    'a/../b',
    'a%/b',
    'a%2F',
    '',
    'x/'.repeat(500),
    `${'k'.repeat(200)}/k`,
    'k'.repeat(201),
  ]
  const paths = keys.map(keyToPath)
  expect(new Set(paths).size).toBe(keys.length)
  for (const path of paths) {
    expect(path.split('/')).not.toContain('..')
    expect(path.split('/')).not.toContain('')
    expect(Math.max(...path.split('/').map((name) => name.length))).toBeLessThan(256)
    // No file path may be the parent directory of another.
    expect(paths.filter((other) => other.startsWith(`${path}/`))).toEqual([])
  }
})

describe('replication', () => {
  // The stand-in accepts replication calls but replicates nothing, so the test writes the replicas itself.
  const REPLICATED = 'replicated'
  beforeAll(async () => {
    for (const Bucket of [REPLICATED, 'far-away']) {
      await client.send(new CreateBucketCommand({ Bucket }))
      await client.send(new PutBucketVersioningCommand({ Bucket, VersioningConfiguration: { Status: 'Enabled' } }))
    }
    for (const key of ['one', 'two']) await putObject(client, key, { body: key }, REPLICATED)
  })

  async function replication(): Promise<Record<string, boolean>> {
    const driver = driverOn(access, { bucket: REPLICATED, replication: { bucket: 'far-away', within: '0s' } })
    const { checks } = await driver.preflight(contextFor())
    expect(checks.filter(({ required, ok }) => required && !ok)).toEqual([])
    return Object.fromEntries(
      checks.filter(({ name }) => name.startsWith('replication')).map(({ name, ok }) => [name, ok]),
    )
  }

  it('preflight reports whether replication is configured and whether the destination is up to date', async () => {
    expect(await replication()).toEqual({ replication: false, 'replication lag': false })
    const Rules = [
      {
        ID: 'all',
        Status: 'Enabled' as const,
        Priority: 1,
        Filter: { Prefix: '' },
        Destination: { Bucket: 'arn:aws:s3:::far-away' },
      },
    ]
    await client.send(
      new PutBucketReplicationCommand({
        Bucket: REPLICATED,
        ReplicationConfiguration: { Role: 'arn:aws:iam::123456789012:role/copy', Rules },
      }),
    )
    await client.send(new PutObjectCommand({ Bucket: 'far-away', Key: 'one', Body: 'one' }))
    await client.send(new PutObjectCommand({ Bucket: 'far-away', Key: 'two', Body: 'an older two' }))
    expect(await replication()).toEqual({ replication: true, 'replication lag': false })
    await client.send(new PutObjectCommand({ Bucket: 'far-away', Key: 'two', Body: 'two' }))
    expect(await replication()).toEqual({ replication: true, 'replication lag': true })
  })
})
