/** Tests the probes of processes and file systems with simulated delays of an overloaded machine. */
import childProcess from 'node:child_process'
import { once } from 'node:events'
import fs from 'node:fs/promises'
import { syncBuiltinESMExports } from 'node:module'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, expect, it, onTestFinished, vi } from 'vitest'
import { inspectFileSystem } from '../../../src/util/filesystem/mounts.ts'
import { markerEnv, stopMarked } from '../../../src/util/process/find-processes.ts'

afterEach(() => {
  vi.useRealTimers()
  vi.restoreAllMocks()
  syncBuiltinESMExports()
})

it('stops a process even if each scan of /proc takes longer than the timeouts', async () => {
  const mark = `slow-scan-${process.pid}`
  const child = childProcess.spawn('sh', ['-c', 'trap "" TERM; echo; read line'], { env: markerEnv(mark) })
  onTestFinished(() => void child.kill('SIGKILL'))
  const exited = once(child, 'exit')
  await once(child.stdout, 'data')
  const { readdir } = fs
  const kill = vi.spyOn(process, 'kill')
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'performance'] })
  vi.spyOn(fs, 'readdir').mockImplementation(async (path, options) => {
    vi.advanceTimersByTime(60_000)
    if (kill.mock.calls.some(([, signal]) => signal === 'SIGKILL')) await exited
    return readdir(path, options)
  })
  syncBuiltinESMExports()

  await stopMarked(mark)
  expect(await exited).toEqual([null, 'SIGKILL'])
})

it('starts no probe that could time out for a local folder, but follows a link to a network mount', async () => {
  const dir = await fs.realpath(await fs.mkdtemp(join(tmpdir(), 'holdfast-mounts-')))
  onTestFinished(() => fs.rm(dir, { recursive: true }))
  await fs.symlink('data/../nfs', join(dir, 'relative'))
  await fs.symlink(join(dir, 'relative'), join(dir, 'absolute'))
  vi.spyOn(fs, 'readFile').mockResolvedValue(`1 0 8:1 / / rw - ext4\n2 1 0:9 / ${dir}/nfs rw - nfs4`)
  const spawn = vi.spyOn(childProcess, 'spawn')
  syncBuiltinESMExports()

  expect(await inspectFileSystem(join(dir, 'data/backups'))).toBe('local')
  expect(spawn).not.toHaveBeenCalled()
  expect(await inspectFileSystem(join(dir, 'absolute/backups'))).toBe('remote')
})
