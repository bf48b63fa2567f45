import { randomBytes } from 'node:crypto'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { DeleteObjectCommand, PutObjectTaggingCommand } from '@aws-sdk/client-s3'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { listKeys, putObject, SHOP_BUCKET } from '../../../scripts/sources/bucket.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import { HoldfastError } from '../../../src/core/errors.ts'
import { listStoredObjects, type Manifest } from '../../../src/core/records/schemas.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import { keyToPath } from '../../../src/drivers/bucket/restore.ts'
import { formatChangeLines } from '../../../src/driver-kit/confirm-in-place.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { run } from '../../../src/util/process/run.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { type Bench, openBench, recordDownloads } from '../../support/bucket.ts'

let bench: Bench
let shop: Bench['shop']
let repository: Bench['repository']
let driver: Source
beforeEach(async () => {
  bench = await openBench()
  ;({ shop, repository } = bench)
  driver = shop.driver()
})
afterEach(() => bench?.close())

const source = () => bench.source()
const incremental = (base: Manifest) => takePoint(driver, repository, { ...nextRequest(), kind: 'incremental', base })
const restoreInPlace = (manifest: Manifest, options?: DriverRestoreOptions) =>
  bench.restoreInPlace(driver, manifest, options)

const setTags = (Key: string, tags: Record<string, string>) => {
  const TagSet = Object.entries(tags).map(([Key, Value]) => ({ Key, Value }))
  return shop.client.send(new PutObjectTaggingCommand({ Bucket: SHOP_BUCKET, Key, Tagging: { TagSet } }))
}
const remove = (Key: string) => shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key }))

it('an incremental backup downloads and stores only changed objects, and needs only the full backup and no private key', async () => {
  const video = randomBytes(6_000_000)
  await putObject(shop.client, 'video.bin', { body: video })
  const full = await takePoint(driver, repository, nextRequest())
  await putObject(shop.client, 'photos/new.jpg', { body: 'new' })
  await putObject(shop.client, 'photos/0/0004.jpg', { body: 'retouched' })
  await putObject(shop.client, 'video.bin', { body: Buffer.concat([Buffer.from('a new title'), video]) })
  await remove('photos/large.bin')
  await setTags('photos/1/0001.jpg', { album: 'best' })
  await setTags('photos/1/0005.jpg', {})
  await setTags('readme.txt', { language: 'en' })
  const then = await shop.contents()
  const { result: second, downloaded } = await recordDownloads(() => incremental(full))

  expect(downloaded).toEqual(['photos/0/0004.jpg', 'photos/new.jpg', 'video.bin'])
  expect(second).toMatchObject({ parents: [full.id], warnings: [] })
  expect(second.storedBytes).toBeLessThan(video.length / 2)
  await bench.expectVerified(driver, second)
  for (const key of ['photos/new.jpg', 'photos/2/0002.jpg', 'readme.txt']) await remove(key)
  await restoreInPlace(second)
  expect(await shop.contents()).toBe(then)
})

it('an incremental backup reports objects that change or vanish after the listing', async () => {
  const full = await takePoint(driver, repository, nextRequest())
  await putObject(shop.client, 'readme.txt', { body: 'listed' })
  driver = shop.driver({ concurrency: 1 })
  const beforeRequest = async (key: string) => {
    if (key !== 'photos/0/0000.jpg') return
    await remove('photos/3/0003.jpg')
    await putObject(shop.client, 'readme.txt', { body: 'overwritten' })
  }
  const { result: second } = await recordDownloads(() => incremental(full), beforeRequest)
  expect(second.omissions).toMatchObject([{ cause: 'vanished', names: ['photos/3/0003.jpg'] }])
  expect(second.warnings).toEqual([
    { id: 'source-changed', message: expect.stringContaining('1 objects changed during the backup') },
  ])
  await bench.expectVerified(driver, second, [{ name: 'readme', key: 'readme.txt', text: 'overwritten' }])
})

it('restores one key of a delta without the segments of other objects', async () => {
  const full = await takePoint(driver, repository, nextRequest())
  await putObject(shop.client, 'photos/new.jpg', { body: 'new' })
  const second = await incremental(full)
  const others = full.artifacts.filter(({ role }) => role === 'objects').slice(1)
  expect(others.length).toBeGreaterThan(0)
  for (const { key } of others) repository.store.overwrite(key, Buffer.alloc(0))
  const restore = (key: string) =>
    driver.restore(contextFor(), second, source(), { dir: join(shop.scratchRoot, 'one'), options: { parts: [key] } })
  await expect(restore('readme.txt')).rejects.toMatchObject({ code: 'INTEGRITY' })
  const { target } = await restore('photos/1/0001.jpg')
  expect(await readFile(join(target.connection, keyToPath('photos/1/0001.jpg')), 'utf8')).toBe('photo 1 '.repeat(50))
})

