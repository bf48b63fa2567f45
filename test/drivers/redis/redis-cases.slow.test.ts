import { chmod, mkdir, mkdtemp, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { type RedisServer, startRedis } from '../../../scripts/toolbox/redis.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { readCounters, requireRdbMatchesServer } from '../../../src/drivers/redis/backup.ts'
import { checkRdb } from '../../../src/drivers/redis/rdb.ts'
import { withServer } from '../../../src/drivers/redis/client.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { ask, fillRedis, leftIn, REDIS_PROGRAMS, redisConfig, redisDriver, withRedis } from '../../support/redis.ts'

describe('redis', () => {
  let dir: string
  let server: RedisServer
  let repository: Repository
  beforeEach(async () => {
    repository = await openRepository()
    dir = await mkdtemp(join(tmpdir(), 'hfc-'))
    await mkdir(join(dir, 'data'))
    server = await startRedis({ dir: join(dir, 'data'), args: ['--repl-diskless-sync-delay', '0', '--save', ''] })
  })
  afterEach(async () => {
    await server.stop()
    await rm(dir, { recursive: true, force: true })
    await rm(repository.dir, { recursive: true, force: true })
  })
  const over = (more: Record<string, unknown> = {}) => redisDriver(redisConfig(server.url, dir, more))
  const fromFolder = () => over({ fetch: 'folder', host: 'here', dataDir: join(dir, 'data') })
  const take = (driver: Source) => takePoint(driver, repository, nextRequest())
  const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  /** Restores and verifies the recovery point. Returns the failed checks. */
  const restoreAndVerify = async (driver: Source, manifest: Manifest, command?: string[], equals = '') => {
    const place = join(dir, 'verification')
    const { target } = await driver.restore(contextFor(), manifest, artifacts(), { dir: place })
    const checks = command ? [{ name: 'asked', command, equals }] : []
    const found = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks })
    await driver.destroy({ dir: place })
    return failures(found)
  }
  const persistence = async () => String(await ask(server.url, 'INFO', 'persistence'))

  describe('backup from the data directory', () => {
    const slowly = async () => {
      await withRedis(server.url, async (client) => {
        for (let i = 0; i < 400; i += 1) await client.set(`slow:${i}`, 'x')
        await client.config('SET', 'rdb-key-save-delay', '4000')
      })
    }

    it('includes writes made while an earlier BGSAVE was running', async () => {
      await slowly()
      await ask(server.url, 'BGSAVE')
      await ask(server.url, 'SET', 'after', 'the other began')
      const driver = fromFolder()
      expect(await restoreAndVerify(driver, await take(driver), ['GET', 'after'], 'the other began')).toEqual([])
    })

    it('waits for a rewrite of the append-only file', async () => {
      await ask(server.url, 'CONFIG', 'SET', 'appendonly', 'yes')
      await until(async () => (await persistence()).includes('aof_rewrite_in_progress:0'), {
        timeoutMs: 90_000,
        label: 'the first rewrite',
      })
      await slowly()
      // In one pipeline, so that the rewrite cannot end between the two commands.
      const replies = await withRedis(server.url, (client) =>
        client.pipeline().bgrewriteaof().info('persistence').exec(),
      )
      expect(replies?.[1]?.[1]).toContain('aof_rewrite_in_progress:1')
      await ask(server.url, 'SET', 'after', 'the rewrite began')
      const driver = fromFolder()
      expect(await restoreAndVerify(driver, await take(driver), ['GET', 'after'], 'the rewrite began')).toEqual([])
    })

    it('keeps a snapshot file that later saves do not change, and removes it idempotently', async () => {
      await ask(server.url, 'SET', 'when', 'before')
      const driver = fromFolder()
      const request = nextRequest()
      const snapshot = await driver.snapshots?.create(contextFor(), request)
      await ask(server.url, 'SET', 'when', 'later')
      await ask(server.url, 'SAVE')
      expect(await leftIn(dir)).toHaveLength(1)
      expect(await readFile(String(snapshot?.['file']), 'latin1')).toContain('before')
      await driver.snapshots?.remove(contextFor(), request.id)
      await driver.snapshots?.remove(contextFor(), request.id)
      expect(await leftIn(dir)).toEqual([])
      expect(await ask(server.url, 'CONFIG', 'GET', 'dbfilename')).toEqual(['dbfilename', 'dump.rdb'])
    })

    it('rejects a directory that the server does not save to', async () => {
      const driver = over({ fetch: 'folder', host: 'here', dataDir: dir })
      await expect(take(driver)).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
      await writeFile(join(dir, 'dump.rdb'), 'old')
      await utimes(join(dir, 'dump.rdb'), 1, 1)
      await expect(take(driver)).rejects.toMatchObject({
        code: 'SOURCE_UNFIT',
        message: expect.stringContaining('1970'),
      })
    })

    it('reports that the server could not save', async () => {
      const driver = fromFolder()
      await rm(join(dir, 'data'), { recursive: true })
      await expect(take(driver)).rejects.toMatchObject({
        code: 'PROCESS_FAILED',
        message: expect.stringContaining('could not save'),
      })
    })
  })

  it('verifies a recovery point whose keys have expired since the backup', async () => {
    await server.stop()
    server = await startRedis({ args: ['--repl-diskless-sync-delay', '0', '--enable-debug-command', 'yes'] })
    await fillRedis(server.url)
    // With active expiry off, the key remains until it is read, so it is in the RDB even if the backup starts late.
    await ask(server.url, 'DEBUG', 'SET-ACTIVE-EXPIRE', '0')
    await ask(server.url, 'SET', 'soon', 'gone', 'PX', '1500')
    const driver = over()
    const manifest = await take(driver)
    await until(async () => (await ask(server.url, 'EXISTS', 'soon')) === 0, {
      timeoutMs: 60_000,
      label: 'the key to end',
    })
    expect(manifest.inventory?.['db 0']).toMatchObject({ expires: 2 })
    expect(await restoreAndVerify(driver, manifest)).toEqual([])
  })

  it('a backup taken during concurrent writes passes verification', async () => {
    await fillRedis(server.url)
    const driver = over()
    let writing = true
    const writer = withRedis(server.url, async (client) => {
      for (let i = 0; writing; i += 1) {
        await client.multi().rpush('pair a', i).rpush('pair b', i).exec()
        await delay(5)
      }
    })
    const manifest = await take(driver)
    writing = false
    await writer
    expect(await restoreAndVerify(driver, manifest)).toEqual([])
  })

  it('rejects an RDB with fewer keys than the server, unless the server was written to meanwhile', async () => {
    await fillRedis(server.url)
    await withServer({ host: '127.0.0.1', port: server.port }, async (client) => {
      const seen = await readCounters(client)
      const inventory = { 'db 0': { keys: (seen.keyspace['0']?.keys ?? 0) - 1 }, 'db 3': { keys: 1 } }
      await expect(requireRdbMatchesServer(client, { before: seen, after: seen, inventory })).rejects.toMatchObject({
        code: 'INTEGRITY',
      })
      await requireRdbMatchesServer(client, { before: { ...seen, changes: seen.changes - 1 }, after: seen, inventory })
    })
  })

  it('verifies a backup taken with load disabled against its own RDB', async () => {
    await fillRedis(server.url)
    const driver = over({ load: false })
    const manifest = await take(driver)
    expect(Object.keys(manifest.inventory ?? {})).toEqual(['rdb'])
    expect(await restoreAndVerify(driver, manifest, ['LLEN', 'jobs'], '300')).toEqual([])
    const { target } = await driver.restore(contextFor(), manifest, artifacts(), { dir: join(dir, 'verification') })
    await withRedis(target.connection, (client) =>
      client.config('SET', 'replica-read-only', 'no').then(() => client.set('user:7', 'nobody')),
    )
    expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toMatchObject([
      { name: 'content' },
    ])
    await driver.destroy(target)
  })

  it('recomputes the digest from the RDB if it was recorded by another Redis version', async () => {
    await fillRedis(server.url)
    const driver = over()
    const manifest = await take(driver)
    const other = {
      ...manifest,
      inventory: { ...manifest.inventory, content: { digest: 'of another algorithm', engine: '6.9.9' } },
    }
    expect(await restoreAndVerify(driver, other)).toEqual([])
  })

  it('rejects an RDB that is corrupt, truncated or has trailing data', async () => {
    await fillRedis(server.url)
    await ask(server.url, 'SAVE')
    const { checkRdb: program } = REDIS_PROGRAMS()
    const whole = await readFile(join(dir, 'data', 'dump.rdb'))
    const changed = async (bytes: Buffer) => {
      await writeFile(join(dir, 'changed.rdb'), bytes)
      return checkRdb(program, join(dir, 'changed.rdb'))
    }
    expect(await changed(whole)).toMatchObject({ bytes: whole.length, checksum: 'crc64' })
    const flipped = Buffer.from(whole)
    flipped[1_000] = (flipped[1_000] ?? 0) ^ 1
    for (const bytes of [flipped, whole.subarray(0, -20), Buffer.concat([whole, Buffer.alloc(40, 'e')])])
      await expect(changed(bytes)).rejects.toMatchObject({ code: 'INTEGRITY' })
  })

  it('a truncated RDB fails verification and fails a restore with promote', async () => {
    await fillRedis(server.url)
    const driver = over()
    const manifest = await take(driver)
    const place = join(dir, 'verification')
    const source = artifacts()
    const damaged = {
      ...source,
      async toFile(...[artifact, path]: Parameters<typeof source.toFile>) {
        await source.toFile(artifact, path)
        const bytes = await readFile(path)
        await writeFile(path, bytes.subarray(0, bytes.length / 2))
      },
    }
    const { target } = await driver.restore(contextFor(), manifest, damaged, { dir: place })
    const red = failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))
    expect(red.map(({ name }) => name)).toEqual(['engine', 'redis-check-rdb'])
    await expect(driver.restore(contextFor(), manifest, damaged, { dir: place, promote: true })).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
    await driver.destroy({ dir: place })
  })

  it('retries an unreachable server but not a rejected password, and keeps the password out of errors', async () => {
    const nowhere = redisDriver(redisConfig(`redis://:geheim@127.0.0.1:${await freePort()}`, dir))
    await expect(nowhere.preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
      message: expect.not.stringContaining('geheim'),
    })
    await ask(server.url, 'CONFIG', 'SET', 'requirepass', 'sesame')
    for (const password of ['geheim', undefined]) {
      const refused = over(password === undefined ? {} : { password })
      await expect(refused.preflight(contextFor())).rejects.toMatchObject({
        code: 'SOURCE_UNREACHABLE',
        retryable: false,
        message: expect.not.stringContaining('geheim'),
      })
    }
  })

  it('supports TLS and requires a certificate from the configured CA', async () => {
    await server.stop()
    const { caFile, certFile, keyFile } = await createCertificate(dir)
    const port = await freePort()
    const tls = [
      '--tls-port',
      String(port),
      '--tls-cert-file',
      certFile,
      '--tls-key-file',
      keyFile,
      '--tls-ca-cert-file',
      caFile,
      '--tls-auth-clients',
      'no',
    ]
    server = await startRedis({ args: ['--repl-diskless-sync-delay', '0', ...tls] })
    await fillRedis(server.url)
    const secured = (more: Record<string, unknown>) => redisDriver(redisConfig(`rediss://127.0.0.1:${port}`, dir, more))
    const driver = secured({ tls: { caFile } })
    expect(await restoreAndVerify(driver, await take(driver))).toEqual([])
    await expect(secured({}).preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      next: expect.stringContaining('set tls.caFile'),
    })
  })

  it('does not put the password in the manifest', async () => {
    await ask(server.url, 'ACL', 'SETUSER', 'backup', 'on', '>offen sesam', '~*', '&*', '+@all')
    const manifest = await take(over({ username: 'backup', password: 'offen sesam' }))
    expect(JSON.stringify(manifest)).not.toContain('sesam')
  })

  it('works with the ACL permissions listed in the README, and names a missing permission', async () => {
    await fillRedis(server.url)
    const rights =
      /^ACL SETUSER holdfast (.*)$/m.exec(await readFile('docs/drivers/redis.md', 'utf8'))?.[1]?.split(' ') ?? []
    await ask(
      server.url,
      'ACL',
      'SETUSER',
      'holdfast',
      ...rights.map((right) => (right.startsWith('>') ? '>sesame' : right)),
    )
    const driver = over({ username: 'holdfast', password: 'sesame' })
    expect((await driver.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toEqual([])
    expect(await restoreAndVerify(driver, await take(driver))).toEqual([])
    await ask(server.url, 'ACL', 'SETUSER', 'holdfast', '-acl|list', '-info')
    await expect(driver.preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('info'),
    })
  })

  it('backs up ACL users with password hashes and restores them on request', async () => {
    await ask(server.url, 'ACL', 'SETUSER', 'reader', 'on', '>offen sesam', '~read:*', '+@read', '(~more:* +get)')
    const driver = over()
    const manifest = await take(driver)
    await ask(server.url, 'ACL', 'DELUSER', 'reader')
    const options = { parts: ['acl'] }
    const live = bindInPlace(driver, repository, join(dir, 'restore-1'))
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm, options)
    const swapped = await live.commit(manifest, confirm, (await live.stage(manifest, options)).staged, { options })
    expect(swapped?.notes?.join()).toContain('default, reader')
    expect(String(await ask(server.url, 'ACL', 'LIST'))).toMatch(
      /user reader on .*#[0-9a-f]{64} ~read:\* .*\+@read \(~more:\* .*\+get\)/,
    )
    await withRedis(`redis://reader:offen%20sesam@127.0.0.1:${server.port}`, async (client) => {
      expect(await client.get('more:1')).toBeNull()
      await expect(client.get('other')).rejects.toThrow(/NOPERM/)
    })
  })

  it('preflight rejects a disconnected replica, outdated programs and cluster mode', async () => {
    await ask(server.url, 'REPLICAOF', '127.0.0.1', '1')
    const red = async (driver: Source) =>
      (await driver.preflight(contextFor())).checks
        .filter(({ ok, required }) => required && !ok)
        .map(({ name }) => name)
    expect(await red(over())).toEqual(['replica'])
    await ask(server.url, 'REPLICAOF', 'NO', 'ONE')
    const script = join(dir, 'old')
    await writeFile(script, '#!/bin/sh\necho "redis-check-rdb 6.2.1"\n')
    await chmod(script, 0o755)
    await expect(over({ programs: { checkRdb: script } }).preflight(contextFor())).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
    })
    await server.stop()
    server = await startRedis({ args: ['--cluster-enabled', 'yes', '--cluster-port', String(await freePort())] })
    expect(await red(over())).toEqual(['cluster'])
  })
})
