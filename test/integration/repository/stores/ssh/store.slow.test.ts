/**
 * Tests connection and host handling of the SSH store against a real sshd. The store contract is tested in
 * test/conformance.
 */
import { spawnSync } from 'node:child_process'
import { mkdir, mkdtemp, readdir, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { type SshServer, startSsh } from '../../../../../scripts/toolbox/ssh.ts'
import { until } from '../../../../../src/util/concurrency/wait.ts'
import { probeStore } from '../../../../../src/repository/stores/probe.ts'
import { createSshStore, sha256 } from '../../../../../src/repository/stores/ssh/store.ts'
import { EXIT_CODES, PUT } from '../../../../../src/repository/stores/ssh/scripts.ts'
import { readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { keysIn } from '../../../../support/catalog.ts'

let dir: string
let server: SshServer
let root: string
let path: string
const startServer = (port?: number) => startSsh({ dir: join(dir, 'sshd'), ...(port && { port }) })
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-ssh-test-'))
  await mkdir(join(dir, 'sshd'))
  server = await startServer()
})
afterAll(async () => {
  await server?.stop()
  await rm(dir, { recursive: true, force: true })
})
beforeEach(async () => {
  root = await mkdtemp(join(dir, 'far-'))
  path = join(root, 'a folder')
  await mkdir(path)
})

async function withStore<T>(
  use: (store: Store) => Promise<T>,
  change: Partial<Parameters<typeof createSshStore>[0]> = {},
): Promise<T> {
  const { pid: _, stop: __, ...access } = server
  const store = createSshStore({ type: 'ssh', path, ...access, ...change })
  try {
    return await use(store)
  } finally {
    store.close()
  }
}
const put = (store: Store, key = 'key') => store.put(key, Buffer.from('body'), { ifAbsent: true })

describe('connection errors', () => {
  it('fails with STORE_DENIED if the host key is unknown', async () => {
    const knownHostsFile = join(dir, 'known-none')
    await writeFile(knownHostsFile, '')
    await withStore(
      (store) =>
        expect(put(store)).rejects.toMatchObject({ code: 'STORE_DENIED', message: expect.stringMatching(/host key/i) }),
      {
        knownHostsFile,
      },
    )
  })

  it('fails with STORE_DENIED if the host rejects the client key', async () => {
    const identityFile = join(dir, 'other-key')
    spawnSync('ssh-keygen', ['-q', '-t', 'ed25519', '-N', '', '-f', identityFile])
    await withStore((store) => expect(put(store)).rejects.toMatchObject({ code: 'STORE_DENIED' }), { identityFile })
  })

  it('fails with a retryable error if the host is unreachable', async () => {
    await withStore(
      (store) => expect(put(store)).rejects.toMatchObject({ code: 'STORE_UNREACHABLE', retryable: true }),
      { port: 1 },
    )
  })
})

it('treats a missing folder as an error and not as an empty store, because its disk may be unmounted', async () => {
  await rm(path, { recursive: true })
  const trouble = { code: 'STORE_UNREACHABLE', retryable: false, object: path }
  await withStore(async (store) => {
    const calls = [
      put,
      keysIn,
      ...(['head', 'get', 'delete', 'startUpload'] as const).map((name) => (to: Store) => to[name]('key')),
    ]
    for (const call of calls) await expect(call(store)).rejects.toMatchObject(trouble)
  })
  expect(await readdir(root)).toEqual([])
})

async function startWithForcedCommand(command: string) {
  const { pid: _, stop, ...access } = await startSsh({ settings: [`ForceCommand ${command}`] })
  onTestFinished(() => stop())
  return access
}

it("ignores a greeting of the account's shell", async () => {
  const access = await startWithForcedCommand(`printf 'Welcome\\n+ no newline'; eval "$SSH_ORIGINAL_COMMAND"`)
  await withStore(async (store) => {
    expect([await put(store), await put(store)]).toEqual(['created', 'exists'])
    expect(String(await readObject(store, 'key'))).toBe('body')
    expect(await store.head('key')).toMatchObject({ size: 4 })
    expect(await keysIn(store)).toEqual(['key'])
    await expect(store.get('absent')).rejects.toMatchObject({ code: 'NOT_FOUND' })
    expect((await probeStore(store)).filter(({ ok }) => !ok)).toEqual([])
  }, access)
})

