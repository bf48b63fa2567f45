/** Restores the intact part of damaged recovery points on the command line, with a real worker. */
import { randomBytes } from 'node:crypto'
import { glob, link, mkdir, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { PutObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { openShop, type Shop } from '../support/bucket.ts'
import { answer, refusal } from '../support/cli.ts'
import { setAttribute, waitUntilSettled } from '../support/files/tree.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { formatWarning } from '../../src/core/warnings.ts'

const MB = 1024 * 1024
let shop: Shop
let stack: SourceStack
let root: string

const sample = (driver: string, config: object) =>
  ({ driver, config, env: {}, close: async () => {} }) as unknown as SampleSource
const on = (...args: string[]) => ['--config', stack.configFile, ...args]
const findObjects = async (source: string, id: string, pattern: string) =>
  (await Array.fromAsync(glob(join(dirname(stack.configFile), 'hot/holdfast/v1', source, id, 'data', pattern)))).sort()

/**
 * Restores with --skip-unrestorable, and returns the folder with the restored data and the names in the list of damaged
 * items.
 */
async function restoreIntactPart(...args: string[]) {
  const { connection = '', warnings = [] } = await answer<RestoreReport>(
    on('restore', ...args, '--skip-unrestorable'),
    3,
  )
  const [, list = ''] = /The complete list is in (\S+)/.exec(warnings.map(formatWarning).join('\n')) ?? []
  return { folder: connection, lost: (await readFile(list, 'utf8')).trim().split('\n') }
}

beforeAll(async () => {
  shop = await openShop(1)
  await shop.createBucket('videos')
  root = join(shop.scratchRoot, 'site')
  const sources: Record<string, OpenSample> = {
    site: async () => sample('files', { root, secrets: { detect: false } }),
    videos: async () => sample('bucket', { ...shop.access, bucket: 'videos', segmentSize: '1MB' }),
  }
  stack = await openSourceStack(sources)
})
afterAll(async () => {
  await stack?.close()
  await shop?.close()
})

it('returns every intact file of a full backup and of its delta, by the command that the failed restore prints', async () => {
  const names = Array.from({ length: 30 }, (_, number) => `media/${String(number).padStart(2, '0')}`)
  await mkdir(join(root, 'media'), { recursive: true })
  setAttribute(join(root, 'media'), 'user.origin', 'test')
  for (const name of names) await writeFile(join(root, name), randomBytes(0.6 * MB))
  await link(join(root, 'media/00'), join(root, 'other-name'))
  await waitUntilSettled(root)
  const full = await stack.run('backup', { source: 'site' })
  await writeFile(join(root, 'media/00-new'), 'new')
  const delta = await stack.run('backup', { source: 'site' })
  expect(delta.parents).toEqual([full.id])
  const [first = ''] = await findObjects('site', full.id, 'tree.tar/*')
  const bytes = await readFile(first)
  await rm(first)
  await writeFile(first, bytes.fill(0, MB, MB + 16))

  const { next } = await refusal(on('restore', 'site', delta.id))
  expect(next).toContain(`holdfast restore site ${delta.id} --skip-unrestorable`)
  for (const args of [[full.id], [delta.id], [delta.id, '--into', join(dirname(stack.configFile), 'rescued')]]) {
    const { folder, lost } = await restoreIntactPart('site', ...args)
    const restored = (await readdir(join(folder, 'media'))).map((name) => `media/${name}`)
    const isDelta = args[0] === delta.id
    expect(lost).toEqual(expect.arrayContaining(['media/00', 'other-name']))
    expect(restored.length).toBeGreaterThan(15)
    expect([...restored, ...lost.filter((name) => name.startsWith('media/'))].sort()).toEqual(
      [...names, ...(isDelta ? ['media/00-new'] : [])].sort(),
    )
    for (const name of restored)
      expect((await readFile(join(folder, name))).equals(await readFile(join(root, name))), name).toBe(true)
  }
})

it('returns the intact objects of a bucket if a stored object is missing', async () => {
  const objects = new Map(['a', 'b', 'c', 'd', 'e', 'f'].map((key) => [key, randomBytes(0.75 * MB)]))
  for (const [Key, Body] of objects) await shop.client.send(new PutObjectCommand({ Bucket: 'videos', Key, Body }))
  const { id } = await stack.run('backup', { source: 'videos' })
  const [first = ''] = await findObjects('videos', id, 'objects*/**/*.age')
  await rm(first)
  expect(await refusal(on('restore', 'videos', id))).toMatchObject({
    code: 'INTEGRITY',
    next: expect.stringContaining('--skip-unrestorable'),
  })
  const { folder, lost } = await restoreIntactPart('videos', id)
  const restored = await readdir(folder)
  expect([...lost, ...restored].sort()).toEqual([...objects.keys()])
  expect(restored.length).toBeGreaterThan(3)
  for (const key of restored) expect(objects.get(key)?.equals(await readFile(join(folder, key))), key).toBe(true)
})
