import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { ensureServer, startDetached, withServerDir } from '../../../src/drivers/kit/scratch-server.ts'
import { processesIn, stopProcessesIn } from '../../../src/process/find-processes.ts'

it('starts once, and later stops, a server that leaves its scratch directory', async () => {
  const root = await mkdtemp(join(tmpdir(), 'hf-server-'))
  onTestFinished(() => stopProcessesIn(root).then(() => rm(root, { recursive: true })))
  const job = { dir: join(root, 'scratch') }
  const server = {
    engine: 'test',
    start: () => startDetached(job, 'sh', ['-c', 'cd .. && echo started >> starts && exec sleep 600']),
    probe: () =>
      readFile(join(root, 'starts')).then(
        () => true,
        () => undefined,
      ),
  }
  await withServerDir(job.dir, async () => {
    await ensureServer(job, server)
    await ensureServer(job, server)
  })
  expect(await processesIn(root)).toEqual([])
  expect(await readFile(join(root, 'starts'), 'utf8')).toBe('started\n')
})
