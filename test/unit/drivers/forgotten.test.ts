import { chown, mkdir, mkdtemp, readdir, rm, stat, utimes } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { keepDirAlive, removeAbandonedDirs } from '../../../src/drivers/kit/scratch-dir.ts'
import { until } from '../../../src/process/wait.ts'

let root: string
beforeEach(async () => {
  root = await mkdtemp(join(tmpdir(), 'hf-forgotten-'))
})
afterEach(() => rm(root, { recursive: true, force: true }))

const LONG_AGO = new Date(Date.now() - 25 * 3600 * 1000)

async function folder(name: string): Promise<string> {
  const path = join(root, name)
  await mkdir(join(path, 'dump'), { recursive: true })
  await utimes(path, LONG_AGO, LONG_AGO)
  return path
}

it('removes directories abandoned for a day, but not those in use or with another prefix or owner', async () => {
  await folder('holdfast-dump-dead')
  await folder('holdfast-restore-other')
  const used = await folder('holdfast-dump-alive')
  const done = keepDirAlive(used, 5)
  await until(async () => (await stat(used)).mtimeMs > LONG_AGO.getTime() + 1000, { timeoutMs: 10_000, everyMs: 5, what: 'a sign of life' })
  done()
  const kept = ['holdfast-dump-alive', 'holdfast-restore-other']
  if (process.getuid?.() === 0) {
    await chown(await folder('holdfast-dump-foreign'), 12345, 12345)
    kept.push('holdfast-dump-foreign')
  }
  await removeAbandonedDirs(root, 'holdfast-dump-')
  expect((await readdir(root)).sort()).toEqual(kept.sort())
  await removeAbandonedDirs(join(root, 'nowhere'), 'holdfast-dump-')
})
