import { execFileSync } from 'node:child_process'
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { type RedisServer, startRedis } from '../../../scripts/toolbox/redis.ts'
import { ignoreErrno } from '../../../src/core/errors.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { openLinkFile } from '../../../src/drivers/redis/restore.ts'
import type { DriverContext } from '../../../src/core/progress.ts'
import { processesIn } from '../../../src/util/process/find-processes.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { ask, contentsOf, fillRedis, REDIS_PROGRAMS, redisConfig, redisDriver } from '../../support/redis.ts'

describe('restoring Redis in place', () => {
  let repository: Repository
  let scratchDir: string
  let server: RedisServer
  let driver: Source
  let manifest: Manifest
  let before: string
  const start = (dir: string) =>
    startRedis({ dir, appendonly: true, password: 'sesame', args: ['--repl-diskless-sync-delay', '0'] })
  // All tests use one recovery point. Each test restores it over a new server.
  beforeAll(async () => {
    repository = await openRepository()
    const original = await start(join(repository.dir, 'original'))
    try {
      await fillRedis(original.url)
      manifest = await takePoint(redisDriver(redisConfig(original.url, repository.dir)), repository, nextRequest())
      before = await contentsOf(original.url)
    } finally {
      await original.stop()
    }
  })
  afterAll(() => rm(repository.dir, { recursive: true, force: true }))
  beforeEach(async () => {
    scratchDir = await mkdtemp(join(tmpdir(), 'hfr-'))
    await mkdir(join(scratchDir, 'server'))
    server = await start(join(scratchDir, 'server'))
    driver = redisDriver(redisConfig(server.url, scratchDir))
    await ask(server.url, 'SET', 'later', 'goes')
  })
  afterEach(async () => {
    await driver?.destroy({ dir: restoreDir() })
    await server?.stop()
    await rm(scratchDir, { recursive: true, force: true })
  })

  const restoreDir = () => join(scratchDir, 'restore-1')
  const live = (source = driver) => bindInPlace(source, repository, restoreDir())
  const stage = async () => (await live().stage(manifest)).staged
  const commit = (confirm: string, staged: unknown, context?: DriverContext) =>
    live().commit(manifest, confirm, staged, { context })
  const replication = async () => String(await ask(server.url, 'INFO', 'replication'))
  const setting = async (name: string) => ((await ask(server.url, 'CONFIG', 'GET', name)) as string[])[1]
  const running = async () => (await processesIn(scratchDir)).filter(({ cwd }) => cwd !== join(scratchDir, 'server'))
  /**
   * Returns a context that runs `script` synchronously when the comparison starts. In the script, `cli` runs redis-cli
   * against the live server.
   */
  const atCompare = (script: string) => {
    const output: string[] = []
    const cli = `cli() { REDISCLI_AUTH=sesame ${REDIS_PROGRAMS().cli} -p ${server.port} "$@"; }`
    const context = contextFor(({ phase }) => {
      if (phase === 'compare' && output.length === 0)
        output.push(execFileSync('sh', ['-ec', `${cli}; ${script}`], { encoding: 'utf8', timeout: 120_000 }))
      return false
    })
    return { context, output }
  }

  it("lets the live server's user reach the temporary server at `address`, but only with the password", async () => {
    await live(redisDriver(redisConfig(server.url, scratchDir, { address: '127.0.0.2' }))).stage(manifest)
    const { port, password } = (await openLinkFile(restoreDir()).read()) ?? {}
    const command = {
      program: REDIS_PROGRAMS().cli,
      args: ['-h', '127.0.0.2', '-p', String(port), 'PING'],
      user: 'daemon',
    }
    expect((await run(command)).stdout).toContain('NOAUTH')
    expect((await run({ ...command, env: { REDISCLI_AUTH: password } })).stdout).toBe('PONG\n')
  })

  it('restores all data without a restart, and the data survives a restart through the append-only file', async () => {
    const confirm = await live().fingerprint()
    await live().check(manifest, confirm)
    const staged = await stage()
    expect(await ask(server.url, 'GET', 'later')).toBe('goes')
    expect(await commit(confirm, staged)).toMatchObject({ database: `127.0.0.1:${server.port}` })
    expect(await contentsOf(server.url)).toBe(before)
    expect(await ask(server.url, 'FUNCTION', 'LIST')).toHaveLength(1)
    expect(await setting('masterauth')).toBe('')
    expect(await running()).toEqual([])
    await server.stop()
    server = await start(server.dir)
    expect(await contentsOf(server.url)).toBe(before)
  })

  it('keeps later writes if the commit is repeated', async () => {
    const confirm = await live().fingerprint()
    const staged = await stage()
    await commit(confirm, staged)
    await ask(server.url, 'SET', 'after', 'stays')
    await commit(confirm, staged)
    await live().rollback(manifest)
    expect(await ask(server.url, 'GET', 'after')).toBe('stays')
    expect(await replication()).toContain('role:master')
  })

  it('rejects writes until the restored data has been compared', async () => {
    const { context, output } = atCompare('cli SET meanwhile 1')
    await commit(await live().fingerprint(), await stage(), context)
    expect(output[0]).toMatch(/READONLY/)
    expect(await ask(server.url, 'SET', 'meanwhile', '1')).toBe('OK')
  })

  it('waits for the rewrite of the append-only file to finish', async () => {
    const idle = `until [ "$(cli INFO persistence | grep -cE '^aof_rewrite_(in_progress|scheduled):0')" = 2 ]; do sleep 0.1; done`
    const { context, output } = atCompare(`${idle}; cli CONFIG SET rdb-key-save-delay 5000; cli BGREWRITEAOF`)
    await commit(await live().fingerprint(), await stage(), context)
    // Redis only schedules the rewrite while another child process, such as a background save, is running.
    expect(output[0]).toMatch(/rewriting (started|scheduled)/)
    const info = String(await ask(server.url, 'INFO', 'persistence'))
    expect(info).toContain('aof_rewrite_in_progress:0')
    expect(Number(/aof_last_rewrite_time_sec:(\d+)/.exec(info)?.[1])).toBeGreaterThan(0)
  })

  /** Takes the names of the next files of a rewrite, because file modes do not stop a server that runs as root. */
  const breakRewrites = async () => {
    for (let number = 1; number < 30; number++)
      await mkdir(join(server.dir, 'appendonlydir', `appendonly.aof.${number}.base.rdb`)).catch(ignoreErrno('EEXIST'))
  }

  it('is refused before any change if the server cannot rewrite its append-only file', async () => {
    await breakRewrites()
    await expect(stage()).rejects.toMatchObject({ code: 'SOURCE_UNFIT', next: expect.stringContaining('BGREWRITEAOF') })
    expect(await ask(server.url, 'GET', 'later')).toBe('goes')
    expect(await running()).toEqual([])
  })

  it('warns instead of waiting if the rewrite of the restored data fails', async () => {
    const [confirm, staged] = [await live().fingerprint(), await stage()]
    await breakRewrites()
    const { warnings } = await commit(confirm, staged)
    expect(warnings).toMatchObject([{ message: expect.stringMatching(/only in memory.*DO NOT RESTART/) }])
    expect(await contentsOf(server.url)).toBe(before)
    // A server does not shut down while it lacks its append-only file.
    await ask(server.url, 'CONFIG', 'SET', 'appendonly', 'no')
  })

  it('resumes after an attempt was cancelled in any phase', async () => {
    for (const phase of ['replicate', 'fetch', 'compare']) {
      await ask(server.url, 'SET', 'later', phase)
      const confirm = await live().fingerprint()
      const staged = await stage()
      await expect(
        commit(
          confirm,
          staged,
          contextFor((progress) => progress.phase === phase),
        ),
        phase,
      ).rejects.toMatchObject({ code: 'CANCELLED' })
      await commit(confirm, staged)
      expect(await contentsOf(server.url), phase).toBe(before)
    }
  })

  it('makes the server writable again and clears masterauth on rollback', async () => {
    const staged = await stage()
    const context = contextFor(({ phase }) => phase === 'replicate')
    await expect(commit(await live().fingerprint(), staged, context)).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await replication()).toContain('role:slave')
    await live().rollback(manifest)
    await live().rollback(manifest)
    expect(await ask(server.url, 'SET', 'open', '1')).toBe('OK')
    expect(await setting('masterauth')).toBe('')
    expect(await running()).toEqual([])
  })

  it('gives up without a retry if the server never connects, and the rollback keeps its data', async () => {
    const staged = await stage()
    // Stands in for a firewall.
    const link = await openLinkFile(restoreDir()).read()
    await openLinkFile(restoreDir()).write({ password: '', ...link, address: '127.0.0.1', port: 1 })
    const failure = { retryable: false, message: expect.stringContaining('did not connect to this worker') }
    await expect(commit(await live().fingerprint(), staged)).rejects.toMatchObject(failure)
    await live().rollback(manifest)
    expect(await ask(server.url, 'GETSET', 'later', 'writable')).toBe('goes')
  })

  it('leaves the server read-only if its data differs from the manifest', async () => {
    const confirm = await live().fingerprint()
    const staged = await stage()
    const wrong = {
      ...manifest,
      inventory: {
        ...manifest.inventory,
        content: { digest: '0'.repeat(40), engine: manifest.versions['redis'] ?? '' },
      },
    }
    await expect(live().commit(wrong, confirm, staged)).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
    await live().rollback(manifest)
    await expect(ask(server.url, 'SET', 'x', '1')).rejects.toThrow(/READONLY/)
    // A later restore can still overwrite the read-only server.
    const again = await live().fingerprint()
    await live().check(manifest, again)
    await commit(again, await stage())
    expect(await contentsOf(server.url)).toBe(before)
  })

  it('warns and makes the server writable if the data cannot be compared', async () => {
    const without = redisDriver(redisConfig(server.url, scratchDir, { programs: { server: '/bin/false' } }))
    const swapped = await live(without).commit(manifest, await live().fingerprint(), await stage())
    expect(swapped?.warnings).toEqual([
      {
        id: 'not-checked',
        message: expect.stringContaining(
          `holds recovery point ${manifest.id} and accepts writes, but could not be compared`,
        ),
      },
    ])
    expect(await contentsOf(server.url)).toBe(before)
    expect(await ask(server.url, 'SET', 'open', '1')).toBe('OK')
  })

  it('uses and preserves an existing masterauth setting', async () => {
    await ask(server.url, 'CONFIG', 'SET', 'masterauth', 'of its own')
    await ask(server.url, 'CONFIG', 'SET', 'masteruser', 'replicator')
    await commit(await live().fingerprint(), await stage())
    expect(await contentsOf(server.url)).toBe(before)
    expect(await setting('masterauth')).toBe('of its own')
  })

  it('does not commit staged data that another attempt has recreated', async () => {
    const confirm = await live().fingerprint()
    const staged = await stage()
    await stage()
    await expect(commit(confirm, staged)).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
    expect(await ask(server.url, 'GET', 'later')).toBe('goes')
  })

  it('rejects a missing or outdated fingerprint, invalid options, low maxmemory, a replica and writable replicas', async () => {
    const confirm = await live().fingerprint()
    const refused = (code: string, given = confirm, choice: DriverRestoreOptions = {}) =>
      expect(live().check(manifest, given, choice), code).rejects.toMatchObject({ code })
    await refused('CONFIRM_MISMATCH', '')
    await refused('SOURCE_UNFIT', confirm, { mode: 'empty' })
    await refused('INPUT_INVALID', confirm, { mode: 'upsert' })
    await refused('INPUT_INVALID', confirm, { into: 'elsewhere' })
    await refused('INPUT_INVALID', confirm, { parts: ['no such part'] })
    await ask(server.url, 'CONFIG', 'SET', 'maxmemory', '1mb')
    await refused('SPACE_SHORT')
    await ask(server.url, 'CONFIG', 'SET', 'maxmemory', '0')
    await ask(server.url, 'CONFIG', 'SET', 'replica-read-only', 'no')
    await refused('SOURCE_UNFIT')
    await ask(server.url, 'CONFIG', 'SET', 'replica-read-only', 'yes')
    await ask(server.url, 'REPLICAOF', '127.0.0.1', '1')
    await refused('SOURCE_UNFIT')
    await ask(server.url, 'REPLICAOF', 'NO', 'ONE')
    await server.stop()
    const { port } = server
    server = await startRedis({ dir: server.dir, port, password: 'sesame' })
    await refused('CONFIRM_MISMATCH')
    await ask(server.url, 'FLUSHALL')
    await live().check(manifest, await live().fingerprint(), { mode: 'empty' })
  })
})
