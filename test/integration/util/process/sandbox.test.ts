import { once } from 'node:events'
import { chmod, mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { createMarkedDir, removeMarkedDir } from '../../../../src/driver-kit/scratch-dir.ts'
import { findFreePorts } from '../../../../src/driver-kit/scratch-server.ts'
import type { Command } from '../../../../src/util/process/command.ts'
import { processesIn } from '../../../../src/util/process/find-processes.ts'
import { run, startDaemon } from '../../../../src/util/process/run.ts'
import { SCRATCH_USER } from '../../../../src/util/process/launch.ts'
import { findSandboxProblem, type Sandbox, sandboxed, sandboxedReader } from '../../../../src/util/process/sandbox.ts'
import { until } from '../../../../src/util/concurrency/wait.ts'

let root: string
let dir: string

beforeEach(async () => {
  root = await mkdtemp(join(tmpdir(), 'holdfast-sandbox-'))
  // Permissions must not be the reason why a marker is unreachable.
  await chmod(root, 0o755)
  dir = join(root, 'instance')
  await createMarkedDir(dir, SCRATCH_USER)
})

afterEach(async () => {
  vi.unstubAllEnvs()
  await removeMarkedDir(dir)
  await rm(root, { recursive: true })
})

const shell = (script: string, env = {}): Command => ({ program: 'bash', args: ['-c', script], env })
const runInside = async (script: string, sandbox: Partial<Sandbox> = {}) =>
  run(await sandboxed(shell(script), { dir, ...sandbox }), { accept: [0, 1, 2] })
const readPort = (port: number) => `cat < /dev/tcp/127.0.0.1/${port}`

async function serveMarker(): Promise<number> {
  const server = createServer((socket) => socket.end('marker')).listen(0, '127.0.0.1')
  onTestFinished(() => void server.close())
  await once(server, 'listening')
  return (server.address() as AddressInfo).port
}

describe('a sandboxed program', () => {
  it('runs on this machine', async () => {
    expect(await findSandboxProblem()).toBeUndefined()
  })

  it('writes to its own folder, and is not root', async () => {
    await runInside('id -u > marker')
    expect(await readFile(join(dir, 'marker'), 'utf8')).toMatch(/^[1-9]\d*\n$/)
  })

  it('reads another file only if it is listed, and cannot write to it', async () => {
    const shared = join(root, 'shared')
    await mkdir(shared)
    await writeFile(join(shared, 'file'), 'marker')
    await chmod(join(shared, 'file'), 0o666)
    expect((await runInside(`cat ${shared}/file`)).stderr).toContain('No such file')
    const listed = await runInside(`cat ${shared}/file; : > ${shared}/file`, { readable: [shared] })
    expect(listed).toMatchObject({ stdout: 'marker', stderr: expect.stringContaining('Read-only file system') })
  })

  it('reads a private restored file as a reader, but cannot change it or read its neighbour', async () => {
    const [file, neighbour] = [join(dir, 'restored'), join(dir, 'neighbour')]
    for (const path of [file, neighbour]) await writeFile(path, 'marker', { mode: 0o600 })
    const result = await run(await sandboxedReader(shell(`cat ${file} ${neighbour}; : > ${file}`), file), {
      accept: [0, 1],
    })
    expect(result).toMatchObject({
      stdout: 'marker',
      stderr: expect.stringMatching(/No such file.*Read-only file system/s),
    })
  })

  it('has only its own environment, and does not see the processes of the worker', async () => {
    vi.stubEnv('WORKER_MARKER', 'worker')
    const script = `echo "$OWN_MARKER"; grep -l WORKER_MARKER /proc/*/environ; kill -0 ${process.pid}`
    const result = await run(await sandboxed(shell(script, { OWN_MARKER: 'own' }), { dir }), { accept: [0, 1] })
    expect(result).toMatchObject({ stdout: 'own\n', stderr: expect.stringContaining('No such process') })
  })

  it('cannot create a symbolic link or a named pipe', async () => {
    const { stderr } = await runInside('ln -s target link; mkfifo pipe')
    expect(stderr.match(/Operation not permitted/g)).toHaveLength(2)
  })

  it('reaches a port of the host only if it is listed', async () => {
    const port = await serveMarker()
    expect((await runInside(readPort(port))).stderr).toContain('Connection refused')
    expect((await runInside(readPort(port), { peers: [{ port }] })).stdout).toBe('marker')
  })

  it('is named in an error instead of its wrappers', async () => {
    await expect(run(await sandboxed(shell('exit 7'), { dir }))).rejects.toThrow('bash -c "exit 7" exited with 7')
  })

  it("serves its port to the worker's user only, and leaves no process after it is stopped", async () => {
    const [port = 0] = await findFreePorts(1)
    const args = ['-e', `require('net').createServer((socket) => socket.end('marker')).listen(${port}, '127.0.0.1')`]
    const command = await sandboxed({ program: process.execPath, args }, { dir, listens: [{ port }] })
    const server = await startDaemon(command, { logFile: join(root, 'log') })
    const read = async (user?: string) => (await run({ ...shell(readPort(port)), user }, { accept: [0, 1] })).stdout
    try {
      await until(async () => (await read()) === 'marker', { timeoutMs: 60_000, label: 'the server' })
      // Only root can act as another user.
      expect(await read('daemon')).toBe(process.getuid?.() === 0 ? '' : 'marker')
    } finally {
      await server.stop()
    }
    await until(async () => (await processesIn(dir)).length === 0, { timeoutMs: 60_000, label: 'the sandbox to end' })
  })
})
