/** A Redis with a replica and a Sentinel, as most that have to be available are run. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type RedisServer, startRedis } from '../../scripts/toolbox/redis.ts'
import { type Server, startServer } from '../../scripts/toolbox/server.ts'
import type { HoldfastError } from '../../src/core/errors.ts'
import type { LiveRestore } from '../../src/drivers/driver.ts'
import { createSource } from '../../src/pipeline/read.ts'
import { run } from '../../src/process/run.ts'
import { until } from '../../src/process/wait.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../conformance/driver.ts'
import { ask, contentsOf, fillRedis, redisConfig, redisDriver } from '../support/redis.ts'

async function startSentinel(dir: string, master: number): Promise<Server & { url: string }> {
  const port = await freePort()
  const url = `redis://127.0.0.1:${port}`
  const settings = [`monitor shop 127.0.0.1 ${master} 1`, 'down-after-milliseconds shop 1000', 'failover-timeout shop 5000']
  const lines = ['bind 127.0.0.1', `port ${port}`, `dir ${dir}`, ...settings.map((one) => `sentinel ${one}`), '']
  await writeFile(join(dir, 'sentinel.conf'), lines.join('\n'))
  const server = await startServer({
    what: `Sentinel on ${url}`,
    command: { program: findProgram('redis-server'), args: [join(dir, 'sentinel.conf'), '--sentinel'], cwd: dir },
    logFile: join(dir, 'sentinel.log'),
    answers: () =>
      ask(url, 'PING').then(
        () => true,
        () => false,
      ),
    cleanUp: async () => {},
  })
  return { url, ...server }
}

describe('a Redis that Sentinel watches', () => {
  let dir: string
  let repository: Repository
  let master: RedisServer
  let replica: RedisServer
  let sentinel: Server & { url: string }
  const quickly = ['--repl-diskless-sync-delay', '0']
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'hfs-'))
    repository = await openRepository()
    master = await startRedis({ args: quickly })
    replica = await startRedis({ args: [...quickly, '--replicaof', '127.0.0.1', String(master.port)] })
    sentinel = await startSentinel(dir, master.port)
    const known = async () => ((await ask(sentinel.url, 'SENTINEL', 'REPLICAS', 'shop')) as unknown[]).length === 1
    await until(known, { timeoutMs: 30_000, what: 'Sentinel to know the replica' })
  })
  afterAll(async () => {
    await Promise.all([sentinel?.stop(), replica?.stop(), master?.stop()])
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })
  const roles = async () => {
    const infos = await Promise.all([master, replica].map(({ url }) => ask(url, 'INFO', 'replication')))
    return infos.map((info) => /role:(\w+)/.exec(String(info))?.[1])
  }

  it('is restored in place once Sentinel is paused by the printed command, and keeps its one master', async () => {
    await fillRedis(master.url)
    const driver = await redisDriver(redisConfig(master.url, dir))
    const manifest = await takePoint(driver, repository, nextRequest())
    const before = await contentsOf(master.url)
    await ask(master.url, 'FLUSHALL')
    const live = driver.live as LiveRestore
    const confirm = await live.fingerprint()
    const refusal = await live.check(manifest, confirm).catch((error: unknown) => error as HoldfastError)
    expect(refusal).toMatchObject({ code: 'SOURCE_UNFIT', message: expect.stringContaining('Sentinel watches the live server as shop') })
    const [command = ''] = /redis-cli .*/.exec(refusal?.next ?? '') ?? []
    await run({ program: 'sh', args: ['-c', command] })

    await live.check(manifest, confirm)
    const source = createSource({ store: repository.store, identityFile: repository.identity.file })
    const place = { dir: join(dir, 'restore-1'), choice: {} }
    const { oid } = await live.restoreAside(contextFor(), manifest, source, place)
    const swapped = await live.swap(manifest, confirm, oid, { context: contextFor(), source, ...place })
    expect(swapped.notes?.join()).toContain('Sentinel is still paused')
    expect(await roles()).toEqual(['master', 'slave'])
    await expect.poll(() => contentsOf(replica.url), { timeout: 30_000 }).toBe(before)
    expect(await ask(sentinel.url, 'SENTINEL', 'GET-MASTER-ADDR-BY-NAME', 'shop')).toEqual(['127.0.0.1', String(master.port)])
  })
})
