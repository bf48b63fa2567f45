/** Tests the sandbox of containers, with the rules for this kernel and for older ones. */
import { once } from 'node:events'
import { mkdir, mkdtemp, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer, type ListenOptions } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import {
  confineWithLandlock,
  describeLandlock,
  type LandlockPolicy,
  probeLandlock,
} from '../../../../src/util/process/landlock.ts'
import { run } from '../../../../src/util/process/run.ts'

const SYSTEM = ['/usr', '/bin', '/lib', '/lib64']
const kernelAbi = Number((await run({ program: 'perl', args: ['-e', 'print syscall 444, 0, 0, 1'] })).stdout)

let root: string
let dir: string
let key: string
beforeEach(async () => {
  root = await mkdtemp(join(tmpdir(), 'holdfast-landlock-'))
  dir = join(root, 'instance')
  key = join(root, 'key')
  await mkdir(dir)
  await writeFile(key, 'marker', { mode: 0o600 })
})
afterEach(() => rm(root, { recursive: true }))

async function listen(options: ListenOptions): Promise<number> {
  const server = createServer((socket) => socket.destroy()).listen(options)
  onTestFinished(() => void server.close())
  await once(server, 'listening')
  return (server.address() as AddressInfo).port
}

it('reports Landlock only if a probe was confined', async () => {
  expect(await probeLandlock(SYSTEM)).toBe(kernelAbi >= 2 ? kernelAbi : undefined)
  expect(await probeLandlock(['/'])).toBeUndefined()
})

describe.each([2, 4, 6, 9].filter((abi) => abi <= kernelAbi))('with version %i of Landlock, a program', (abi) => {
  async function succeeds(script: string, policy: Partial<LandlockPolicy> = {}): Promise<boolean> {
    const command = { program: '/bin/bash', args: ['-c', `{ ${script}; } >/dev/null && echo yes || echo no`], cwd: dir }
    return (
      (await run(confineWithLandlock(command, { readable: SYSTEM, writable: [dir], ...policy }, abi))).stdout ===
      'yes\n'
    )
  }
  const isReported = (gap: string) => describeLandlock(abi).includes(gap)

  it('works in its own folder, but creates no symbolic link or named pipe', async () => {
    expect(await succeeds('mkdir a b && echo x >a/file && ln a/file b/file && rm -r a')).toBe(true)
    for (const script of ['ln -s target link', 'mkfifo pipe']) expect(await succeeds(script), script).toBe(false)
  })

  it('reads another file only if it is listed, and cannot change it', async () => {
    for (const script of [`cat ${key}`, `ls ${root}`, `ln ${key} copy`, `cat /proc/${process.pid}/environ`])
      expect(await succeeds(script), script).toBe(false)
    const listed = { readable: [...SYSTEM, key] }
    expect(await succeeds(`cat ${key}`, listed)).toBe(true)
    await succeeds(`echo x >>${key}; chmod 666 ${key}; rm -f ${key}`, listed)
    expect([await readFile(key, 'utf8'), (await stat(key)).mode & 0o777]).toEqual(['marker', 0o600])
  })

  it('reaches a TCP port only if it is listed, and never uses UDP', async () => {
    const port = await listen({ port: 0, host: '127.0.0.1' })
    const connect = `: </dev/tcp/127.0.0.1/${port}`
    expect([await succeeds(connect), await succeeds(connect, { listens: [port] })]).toEqual([false, false])
    expect(await succeeds(connect, { peers: [port] })).toBe(true)
    expect(await succeeds(connect, { peers: [1] })).toBe(isReported('reach the network'))
    expect(await succeeds(connect.replace('tcp', 'udp'), { peers: [port] })).toBe(false)
  })

  it('reaches a Unix socket only if it is listed', async () => {
    await listen({ path: join(root, 'socket') })
    const connect = `perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new("${root}/socket") or die'`
    expect([await succeeds(connect), await succeeds(connect, { sockets: [root] })]).toEqual([false, true])
    expect(await succeeds(connect, { sockets: [dir] })).toBe(isReported('Unix sockets'))
  })

  it('has no capability but the one to open files, even as root', async () => {
    expect(await succeeds('grep -E "^CapPrm:.0{15}[02]$" /proc/$$/status')).toBe(true)
  })

  it('signals the worker only if the status says so', async () => {
    expect(await succeeds(`kill -0 ${process.pid}`)).toBe(isReported('kill the worker'))
  })
})
