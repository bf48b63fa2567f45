import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { startFalkorDB } from '../../../scripts/toolbox/falkordb.ts'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { type RedisServer, startRedis } from '../../../scripts/toolbox/redis.ts'
import { type Server, startServer } from '../../../scripts/toolbox/server.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import type { HoldfastError } from '../../../src/core/errors.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { stopProcessesIn } from '../../../src/util/process/find-processes.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { describeDriver, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { falkorConfig, fillGraphs, graphContents } from '../../support/falkordb.ts'
import { openHarness } from '../../support/redis-harness.ts'
import { ask, contentsOf, fillRedis, REDIS_PROGRAMS, redisConfig, redisDriver } from '../../support/redis.ts'

describeDriver('redis', () => openHarness({ start: startRedis, programs: REDIS_PROGRAMS() }))

const readme = await readFile('docs/drivers/redis.md', 'utf8')
const blocks = (language: string) =>
  [...readme.matchAll(new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``, 'g'))].map(([, text]) => text ?? '')
const [byHand = '', graphByHand = ''] = blocks('sh')

describe('the README of redis', () => {
  let dir: string
  let repository: Repository
  let server: RedisServer | undefined
  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'hfm-'))
    repository = await openRepository()
    server = undefined
  })
  afterEach(async () => {
    await server?.stop()
    await stopProcessesIn(dir)
    await rm(dir, { recursive: true, force: true })
    await rm(repository.dir, { recursive: true, force: true })
  })
  const shell = (script: string, env: Record<string, string> = {}) =>
    run({ program: 'sh', args: ['-e', '-c', script], cwd: dir, env }, { timeoutMs: 60_000 })
  /** Writes a stored artifact and the age key to files, for a manual restore without Holdfast. */
  const fetchTo = async (manifest: Manifest, part: string, name: string) => {
    const artifact = manifest.artifacts.find((one) => one.part === part)
    const chunks: Buffer[] = []
    for await (const chunk of await repository.store.get(artifact?.key ?? '')) chunks.push(Buffer.from(chunk as Buffer))
    await writeFile(join(dir, name), Buffer.concat(chunks))
    await writeFile(join(dir, 'key.txt'), await readFile(repository.identity.file))
  }

  it('has a valid configuration example', () => {
    const [example = ''] = blocks('yaml')
    const { sources } = parse(example) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['graph'])).toMatchObject({
      driver: 'redis',
      retention: {},
      schedules: { scheduled: { calendar: 'hourly' } },
    })
  })

  it('has commands that restore an RDB on a server with an append-only file, where copying the RDB is not enough', async () => {
    server = await startRedis({ dir: join(dir, 'data'), appendonly: true, args: ['--repl-diskless-sync-delay', '0'] })
    await fillRedis(server.url)
    const before = await contentsOf(server.url)
    const manifest = await takePoint(redisDriver(redisConfig(server.url, dir)), repository, nextRequest())
    await fetchTo(manifest, 'dump.rdb', 'dump.rdb.zst.age')
    await ask(server.url, 'FLUSHALL')
    await server.stop()
    const { port, url } = server
    const env = { DATA: join(dir, 'data'), CONF: join(dir, 'data', 'redis.conf'), PORT: String(port) }
    const withoutLast = byHand.split('\n').slice(0, 4).join('\n')
    await shell(`${withoutLast}\ncp dump.rdb "$DATA/dump.rdb"\nredis-server "$CONF" --daemonize yes`, env)
    await expect.poll(() => contentsOf(url).catch(() => undefined)).toBe('')
    await stopProcessesIn(join(dir, 'data'))
    // Like a service manager, run the server in the background and wait until it responds.
    await shell(
      byHand.replace(
        '--appendonly no',
        '--appendonly no --daemonize yes; until redis-cli -p "$PORT" PING | grep -q PONG; do sleep 0.1; done',
      ),
      env,
    )
    expect(await contentsOf(url)).toBe(before)
    await expect.poll(() => ask(url, 'INFO', 'persistence')).toContain('aof_rewrite_in_progress:0')
    await stopProcessesIn(join(dir, 'data'))
    server = await startRedis({ dir: join(dir, 'data'), port, appendonly: true })
    expect(await contentsOf(server.url)).toBe(before)
  })

  it.skipIf(lookUpProgram('falkordb-redis-server') === undefined)(
    'has commands that restore a graph with redis-cli',
    async () => {
      server = await startFalkorDB({ dir: join(dir, 'data'), args: ['--repl-diskless-sync-delay', '0'] })
      await fillGraphs(server.url)
      const before = await graphContents(server.url, 'social')
      const manifest = await takePoint(redisDriver(falkorConfig(server.url, dir)), repository, nextRequest())
      await fetchTo(manifest, 'graphs/0/social', 'social.zst.age')
      await ask(server.url, 'GRAPH.DELETE', 'social')
      await shell(graphByHand, {
        PORT: String(server.port),
        PATH: `${join(REDIS_PROGRAMS().cli, '..')}:${process.env['PATH']}`,
      })
      await expect
        .poll(() => graphContents((server as RedisServer).url, 'social'), { timeout: 90_000, interval: 250 })
        .toBe(before)
    },
  )
})

