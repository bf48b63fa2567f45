/**
 * Backs up and restores sources that contain Holdfast's own repositories and scratch directory, through a real worker.
 */
import { mkdir, readdir, readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { PutObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { SHOP_BUCKET } from '../../scripts/sources/bucket.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { loadConfig } from '../../src/config/load.ts'
import { createSilentContext } from '../../src/core/progress.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { createServices } from '../../workers/services.ts'
import { openShop, type Shop } from '../support/bucket.ts'
import { answer } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

let shop: Shop
let stack: SourceStack
let root: string

const sample = (driver: string, config: object) =>
  ({ driver, config, env: {}, close: async () => {} }) as unknown as SampleSource
const on = (...args: string[]) => ['--config', stack.configFile, ...args]
const listPoints = async (source: string) =>
  (await answer<{ points: PointSummary[] }>(on('point', 'list', source))).points
const putObject = (Key: string, Body: string) =>
  shop.client.send(new PutObjectCommand({ Bucket: SHOP_BUCKET, Key, Body }))

beforeAll(async () => {
  shop = await openShop(1)
  root = join(shop.scratchRoot, 'srv')
  await mkdir(join(root, 'backups'), { recursive: true })
  await mkdir(join(root, 'scratch'))
  const bucket = { ...shop.access, bucket: SHOP_BUCKET }
  const sources: Record<string, OpenSample> = {
    photos: async () => sample('bucket', { ...bucket, repository: 'bucket' }),
    site: async () => sample('files', { root, repository: 'folder', scratchDir: join(root, 'scratch') }),
  }
  const repositories = {
    bucket: { type: 's3', ...bucket, prefix: 'backups/' },
    folder: { type: 'folder', path: join(root, 'backups') },
  }
  stack = await openSourceStack(sources, { repositories })
})
afterAll(async () => {
  await stack?.close()
  await shop?.close()
})

/** Takes two backups with `change` between them, and restores the first in place. Returns the first backup's result. */
async function restoreFirstOfTwo(source: string, change: () => Promise<unknown>) {
  const first = await stack.run('backup', { source })
  await change()
  const second = await stack.run('backup', { source })
  const services = createServices(await loadConfig(stack.configFile), stack.client)
  const confirm = await (await services.driver(source)).inPlace
    ?.fingerprint(createSilentContext())
    .finally(() => services.close())
  await answer(on('restore', source, first.id, '--in-place', '--confirm', confirm ?? ''))
  expect((await listPoints(source)).map(({ kind }) => kind).sort()).toEqual([
    'manual',
    'manual',
    'post_restore',
    'pre_restore',
  ])
  for (const { id } of [first, second]) expect(await answer(on('verify', source, id))).toMatchObject({ ok: true })
  return first
}

it('a restore of a bucket keeps the repository in that bucket, and restores the objects beside it', async () => {
  await putObject('backups/notes.txt', 'old')
  const { omissions } = await restoreFirstOfTwo('photos', () => putObject('backups/notes.txt', 'new'))
  expect(omissions).toMatchObject([
    { reason: "Holdfast's own storage", names: ['backups/holdfast-repository.json', 'backups/holdfast/'] },
  ])
  expect(await shop.text('backups/notes.txt')).toBe('old')
})

it('a restore of a folder keeps the repository and the scratch directory in that folder', async () => {
  const page = join(root, 'index.html')
  await writeFile(page, 'old')
  const { omissions } = await restoreFirstOfTwo('site', () => writeFile(page, 'new'))
  expect(omissions).toMatchObject([{ reason: "Holdfast's own storage", names: ['backups/', 'scratch/'] }])
  expect(await readFile(page, 'utf8')).toBe('old')
  const [kept = ''] = (await readdir(dirname(root))).filter((name) => name.startsWith('srv_pre_restore_'))
  expect((await readdir(join(dirname(root), kept))).sort()).toEqual(['.holdfast-kept', 'index.html'])
})