it('a restore in place restores contents, metadata and tags, and deletes extra objects', async () => {
  const before = await shop.contents()
  const manifest = await takePoint(driver, repository, nextRequest())
  await putObject(shop.client, 'readme.txt', { body: 'a ship' })
  // Same contents, different metadata.
  await putObject(shop.client, 'photos/1/0001.jpg', { body: 'photo 1 '.repeat(50), type: 'image/png' })
  await putObject(shop.client, 'photos/added.jpg', { body: 'added' })
  await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key: 'photos/large.bin' }))
  const { notes } = await restoreInPlace(manifest)
  expect(await shop.contents()).toBe(before)
  expect(notes).toEqual([expect.stringContaining('older versions')])
  expect(await shop.leftovers()).toEqual([])
})

it('restores a large object by multipart upload and leaves no pending upload', async () => {
  driver = shop.driver({ partSize: '5MB' })
  await putObject(shop.client, 'big.bin', {
    body: Buffer.alloc(12_000_000, 'abcdefg'),
    type: 'text/x-big',
    metadata: { a: 'b' },
    tags: 'c=d',
  })
  const before = await shop.contents()
  const manifest = await takePoint(driver, repository, nextRequest())
  await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key: 'big.bin' }))
  await restoreInPlace(manifest)
  expect(await shop.contents()).toBe(before)
  expect(await shop.leftovers()).toEqual([])
})

it('restores selected keys and prefixes to a new instance, or in place without touching other keys', async () => {
  const manifest = await takePoint(driver, repository, nextRequest())
  const parts = ['readme.txt', 'photos/3/']
  const { target } = await driver.restore(contextFor(), manifest, source(), {
    dir: join(shop.scratchRoot, 'some'),
    options: { parts },
  })
  expect(await readFile(join(target.connection, keyToPath('readme.txt')), 'utf8')).toBe('a shop')
  expect((await readFile(join(target.dir, 'index.ndjson'), 'utf8')).split('\n').filter(Boolean)).toHaveLength(4)

  const missing = driver.restore(contextFor(), manifest, source(), {
    dir: join(shop.scratchRoot, 'none'),
    options: { parts: ['nope/'] },
  })
  await expect(missing).rejects.toMatchObject({ code: 'NOT_FOUND' })

  await putObject(shop.client, 'readme.txt', { body: 'a ship' })
  await putObject(shop.client, 'photos/3/added.jpg', { body: 'added' })
  await putObject(shop.client, 'photos/1/added.jpg', { body: 'added' })
  await restoreInPlace(manifest, { parts })
  const keys = (await shop.contents()).split('\n').map((line) => (JSON.parse(line) as [string])[0])
  expect(keys).toEqual(expect.arrayContaining(['photos/3/added.jpg', 'photos/1/added.jpg', 'readme.txt']))
  await restoreInPlace(manifest, { parts, mode: 'replace' })
  const after = await shop.contents()
  expect(after).not.toContain('photos/3/added.jpg')
  expect(after).toContain('photos/1/added.jpg')
})

