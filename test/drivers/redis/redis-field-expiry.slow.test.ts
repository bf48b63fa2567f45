/** Tests hash fields with an expiry time, which Valkey has since version 9 and Redis since 7.4. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it, onTestFinished } from 'vitest'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { startRedisCompatible } from '../../../scripts/toolbox/redis.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, openRepository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { ask, redisConfig, redisDriver } from '../../support/redis.ts'

const ENGINES = [
  { name: 'Valkey', server: 'valkey-server', checkRdb: 'valkey-check-rdb' },
  { name: 'Redis', server: 'falkordb-redis-server', checkRdb: 'falkordb-check-rdb' },
].filter(({ server }) => lookUpProgram(server))

describe.each(ENGINES)('hash fields of $name', (engine) => {
  it.each(['replication', 'folder'])(
    'that expire after a backup with fetch: %s are verified and restored',
    async (fetch) => {
      const programs = { server: findProgram(engine.server), checkRdb: findProgram(engine.checkRdb) }
      const program = {
        name: engine.name,
        program: programs.server,
        before: [],
        settings: ['repl-diskless-sync-delay 0'],
      }
      const { url, dir: dataDir, stop } = await startRedisCompatible(program, {})
      const dir = await mkdtemp(join(tmpdir(), 'hfe-'))
      const repository = await openRepository()
      const driver = redisDriver(
        redisConfig(url, dir, { programs, fetch, ...(fetch === 'folder' && { host: 'here', dataDir }) }),
      )
      onTestFinished(async () => {
        for (const instance of ['verify', 'restore-1']) await driver.destroy({ dir: join(dir, instance) })
        await stop()
        for (const one of [dir, repository.dir]) await rm(one, { recursive: true, force: true })
      })
      await ask(url, 'HSET', 'session', 'user', 'ada', 'token', 'long', 'code', 'short')
      await ask(url, 'HSET', 'codes', 'code', 'short')
      await ask(url, 'HEXPIRE', 'session', '86400', 'FIELDS', '1', 'token')
      const expiry = await ask(url, 'HPEXPIRETIME', 'session', 'FIELDS', '1', 'token')
      for (const key of ['session', 'codes']) await ask(url, 'HEXPIRE', key, '3', 'FIELDS', '1', 'code')
      const manifest = await takePoint(driver, repository, nextRequest())
      await expect.poll(() => ask(url, 'HGET', 'codes', 'code')).toBeNull()

      const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
      const { target } = await driver.restore(contextFor(), manifest, artifacts, { dir: join(dir, 'verify') })
      const listFailures = async () =>
        failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))
      expect(await listFailures()).toEqual([])
      await expect(ask(target.connection, 'SET', 'x', '1')).rejects.toThrow(/READONLY/)
      await ask(target.connection, 'CONFIG', 'SET', 'replica-read-only', 'no')
      await ask(target.connection, 'HSET', 'session', 'user', 'bob')
      expect(await listFailures()).toMatchObject([{ name: 'content' }])

      await ask(url, 'FLUSHALL')
      const live = bindInPlace(driver, repository, join(dir, 'restore-1'))
      const { staged } = await live.stage(manifest)
      expect((await live.commit(manifest, await live.fingerprint(), staged)).warnings).toBeUndefined()
      expect(await ask(url, 'HMGET', 'session', 'user', 'token', 'code')).toEqual(['ada', 'long', null])
      expect(await ask(url, 'HPEXPIRETIME', 'session', 'FIELDS', '1', 'token')).toEqual(expiry)
    },
  )
})
