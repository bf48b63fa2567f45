import { chown, mkdir, mkdtemp, readdir, rm, stat, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import {
  createMarkedDir,
  keepDirAlive,
  removeAbandonedDirs,
  removeMarkedDir,
} from '../../../src/driver-kit/scratch-dir.ts'
import { until } from '../../../src/util/concurrency/wait.ts'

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
  await until(async () => (await stat(used)).mtimeMs > LONG_AGO.getTime() + 1000, {
    timeoutMs: 10_000,
    everyMs: 5,
    label: 'a sign of life',
  })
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

it('finishes the removal of a scratch directory after an interrupted attempt', async () => {
  const dir = join(root, 'scratch')
  await createMarkedDir(dir)
  await writeFile(join(dir, 'data'), '')
  // Replaces an `rm` that is killed after its first deletion, which happens to be the marker if that is among its
  // targets.
  await writeFile(join(root, 'rm'), '#!/bin/sh\nfind "$3" -name .holdfast-scratch -delete\nexit 1\n', { mode: 0o755 })
  vi.stubEnv('PATH', `${root}:${process.env['PATH']}`)
  await expect(removeMarkedDir(dir).finally(() => vi.unstubAllEnvs())).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
  await removeMarkedDir(dir)
  expect(await readdir(root)).toEqual(['rm'])
})