it('leaves the bucket unchanged on a wrong confirmation, a non-empty target in mode empty, or a damaged segment', async () => {
  const manifest = await takePoint(driver, repository, nextRequest())
  await putObject(shop.client, 'readme.txt', { body: 'a ship' })
  const before = await shop.contents()
  await expect(driver.inPlace?.check(bench.request(manifest), 'another')).rejects.toMatchObject({
    code: 'CONFIRM_MISMATCH',
  })
  await expect(restoreInPlace(manifest, { mode: 'empty' })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
  const damaged = {
    ...manifest,
    artifacts: manifest.artifacts.map((one) => (one.role === 'objects' ? { ...one, blake3: '0'.repeat(64) } : one)),
  }
  await expect(restoreInPlace(damaged)).rejects.toMatchObject({ code: 'INTEGRITY' })
  expect(await shop.contents()).toBe(before)
})

it('a restore that is cancelled during staging throws CANCELLED and leaves the bucket unchanged', async () => {
  const manifest = await takePoint(driver, repository, nextRequest())
  const before = await shop.contents()
  const context = contextFor(({ phase }) => phase === 'extract')
  await expect(driver.inPlace?.stage(bench.request(manifest, {}, context))).rejects.toMatchObject({ code: 'CANCELLED' })
  expect(await shop.contents()).toBe(before)
})

describe('a restore to another bucket or prefix', () => {
  let manifest: Manifest
  beforeEach(async () => {
    manifest = await takePoint(driver, repository, nextRequest())
  })

  const restoreInPlace = (options: DriverRestoreOptions) => bench.restoreInPlace(driver, manifest, options)

  it('restores below a prefix of the source bucket without touching other keys', async () => {
    const before = await shop.contents()
    await putObject(shop.client, 'zz', { body: 'after the point' })
    await restoreInPlace({ into: `${SHOP_BUCKET}/restored/` })
    expect(await shop.contents(SHOP_BUCKET, 'restored/')).toBe(before)
    const rest = (await shop.contents()).split('\n').filter((line) => !line.startsWith('["restored/'))
    expect(rest.slice(0, -1).join('\n')).toBe(before)
    expect(rest.at(-1)).toContain('"zz"')
  })

  it('refuses a non-empty target by default, keeps extra keys with upsert and deletes them with replace', async () => {
    await shop.createBucket('other')
    await putObject(shop.client, 'photos/3/mine.jpg', { body: 'mine' }, 'other')
    await putObject(shop.client, 'photos/1/mine.jpg', { body: 'mine' }, 'other')
    const before = await shop.contents('other')
    const options = { into: 'other', parts: ['photos/3/'] }
    await expect(restoreInPlace(options)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('mine.jpg'),
    })
    expect(await shop.contents('other')).toBe(before)

    await restoreInPlace({ ...options, mode: 'upsert' })
    expect(await listKeys(shop.client, 'other')).toHaveLength(5)
    await restoreInPlace({ ...options, mode: 'replace' })
    expect(await listKeys(shop.client, 'other')).toHaveLength(4)
    expect(await listKeys(shop.client, 'other')).toContain('photos/1/mine.jpg')
    expect(await shop.contents('other', 'photos/3/')).toBe(await shop.contents(SHOP_BUCKET, 'photos/3/'))
  })

  it('does not accept the fingerprint of the source as confirmation for another target', async () => {
    await shop.createBucket('other')
    await putObject(shop.client, 'mine.txt', { body: 'mine' }, 'other')
    const before = await shop.contents('other')
    const ofSource = (await driver.inPlace?.fingerprint(contextFor())) ?? ''
    for (const options of [
      { into: 'other', mode: 'replace' },
      { into: 'other/deep/', mode: 'upsert' },
    ] as const) {
      const refusal = { code: 'CONFIRM_MISMATCH', object: expect.stringContaining(`/${options.into}`) }
      await expect(driver.inPlace?.check(bench.request(manifest, options), ofSource)).rejects.toMatchObject(refusal)
      await expect(driver.inPlace?.commit(bench.request(manifest, options), ofSource, undefined)).rejects.toMatchObject(
        refusal,
      )
    }
    expect(await shop.contents('other')).toBe(before)
  })

  it('refuses a target that overlaps a repository or the copyTo bucket, even if confirmed', async () => {
    await shop.createBucket('other')
    await putObject(
      shop.client,
      'backups/holdfast/v1/orders/20260101_000000_full/manifest.json',
      { body: '{}' },
      'other',
    )
    const before = await shop.contents('other')
    for (const into of ['other', 'other/backups/', 'other/backups/holdfast/v1/'])
      await expect(restoreInPlace({ into, mode: 'replace' })).rejects.toMatchObject({
        code: 'INPUT_INVALID',
        message: expect.stringContaining('is a Holdfast repository'),
      })
    expect(await shop.contents('other')).toBe(before)
    const copying = shop.driver({ copyTo: { bucket: 'other' } })
    await expect(
      bench.restoreInPlace(copying, manifest, { into: 'other/deep/', mode: 'upsert' }),
    ).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      message: expect.stringContaining('it is the copyTo bucket'),
    })
  })

  it('resumes an interrupted restore into a target that was empty', async () => {
    await shop.createBucket('other')
    const confirm = (await driver.inPlace?.fingerprint(contextFor())) ?? ''
    const swap = (context = contextFor()) =>
      driver.inPlace?.commit(bench.request(manifest, { into: 'other' }, context), confirm, undefined)
    // Eight uploads run at once, so the ninth starts only after one has finished.
    await expect(swap(contextFor(({ phase, parts = 0 }) => phase === 'extract' && parts > 8))).rejects.toMatchObject({
      code: 'CANCELLED',
    })
    expect((await listKeys(shop.client, 'other')).length).toBeGreaterThan(0)
    await swap()
    expect(await shop.contents('other')).toBe(await shop.contents())
  })

  it('restores a deleted bucket into another existing bucket', async () => {
    const before = await shop.contents()
    const versions = await shop.removeBucket(SHOP_BUCKET)
    expect(versions).toBeGreaterThan(0)
    await expect(driver.inPlace?.fingerprint(contextFor())).resolves.toMatch(/#absent$/)
    await expect(restoreInPlace({ into: 'nowhere' })).rejects.toMatchObject({
      code: 'NOT_FOUND',
      next: expect.stringContaining('create the bucket'),
    })
    await shop.createBucket('new-shop')
    await restoreInPlace({ into: 'new-shop' })
    expect(await shop.contents('new-shop')).toBe(before)
  })

  it('refuses a prefix that makes a key too long, and a target without a bucket name', async () => {
    const options = { into: `${SHOP_BUCKET}/${'deep/'.repeat(203)}`, parts: ['readme.txt'] }
    await expect(restoreInPlace(options)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: 'readme.txt' })
    await expect(restoreInPlace({ into: '/restored' })).rejects.toMatchObject({ code: 'INPUT_INVALID', object: 'into' })
  })
})