it.each(['tcsh -f', 'fish --no-config', 'bash', 'dash'])('works if the shell of the account is %s', async (shell) => {
  const keys = ["it's/a!b", 'two  spaces/$HOME %s', 'x/{a,b}']
  path = join(root, "it's \\\\ größer!now")
  await mkdir(path)
  await withStore(
    async (store) => {
      for (const key of keys)
        expect([await put(store, key), String(await readObject(store, key))]).toEqual(['created', 'body'])
      expect(await keysIn(store)).toEqual(keys.toSorted())
      expect((await probeStore(store)).filter(({ ok }) => !ok)).toEqual([])
    },
    await startWithForcedCommand(`exec ${shell} -c "$SSH_ORIGINAL_COMMAND"`),
  )
})

it('reports no success if the account exits without running the command', async () => {
  await withStore(
    async (store) => {
      for (const call of [put, keysIn, (from: Store) => from.get('key')])
        await expect(call(store)).rejects.toMatchObject({ code: 'STORE_UNSUPPORTED' })
    },
    await startWithForcedCommand('echo Welcome'),
  )
})

it('a truncated transfer creates no object and leaves no temporary file', async () => {
  const body = Buffer.from('all of it')
  const far = (input: Buffer) =>
    spawnSync('sh', ['-c', PUT, 'holdfast', path, 'a/key', sha256(body), 'keep', 'unique'], { input })
  expect(far(body.subarray(0, 3)).status).toBe(EXIT_CODES.mismatch)
  expect(await readdir(path, { recursive: true })).toEqual(['.uploads'])
  expect(far(body).status).toBe(0)
  await withStore(async (store) => expect(String(await readObject(store, 'a/key'))).toBe('all of it'))
})

it('preserves keys that contain shell metacharacters', async () => {
  const keys = ['a b/c d', "it's/$(touch x)", 'q"uote/`id`', '-n/--', 'a*/?', '~/x;y|z&']
  await withStore(async (store) => {
    for (const key of keys) {
      expect(await put(store, key)).toBe('created')
      expect(await put(store, key)).toBe('exists')
      expect(String(await readObject(store, key))).toBe('body')
    }
    expect(await keysIn(store)).toEqual([...keys].sort())
    for (const key of keys) expect(await store.delete(key)).toBe('deleted')
  })
  expect((await readdir(path)).filter((name) => name !== '.uploads')).toEqual([])
})

/** Runs `use` with a private TMPDIR. Each open connection has one entry there, which `connections` counts. */
async function inTemporaryFolder(use: (connections: () => Promise<number>) => Promise<void>): Promise<void> {
  const before = process.env['TMPDIR']
  const folder = join(root, 'tmp')
  await mkdir(folder)
  process.env['TMPDIR'] = folder
  try {
    await use(async () => (await readdir(folder)).length)
  } finally {
    if (before === undefined) delete process.env['TMPDIR']
    else process.env['TMPDIR'] = before
  }
}

it('reconnects after the connection was lost', () =>
  inTemporaryFolder((connections) =>
    withStore(async (store) => {
      await put(store, 'before')
      await server.stop()
      await expect(put(store, 'while it is down')).rejects.toMatchObject({ code: 'STORE_UNREACHABLE', retryable: true })
      await until(async () => (await connections()) === 0, {
        timeoutMs: 60_000,
        label: 'the first connection to be gone',
      })
      server = await startServer(server.port)
      expect(await put(store, 'after')).toBe('created')
      expect(await keysIn(store)).toEqual(['after', 'before'])
      expect(await connections()).toBe(1)
    }),
  ))

it('leaves no ssh process or temporary file behind after close', () =>
  inTemporaryFolder(async (connections) => {
    await withStore(async (store) => {
      await put(store)
      expect(await connections()).toBe(1)
    })
    await until(async () => (await connections()) === 0, { timeoutMs: 60_000, label: 'the connection to be gone' })
    const running = spawnSync('ps', ['-eo', 'args'], { encoding: 'utf8' }).stdout
    expect(running.split('\n').filter((line) => line.includes(root) && line.startsWith('ssh '))).toEqual([])
  }))