async function startSentinel(dir: string, master: number): Promise<Server & { url: string }> {
  const port = await freePort()
  const url = `redis://127.0.0.1:${port}`
  const settings = [`monitor shop 127.0.0.1 ${master} 1`, 'failover-timeout shop 5000']
  const lines = ['bind 127.0.0.1', `port ${port}`, `dir ${dir}`, ...settings.map((one) => `sentinel ${one}`), '']
  await writeFile(join(dir, 'sentinel.conf'), lines.join('\n'))
  const server = await startServer({
    what: `Sentinel on ${url}`,
    command: { program: findProgram('redis-server'), args: [join(dir, 'sentinel.conf'), '--sentinel'], cwd: dir },
    logFile: join(dir, 'sentinel.log'),
    isReady: () =>
      ask(url, 'PING').then(
        () => true,
        () => false,
      ),
    cleanUp: async () => {},
  })
  return { url, ...server }
}

describe('a Redis server monitored by Sentinel', () => {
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
    await until(known, { timeoutMs: 120_000, everyMs: 500, label: 'Sentinel to know the replica' })
  })
  afterAll(async () => {
    await Promise.all([sentinel?.stop(), replica?.stop(), master?.stop()])
    for (const one of [dir, repository?.dir]) if (one) await rm(one, { recursive: true, force: true })
  })
  const roles = async () => {
    const infos = await Promise.all([master, replica].map(({ url }) => ask(url, 'INFO', 'replication')))
    return infos.map((info) => /role:(\w+)/.exec(String(info))?.[1])
  }

  it('records when a replica last heard from its master', async () => {
    const take = (server: RedisServer) =>
      takePoint(redisDriver(redisConfig(server.url, dir)), repository, nextRequest())
    await expect.poll(() => ask(replica.url, 'INFO', 'replication')).toContain('master_link_status:up')
    const { time, dataTime = '' } = (await take(replica)).consistency
    expect(Date.parse(dataTime)).toBeLessThanOrEqual(Date.parse(time))
    expect((await take(master)).consistency.dataTime).toBeUndefined()
  })

  it('is restored in place after the printed command pauses Sentinel, and remains the only master', async () => {
    await fillRedis(master.url)
    const driver = redisDriver(redisConfig(master.url, dir))
    const manifest = await takePoint(driver, repository, nextRequest())
    const before = await contentsOf(master.url)
    await ask(master.url, 'FLUSHALL')
    const live = bindInPlace(driver, repository, join(dir, 'restore-1'))
    const confirm = await live.fingerprint()
    const refusal = await live.check(manifest, confirm).then(
      () => undefined,
      (error: unknown) => error as HoldfastError,
    )
    expect(refusal).toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('Sentinel monitors the live server as shop'),
    })
    const [command = ''] = /redis-cli .*/.exec(refusal?.next ?? '') ?? []
    await run({ program: 'sh', args: ['-c', command] })

    await live.check(manifest, confirm)
    const swapped = await live.commit(manifest, confirm, (await live.stage(manifest)).staged)
    expect(swapped.notes?.join()).toContain('Sentinel is still paused')
    expect(await roles()).toEqual(['master', 'slave'])
    await expect.poll(() => contentsOf(replica.url), { timeout: 120_000, interval: 500 }).toBe(before)
    expect(await ask(sentinel.url, 'SENTINEL', 'GET-MASTER-ADDR-BY-NAME', 'shop')).toEqual([
      '127.0.0.1',
      String(master.port),
    ])
  })

  it('logs in to a paused Sentinel, but only at a configured address', async () => {
    await ask(sentinel.url, 'SENTINEL', 'SET', 'shop', 'down-after-milliseconds', '86400000')
    await ask(sentinel.url, 'ACL', 'SETUSER', 'default', 'resetpass', '>sesame')
    const manifest = await takePoint(redisDriver(redisConfig(master.url, dir)), repository, nextRequest())
    const check = async (more: Record<string, unknown>) => {
      const live = bindInPlace(redisDriver(redisConfig(master.url, dir, more)), repository, dir)
      return live.check(manifest, await live.fingerprint())
    }
    await expect(check({})).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('sentinel.password'),
    })
    const unlisted = { sentinel: { addresses: ['127.0.0.1:1'], password: 'sesame' } }
    await expect(check(unlisted)).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    await check({ sentinel: { addresses: [new URL(sentinel.url).host], password: 'sesame' } })
  })
})
