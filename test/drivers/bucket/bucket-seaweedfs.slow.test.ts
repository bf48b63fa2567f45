/** Tests SeaweedFS as a source. Its listings use a non-standard order and can skip keys at page boundaries. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { PutBucketVersioningCommand, PutObjectCommand, type S3Client } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createShopClient, putObject } from '../../../scripts/sources/bucket.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type S3Server, startS3 } from '../../../scripts/toolbox/s3.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { driverOn } from '../../support/bucket.ts'
import { warningsOf } from '../../support/warnings.ts'

describe.skipIf(!lookUpProgram('weed'))('a SeaweedFS bucket', () => {
  let server: S3Server
  let client: S3Client
  let repository: Repository
  let dir: string
  beforeAll(async () => {
    ;[server, repository, dir] = await Promise.all([
      startS3({ program: 'weed' }),
      openRepository(),
      mkdtemp(join(tmpdir(), 'holdfast-seaweed-')),
    ])
    client = createShopClient(server)
  })
  afterAll(async () => {
    client?.destroy()
    await server?.stop()
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })

  const fill = async (Bucket: string, keys: readonly string[]) => {
    await server.createBucket(Bucket)
    if (Bucket !== 'plain')
      await client.send(new PutBucketVersioningCommand({ Bucket, VersioningConfiguration: { Status: 'Enabled' } }))
    // A new bucket rejects some writes until a volume is assigned to it.
    const write = (key: string) =>
      until(
        () =>
          putObject(client, key, { body: `body of ${key}` }, Bucket).then(
            () => true,
            () => false,
          ),
        { timeoutMs: 60_000, label: key },
      )
    const flat = keys.filter((key) => key.startsWith('k'))
    for (let at = 0; at < flat.length; at += 8) await Promise.all(flat.slice(at, at + 8).map(write))
    // A key that is also a folder must not be written concurrently with the keys below it.
    for (const key of keys) if (!flat.includes(key)) await write(key)
  }
  const many = (count: number) => Array.from({ length: count }, (_, number) => `k${String(number).padStart(4, '0')}`)

  it('says in the backup and after a restore in place that grants are not restored', async () => {
    await fill('public', ['logo'])
    await client.send(new PutObjectCommand({ Bucket: 'public', Key: 'logo', Body: 'logo', ACL: 'public-read' }))
    const driver = driverOn(server, { bucket: 'public' })
    const manifest = await takePoint(driver, repository, nextRequest())
    expect(manifest.omissions).toMatchObject([{ cause: 'unsupported', names: ['grants of objects'] }])
    await putObject(client, 'logo', { body: 'changed' }, 'public')
    const live = bindInPlace(driver, repository, join(dir, 'public'))
    const { notes } = await live.commit(manifest, await live.fingerprint(), (await live.stage(manifest)).staged)
    expect(notes).toContainEqual(expect.stringContaining('public-read'))
  })

  it.each([
    ['where a page ends between a key and those below it', 'border', [...many(999), 'q', 'q/a', 'q/b']],
    [
      'where keys are not ASCII, or also folders',
      'words',
      ['Grad', 'Grüße', 'Gr', 'Gr%C3', 'Gr-1', 'Gr/1', 'ähnlich', '日本語/🙂', 'z'],
    ],
    ['without versions', 'plain', ['q', 'q-x', 'q/a', 'q/a/b', 'q/b', 'q0']],
  ])('is backed up completely (%s)', async (_, bucket, keys) => {
    await fill(bucket, keys)
    const driver = driverOn(server, { bucket })
    const manifest = await takePoint(driver, repository, nextRequest())
    expect(manifest.fileCount).toBe(keys.length)
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver.restore(contextFor(), manifest, source, { dir: join(dir, bucket) })
    expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
    const forgotten = expect.stringContaining('left 2 objects out of its listing, like "q"')
    expect(warningsOf(manifest)).toEqual(bucket === 'plain' ? [forgotten] : [])
  })
})