describe('a diff', () => {
  let manifest: Manifest
  beforeEach(async () => {
    driver = shop.driver({ exclude: ['cache/'] })
    manifest = await takePoint(driver, repository, nextRequest())
  })

  async function runDiff(options: DriverRestoreOptions = {}) {
    const found = await driver.inPlace?.diff?.(bench.request(manifest, options))
    if (!found) throw new Error('the driver compares nothing')
    return { found, lines: formatChangeLines(found) }
  }

  /** Changes, adds and deletes objects in the live bucket. */
  async function modifyBucket(): Promise<void> {
    await putObject(shop.client, 'readme.txt', { body: 'an entirely other text' })
    await putObject(shop.client, 'photos/1/0001.jpg', { body: 'PHOTO 1 '.repeat(50) })
    await putObject(shop.client, 'photos/added.jpg', { body: 'added' })
    await putObject(shop.client, 'cache/added.jpg', { body: 'none of ours' })
    await shop.client.send(new DeleteObjectCommand({ Bucket: SHOP_BUCKET, Key: 'photos/large.bin' }))
  }

  it('reports changes by key, size and ETag without writing to the bucket', async () => {
    expect((await runDiff()).lines).toEqual([])
    await modifyBucket()
    const before = await shop.contents()
    const { found, lines } = await runDiff()
    expect(lines).toEqual([
      '~ photos/1/0001.jpg  (different ETag)',
      '- photos/added.jpg',
      '+ photos/large.bin',
      expect.stringMatching(/^~ readme\.txt {2}\(22 bytes instead of \d+\)$/),
    ])
    expect(found).toMatchObject({
      target: expect.stringContaining(`the live bucket ${SHOP_BUCKET}`),
      added: 1,
      changed: 2,
      removed: 1,
    })
    expect(await shop.contents()).toBe(before)
    await bench.restoreInPlace(driver, manifest)
    expect(await runDiff()).toMatchObject({ lines: [], found: { same: found.same + 3 } })
  })

  it('keys that the backup excluded are listed, and are not removed even if the source selects them now', async () => {
    await putObject(shop.client, 'cache/added.jpg', { body: 'excluded' })
    manifest = await takePoint(driver, bench.repository, nextRequest())
    expect(manifest.omissions).toMatchObject([
      { cause: 'configured', names: expect.arrayContaining(['cache/added.jpg']) },
    ])
    driver = shop.driver({})
    expect((await runDiff()).lines).toEqual([])
    const before = await shop.contents()
    await bench.restoreInPlace(driver, manifest)
    expect(await shop.contents()).toEqual(before)
  })

  it('reports no removals for selected keys or upsert, and refuses a key that is not in the recovery point', async () => {
    await modifyBucket()
    expect((await runDiff({ parts: ['photos/'] })).lines).toEqual([
      '~ photos/1/0001.jpg  (different ETag)',
      '+ photos/large.bin',
    ])
    expect((await runDiff({ mode: 'upsert' })).found).toMatchObject({ removed: 0, added: 1, changed: 2 })
    expect((await runDiff({ parts: ['photos/'], mode: 'replace' })).found).toMatchObject({ removed: 1 })
    expect((await runDiff({ patterns: ['photos/*.bin'] })).lines).toEqual(['+ photos/large.bin'])
    for (const part of ['nowhere/', 'photos/added.jpg', 'photos/*.bin'])
      await expect(runDiff({ parts: [part] })).rejects.toMatchObject({ code: 'NOT_FOUND', object: part })
  })

  it('names the live bucket in the error if it is missing, rejects the credentials or is not trusted', async () => {
    const failed = async (more: object) => {
      driver = shop.driver({ exclude: ['cache/'], ...more })
      return runDiff().then(
        () => undefined,
        (error: HoldfastError) => error,
      )
    }
    expect(await failed({ bucket: 'nowhere' })).toMatchObject({
      code: 'SOURCE_UNFIT',
      object: 'nowhere',
      message: expect.stringContaining('NoSuchBucket'),
      next: 'create the bucket, or correct its name',
    })
    expect(await failed({ secretAccessKey: 'accessKeyId' })).toMatchObject({
      code: 'SOURCE_UNFIT',
      object: SHOP_BUCKET,
      message: expect.stringContaining(`the bucket ${SHOP_BUCKET} at `),
      next: expect.stringMatching(/^correct accessKeyId and secretAccessKey/),
    })
    expect(await failed({ caFile: undefined })).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      object: SHOP_BUCKET,
      retryable: false,
      next: expect.stringMatching(/^set caFile to /),
    })
  })

  it('names the repository if reading it fails, and throws INTEGRITY for a truncated index', async () => {
    for (const code of ['STORE_UNREACHABLE', 'STORE_DENIED'] as const) {
      const read = async () => {
        throw new HoldfastError(code, 'the repository has other things to do', { object: 'hot' })
      }
      const diff = driver.inPlace?.diff?.({ ...bench.request(manifest), artifacts: { ...bench.source(), read } })
      await expect(diff).rejects.toMatchObject({ code, object: 'hot' })
    }
    const { store } = bench.repository
    const key = manifest.artifacts.find(({ role }) => role === 'index')?.key ?? ''
    store.overwrite(key, (await readObject(store, key)).subarray(0, -1))
    await expect(runDiff()).rejects.toMatchObject({ code: 'INTEGRITY' })
  })
})

