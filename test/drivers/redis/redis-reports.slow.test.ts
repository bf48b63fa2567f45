/** Backups, verifications and restores of Redis report what is missing, and do not report user data. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { startFalkorDB } from '../../../scripts/toolbox/falkordb.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type RedisServer, startRedis } from '../../../scripts/toolbox/redis.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { UserDefinedCheck } from '../../../src/driver-kit/job.ts'
import { readCounters, requireRdbMatchesServer } from '../../../src/drivers/redis/backup.ts'
import { withServer } from '../../../src/drivers/redis/client.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { type ArtifactSource, createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { falkorConfig } from '../../support/falkordb.ts'
import { ask, redisConfig, redisDriver } from '../../support/redis.ts'

const args = ['--repl-diskless-sync-delay', '0', '--save', '']
let repository: Repository
let dir: string
let stored: ArtifactSource
beforeAll(async () => {
  repository = await openRepository()
  dir = await mkdtemp(join(tmpdir(), 'hfr-'))
  stored = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
})
afterAll(async () => {
  for (const path of [dir, repository.dir]) await rm(path, { recursive: true, force: true })
})

const backUp = (driver: Source) => takePoint(driver, repository, nextRequest())
async function verify(driver: Source, manifest: Manifest, checks: UserDefinedCheck[] = [], artifacts = stored) {
  const { target } = await driver.restore(contextFor(), manifest, stored, { dir: join(dir, 'verify') })
  return driver
    .verify(contextFor(), manifest, target, { depth: 'full', checks, artifacts })
    .finally(() => driver.destroy(target))
}

describe('Redis', () => {
  let server: RedisServer
  let driver: Source
  beforeAll(async () => {
    server = await startRedis({ args: [...args, '--enable-debug-command', 'local'] })
    driver = redisDriver(redisConfig(server.url, dir))
    return () => server.stop()
  })
  beforeEach(async () => {
    await ask(server.url, 'FLUSHALL')
    await ask(server.url, 'MSET', 'card', '4111-1111', 'a', '1', 'b', '2')
  })

  it('says how many keys have expired since the backup, in a new instance and in place', async () => {
    // The key stays in the backup however long that takes.
    await ask(server.url, 'DEBUG', 'SET-ACTIVE-EXPIRE', '0')
    await ask(server.url, 'EXPIRE', 'b', '86400')
    await ask(server.url, 'PEXPIRE', 'a', '500')
    const manifest = await backUp(driver)
    await expect.poll(() => ask(server.url, 'EXISTS', 'a')).toBe(0)
    const note = expect.stringMatching(/^1 of the 3 keys have expired since the backup/)
    const { target, notes } = await driver.restore(contextFor(), manifest, stored, {
      dir: join(dir, 'new'),
      promote: true,
    })
    await driver.destroy(target)
    expect(notes).toEqual([note])
    const live = bindInPlace(driver, repository, join(dir, 'swap'))
    expect(
      (await live.commit(manifest, await live.fingerprint(), (await live.stage(manifest)).staged)).notes,
    ).toContainEqual(note)
  })

  it('lists cached scripts as an omission', async () => {
    await ask(server.url, 'SCRIPT', 'LOAD', 'return 1')
    const omission = { cause: 'unsupported', reason: expect.stringContaining('Lua scripts'), count: 1 }
    expect((await backUp(driver)).omissions).toContainEqual(expect.objectContaining(omission))
  })

  it.each([
    ['more keys than concurrent writes explain', { 'db 0': { keys: 1 } }, /db 0 has 3 keys, but the RDB file has 1/],
    ['keys, even if it was not loaded', { rdb: { keys: 1 } }, /the server has 3 keys/],
    ['functions', { 'db 0': { keys: 3 }, functions: { libraries: 0 } }, /2 function libraries/],
  ])('rejects an RDB file that lacks %s', async (_, inventory, message) => {
    for (const name of ['one', 'two'])
      await ask(
        server.url,
        'FUNCTION',
        'LOAD',
        'REPLACE',
        `#!lua name=${name}\nredis.register_function('${name}', function() end)`,
      )
    await withServer({ host: '127.0.0.1', port: server.port }, async (client) => {
      const before = await readCounters(client)
      await client.set('a', 'written meanwhile')
      await expect(
        requireRdbMatchesServer(client, { before, after: await readCounters(client), inventory }),
      ).rejects.toThrow(message)
    })
  })

  it('records counts of failed checks, but no stored values', async () => {
    const checks = ['GET', 'STRLEN'].map((name) => ({ name, command: [name, 'card'], equals: '0' }))
    const failed = failures(await verify(driver, await backUp(driver), checks))
    expect(failed.map(({ actual }) => actual)).toEqual(['another reply of 9 characters', '9'])
  })
})

describe.skipIf(!lookUpProgram('falkordb-redis-server'))('FalkorDB', () => {
  let driver: Source
  let manifest: Manifest
  beforeAll(async () => {
    const server = await startFalkorDB({ args })
    for (const name of ['social', 'session'])
      await ask(server.url, 'GRAPH.QUERY', name, "CREATE (:Person {name: 'Ann'})-[:KNOWS]->()")
    await ask(server.url, 'GRAPH.QUERY', 'empty', 'RETURN 1')
    await ask(server.url, 'EXPIRE', 'session', '86400')
    driver = redisDriver(falkorConfig(server.url, dir))
    manifest = await backUp(driver).finally(() => server.stop())
  })

  it('lists module settings and the exports of expiring graphs as omissions', () => {
    const omitted = manifest.omissions?.flatMap(({ names }) => names)
    expect(omitted).toEqual(['the settings of the module graph', 'the export of graph session'])
  })

  it.each([
    ['is intact', 'Ann', []],
    ['has other values', 'Bob', ['export of graph social']],
    ['does not load', "Ann'Ann", ['export of graph social']],
  ])('imports each export in a full verification, and notices if it %s', async (_, replacement, failed) => {
    const read: ArtifactSource['read'] = async (artifact) =>
      Readable.from([(await (await stored.read(artifact)).toArray()).join('').replace('Ann', replacement)])
    const checks = await verify(driver, manifest, [], { ...stored, read })
    expect(checks.map(({ name }) => name)).toContain('export of graph social')
    expect(failures(checks).map(({ name }) => name)).toEqual(failed)
    expect(JSON.stringify(checks)).not.toContain('Ann')
  })
})
