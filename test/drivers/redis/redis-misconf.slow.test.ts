/** Tests a server that has `save` rules configured but cannot write its RDB file. */
import { realpathSync } from 'node:fs'
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type RedisServer, startRedis } from '../../../scripts/toolbox/redis.ts'
import { startValkey } from '../../../scripts/toolbox/valkey.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { ask, redisConfig, redisDriver } from '../../support/redis.ts'

const REFUSES_WRITES = {
  code: 'SOURCE_UNFIT',
  retryable: false,
  message: expect.stringMatching(/^[\d.:]+ now refuses all writes.*CONFIG SET stop-writes-on-bgsave-error no/),
}

describe.each((['redis-server', 'valkey-8'] as const).filter(lookUpProgram))('%s that cannot save', (program) => {
  const folder = dirname(realpathSync(findProgram(program)))
  const valkey = {
    server: join(folder, 'valkey-server'),
    cli: join(folder, 'valkey-cli'),
    checkRdb: join(folder, 'valkey-check-rdb'),
  }
  let dir: string
  let server: RedisServer
  let repository: Repository
  beforeEach(async () => {
    repository = await openRepository()
    dir = await mkdtemp(join(tmpdir(), 'hfm-'))
    await mkdir(join(dir, 'data'))
    const options = { dir: join(dir, 'data'), args: ['--repl-diskless-sync-delay', '0', '--save', '3600 1000'] }
    server = await (program === 'redis-server' ? startRedis(options) : startValkey(options, program))
    await ask(server.url, 'SET', 'a', '1')
    await rm(join(dir, 'data'), { recursive: true })
  })
  afterEach(async () => {
    // With `save` rules configured, the server refuses to shut down if it cannot save.
    await ask(server.url, 'CONFIG', 'SET', 'save', '')
    await server.stop()
    for (const one of [dir, repository.dir]) await rm(one, { recursive: true, force: true })
  })
  const driver = (more: object = {}) =>
    redisDriver(redisConfig(server.url, dir, { ...more, ...(program === 'valkey-8' && { programs: valkey }) }))
  const backUp = async (more?: object) => takePoint(driver(more), repository, nextRequest())
  const problems = async () => (await driver().preflight(contextFor())).checks.filter(({ ok }) => !ok)

  it('reports that the server rejects writes after a failed BGSAVE, and still backs it up by diskless replication', async () => {
    await expect(backUp({ fetch: 'folder', host: 'here', dataDir: dir })).rejects.toMatchObject(REFUSES_WRITES)
    expect(await problems()).toMatchObject([{ required: false, detail: REFUSES_WRITES.message }])
    const manifest = await backUp()
    expect(manifest.inventory?.['db 0']).toMatchObject({ keys: 1 })
    const live = bindInPlace(driver(), repository, join(dir, 'restore-1'))
    await expect(live.check(manifest, await live.fingerprint())).rejects.toMatchObject(REFUSES_WRITES)
    await ask(server.url, 'CONFIG', 'SET', 'stop-writes-on-bgsave-error', 'no')
    expect(await ask(server.url, 'SET', 'b', '2')).toBe('OK')
  })

  it('warns that replication falls back to a save, and explains its failure', async () => {
    await ask(server.url, 'CONFIG', 'SET', 'repl-diskless-sync', 'no')
    expect(await problems()).toMatchObject([{ name: 'diskless transfer', required: false }])
    await expect(backUp()).rejects.toMatchObject(REFUSES_WRITES)
  })

  // Takes 30 s, because the server retries slowly, so it runs for one engine only.
  it.runIf(program === 'redis-server')(
    'accepts writes after a default backup, and after a restore in place that fails to load',
    async () => {
      const manifest = await backUp()
      const live = bindInPlace(driver(), repository, join(dir, 'restore-1'))
      const confirm = await live.fingerprint()
      const { staged } = await live.stage(manifest)
      try {
        await expect(live.commit(manifest, confirm, staged)).rejects.toThrow(/failed 3 times to load/)
      } finally {
        await live.rollback(manifest)
      }
      expect(await ask(server.url, 'SET', 'b', '2')).toBe('OK')
    },
    300_000,
  )
})
