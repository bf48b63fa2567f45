/**
 * Processes and files of another user, inspected by root without CAP_SYS_PTRACE (as in a container) and by an ordinary
 * user.
 */
import { spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { chmod, chown, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { markerEnv, processesIn } from '../../../../src/util/process/find-processes.ts'
import { run } from '../../../../src/util/process/run.ts'
import { HEAD, LIST } from '../../../../src/repository/stores/ssh/scripts.ts'

const OWNER = 54_321
const STRANGER = 54_322
const INSPECT = join(import.meta.dirname, '../../../support/inspect-processes.ts')

async function inspect(
  what: string,
  path: string,
  { drop = '-sys_ptrace', uid = [] as number[] } = {},
): Promise<unknown> {
  const args = ['--bounding-set', drop, process.execPath, INSPECT, what, path, ...uid.map(String)]
  return JSON.parse((await run({ program: 'setpriv', args })).stdout)
}

describe.skipIf(process.getuid?.() !== 0)('a server process of another user', () => {
  let dir: string
  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'hf-hidden-'))
    await writeFile(join(dir, 'LOCK'), '')
    await chmod(dir, 0o755)
    await chown(dir, OWNER, OWNER)
  })
  afterEach(() => rm(dir, { recursive: true, force: true }))

  /**
   * Starts a process that has the folder as its working directory, locks the file LOCK, and has the folder's marker in
   * its environment.
   */
  async function startServer(): Promise<number | undefined> {
    const options = { cwd: dir, uid: OWNER, gid: OWNER, env: { PATH: '/usr/bin:/bin', ...markerEnv(dir) } }
    const server = spawn('flock', ['--no-fork', 'LOCK', 'sh', '-c', 'echo ready; exec cat'], options)
    const exited = once(server, 'exit')
    onTestFinished(async () => {
      server.kill('SIGKILL')
      await exited
    })
    await once(server.stdout, 'data')
    return server.pid
  }

  it.each([
    ['its working directory', 'folder', ''],
    ['its epoch lock', 'lock', 'LOCK'],
    ['its RocksDB lock', 'store', ''],
  ])('is found by %s without CAP_SYS_PTRACE', async (_, what, file) => {
    const pid = await startServer()
    expect(await inspect(what, join(dir, file))).toEqual([pid])
  })

  it('is stopped by its marker without CAP_SYS_PTRACE', async () => {
    await startServer()
    expect(await inspect('stopMarked', dir)).toBe('stopped')
    expect(await processesIn(dir)).toEqual([])
  })

  it('causes PROCESS_HIDDEN if the worker cannot act as that user', async () => {
    await startServer()
    const results = [
      inspect('folder', dir, { uid: [STRANGER] }),
      inspect('folder', dir, { drop: '-sys_ptrace,-setuid' }),
    ]
    expect(await Promise.all(results)).toEqual(['PROCESS_HIDDEN', 'PROCESS_HIDDEN'])
  })

  it('causes no error for a folder that the worker owns', async () => {
    await chown(dir, STRANGER, STRANGER)
    expect(await inspect('folder', dir, { uid: [STRANGER] })).toEqual([])
  })

  it('causes a permission error, not a missing file, if its folder is inaccessible', async () => {
    await chmod(dir, 0o700)
    expect(await inspect('pinned', dir, { uid: [STRANGER] })).toBe('EACCES')
    for (const script of [HEAD, LIST]) {
      const { status, stderr } = spawnSync('sh', ['-c', script, 'holdfast', '/', `${dir}/LOCK`], {
        uid: STRANGER,
        encoding: 'utf8',
      })
      expect([status, stderr]).toEqual([1, expect.stringContaining('Permission denied')])
    }
  })
})