const readme = await readFile('docs/drivers/bucket.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''

describe('the README of the bucket driver', () => {
  it('shows a valid configuration', () => {
    const { sources } = parse(block('yaml')) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['photos'])).toMatchObject({ driver: 'bucket', tags: true, segmentSize: '256MB' })
  })

  it('shows commands that extract one object from a full backup, a delta and a download', async () => {
    const root = shop.scratchRoot
    const unpack = /```sh unpack\n(.*?)```/s.exec(await readFile('docs/format.md', 'utf8'))?.[1]
    const extract = async (dir: string, first = '') => {
      await run({ program: 'bash', args: ['-e', '-c', first + block('sh')], cwd: dir })
      return readFile(join(dir, 'logo.png'), 'utf8')
    }
    await putObject(shop.client, 'photos/logo.png', { body: 'the logo', tags: 'a=b' })
    const full = await takePoint(driver, repository, nextRequest())
    await putObject(shop.client, 'photos/1/0001.jpg', { body: 'shorter' })
    const delta = await incremental(full)
    expect(delta.parents).toEqual([full.id])
    for (const manifest of [full, delta]) {
      for (const { key } of listStoredObjects(manifest)) {
        await mkdir(dirname(join(root, key)), { recursive: true })
        await writeFile(join(root, key), await readObject(repository.store, key))
      }
      const dir = join(root, 'holdfast/v1/orders', manifest.id)
      await writeFile(join(dir, 'manifest.json'), JSON.stringify(manifest))
      await writeFile(join(dir, 'identity.txt'), await readFile(repository.identity.file))
      expect(await extract(dir, unpack)).toBe('the logo')
    }
    await restoreFiles(delta, source(), { into: join(root, 'plain'), onProgress() {} })
    expect(await extract(root)).toBe('the logo')
  })
})
