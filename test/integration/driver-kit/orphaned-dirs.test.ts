import { existsSync } from 'node:fs'
import { rm } from 'node:fs/promises'
import { expect, it, onTestFinished } from 'vitest'
import { createProcessTempDir } from '../../../src/util/filesystem/process-temp-dir.ts'
import { run } from '../../../src/util/process/run.ts'
import { removeOrphanedDirs } from '../../../src/driver-kit/orphaned-dirs.ts'

it('removes the temporary directories of ended processes, and keeps those of running ones', async () => {
  const url = new URL('../../../src/util/filesystem/process-temp-dir.ts', import.meta.url)
  const script = `process.stdout.write(await (await import('${url}')).createProcessTempDir('test'))`
  const { stdout: orphaned } = await run({ program: process.execPath, args: ['--input-type=module', '-e', script] })
  const own = await createProcessTempDir('test')
  onTestFinished(() => rm(own, { recursive: true }))
  expect(orphaned).toContain('holdfast-test-')

  await removeOrphanedDirs()
  expect([orphaned, own].map(existsSync)).toEqual([false, true])
})
