/** The worker answers the WAL requests of a scratch server, which may run untrusted code. */
import { mkdir, mkdtemp, readdir, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { serveWal, walRequestDir } from '../../../../../src/drivers/postgres-physical/basebackup/serve-wal.ts'
import { until } from '../../../../../src/util/concurrency/wait.ts'

it('asks the archive only for WAL segments and timeline histories', async () => {
  const workDir = await mkdtemp(join(tmpdir(), 'holdfast-serve-'))
  onTestFinished(() => rm(workDir, { recursive: true }))
  const folder = walRequestDir(workDir)
  await mkdir(folder)
  const valid = ['00000001000000000000000A', '00000002.history']
  for (const name of [...valid, 'marker']) await writeFile(join(folder, `${name}.asked`), '')
  const asked: string[] = []
  const archive = {
    archive: async () => ({ segmentBytes: 16 * 1024 ** 2, segments: [], histories: {} }),
    async archiveGet(name: string) {
      asked.push(name)
      return false
    },
  }
  const areAnswered = async () => !(await readdir(folder)).some((name) => name.endsWith('.asked'))
  await serveWal(archive, workDir, new AbortController().signal, () =>
    until(areAnswered, { timeoutMs: 30_000, label: 'the answers' }),
  )
  expect(asked.sort()).toEqual(valid)
})
