import { existsSync } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { beforeEach, expect, it } from 'vitest'
import { ensureServer, type ScratchServer, serverDir, withServerDir } from '../../../src/driver-kit/scratch-server.ts'
import { listMarkedPids } from '../../../src/util/process/find-processes.ts'

let dir: string

beforeEach(async () => {
  const root = await mkdtemp(join(tmpdir(), 'hf-server-'))
  dir = join(root, 'scratch')
  return () => rm(root, { recursive: true })
})

/** A server that runs `script`, records its start and leaves its working directory. */
const buildServer = (script: string): ScratchServer => ({
  engine: 'test',
  prepare: async () => ({
    program: 'sh',
    args: ['-c', `${script}; cd /; echo started >> "$HOME/starts"; exec sleep 600`],
  }),
  probe: async () => (await readStarts().catch(() => '')) !== '' || undefined,
})
const readStarts = () => readFile(join(serverDir(dir), 'starts'), 'utf8')

it('starts once, and later stops, a server that leaves its scratch directory', async () => {
  await withServerDir(dir, async () => {
    await ensureServer({ dir }, buildServer('true'))
    await ensureServer({ dir }, buildServer('true'))
    expect(await readStarts()).toBe('started\n')
  })
  expect(await listMarkedPids(dir)).toEqual([])
})

it('removes the directory of a server that deletes the marker file and locks a folder', async () => {
  await withServerDir(dir, () =>
    ensureServer({ dir }, buildServer('rm -f ../.holdfast-scratch; mkdir -p a/b; chmod 0 a')),
  )
  expect(existsSync(dir)).toBe(false)
})

it('waits beyond its timeout for a server that is still working', async () => {
  const timeoutMs = 1_000
  let readyAt: number | undefined
  const probe = async () => {
    readyAt ??= performance.now() + 2.5 * timeoutMs
    return performance.now() > readyAt
  }
  await withServerDir(dir, () => ensureServer({ dir }, { ...buildServer('while :; do :; done'), probe, timeoutMs }))
})

it('gives up on a server that is idle and not ready', async () => {
  const server = { ...buildServer('true'), probe: async () => false, timeoutMs: 1_000 }
  await expect(withServerDir(dir, () => ensureServer({ dir }, server))).rejects.toMatchObject({
    code: 'PROCESS_TIMEOUT',
  })
})
