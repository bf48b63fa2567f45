import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { startFalkorDB } from '../../../scripts/toolbox/falkordb.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type RedisServer, startRedisCompatible } from '../../../scripts/toolbox/redis.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions, RestoredInstance } from '../../../src/driver-kit/job.ts'
import { checkRdb } from '../../../src/drivers/redis/rdb.ts'
import { processesIn } from '../../../src/util/process/find-processes.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  describeDriver,
  type DriverHarness,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { FALKOR_PROGRAMS, falkorConfig, fillGraphs, graphContents } from '../../support/falkordb.ts'
import { ask, leftIn, REDIS_PROGRAMS, redisDriver, withRedis } from '../../support/redis.ts'

const isInstalled = lookUpProgram('falkordb-redis-server') !== undefined

const changed =
  (graph: string, cypher: string) =>
  async ({ connection }: RestoredInstance): Promise<void> => {
    await withRedis(connection, async (client) => {
      await client.config('SET', 'replica-read-only', 'no')
      await client.call('GRAPH.QUERY', graph, cypher)
    })
  }

async function openHarness(): Promise<DriverHarness> {
  const server = await startFalkorDB({ args: ['--repl-diskless-sync-delay', '0'] })
  await fillGraphs(server.url)
  const scratchRoot = await mkdtemp(join(tmpdir(), 'hfg-'))
  return {
    driver: redisDriver(falkorConfig(server.url, scratchRoot)),
    scratchRoot,
    state: () => graphContents(server.url),
    leftovers: () => leftIn(scratchRoot),
    alive: async (dir) => (await processesIn(dir)).length > 0,
    checks: {
      holds: { name: 'there are people', graph: 'social', cypher: 'MATCH (n:Person) RETURN count(n) > 0' },
      red: [
        { name: 'false', graph: 'social', cypher: 'MATCH (n:Person) RETURN count(n) = 0' },
        { name: 'broken', graph: 'social', cypher: 'RETURN' },
        { name: 'writes', graph: 'social', cypher: 'CREATE (:X) RETURN true' },
      ],
    },
    leaks: async () => [],
    tamperings: [
      {
        name: 'one altered property, which DEBUG DIGEST does not see',
        change: changed('social', "MATCH (n:Person {id: 7}) SET n.name = 'nobody'"),
        undo: changed('social', "MATCH (n:Person {id: 7}) SET n.name = 'person 7'"),
        red: /^graph social$/,
      },
      {
        name: 'one missing edge',
        change: changed('social', 'MATCH (a:Person {id: 7})-[e:KNOWS]->() DELETE e'),
        undo: changed('social', 'MATCH (a:Person {id: 7}), (b:Person {id: 8}) CREATE (a)-[:KNOWS {since: 7}]->(b)'),
        red: /^graph social$/,
      },
      {
        name: 'an edge the other way round',
        change: changed(
          'social',
          'MATCH (a:Person {id: 7})-[e:KNOWS]->(b) DELETE e CREATE (b)-[:KNOWS {since: 7}]->(a)',
        ),
        undo: changed(
          'social',
          'MATCH (a:Person {id: 7})<-[e:KNOWS {since: 7}]-(b) DELETE e CREATE (a)-[:KNOWS {since: 7}]->(b)',
        ),
        red: /^graph social$/,
      },
      {
        name: 'one missing index',
        change: changed('social', 'DROP INDEX ON :Person(name)'),
        undo: changed('social', 'CREATE INDEX FOR (n:Person) ON (n.name)'),
        red: /^graph social$/,
      },
    ],
    async close() {
      await server.stop()
      await rm(scratchRoot, { recursive: true, force: true })
    },
  }
}

describe.skipIf(!isInstalled)('FalkorDB', () => {
  describeDriver('redis on FalkorDB', openHarness)

  describe('graphs in a recovery point', () => {
    let repository: Repository
    let scratchDir: string
    let server: RedisServer
    let driver: Source
    let manifest: Manifest
    let before: string
    beforeAll(async () => {
      repository = await openRepository()
      scratchDir = await mkdtemp(join(tmpdir(), 'hfg-'))
      server = await startFalkorDB({ args: ['--repl-diskless-sync-delay', '0'] })
      await fillGraphs(server.url)
      driver = redisDriver(falkorConfig(server.url, scratchDir))
      manifest = await takePoint(driver, repository, nextRequest())
      before = await graphContents(server.url)
    })
    afterAll(async () => {
      await server?.stop()
      await rm(repository.dir, { recursive: true, force: true })
      await rm(scratchDir, { recursive: true, force: true })
    })
    const live = () => bindInPlace(driver, repository, place().dir)
    const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const place = (options: DriverRestoreOptions = {}) => ({ dir: join(scratchDir, 'restore-1'), options })
    const restoreInPlace = async (options: DriverRestoreOptions = {}) => {
      const confirm = await live().fingerprint()
      await live().check(manifest, confirm, options)
      const { staged } = await live().stage(manifest, options)
      const swapped = () => live().commit(manifest, confirm, staged, { options })
      await swapped()
      return swapped()
    }
    const graphs = async () => ((await ask(server.url, 'GRAPH.LIST')) as string[]).sort()

    it('are listed in the manifest with node count, edge count and digest, without the query telemetry', () => {
      expect(manifest.inventory?.['graph social']).toMatchObject({
        nodes: 304,
        edges: 303,
        digest: expect.stringMatching(/^[0-9a-f]{64}$/),
      })
      expect(manifest.artifacts.filter(({ role }) => role === 'graph').map(({ part }) => part)).toEqual([
        'graphs/0/odd%20name%20%22%27',
        'graphs/0/social',
      ])
    })

    it('are restored in place with the rest of the server', async () => {
      await ask(server.url, 'GRAPH.DELETE', 'social')
      await ask(server.url, 'GRAPH.QUERY', 'later', 'CREATE (:Goes)')
      await restoreInPlace()
      expect(await graphContents(server.url)).toBe(before)
      expect(await ask(server.url, 'GRAPH.QUERY', 'later', 'CREATE (:Comes)')).toBeDefined()
      await ask(server.url, 'GRAPH.DELETE', 'later')
    })

    it('can be restored individually under a new name', async () => {
      await restoreInPlace({ parts: ['social'], into: 'social as it was' })
      expect(await graphs()).toEqual(['odd name "\'', 'social', 'social as it was'])
      expect(await graphContents(server.url, 'social as it was')).toBe(await graphContents(server.url, 'social'))
      await ask(server.url, 'GRAPH.DELETE', 'social as it was')
    })

    it('replace an existing graph only in mode replace, which keeps the old graph', async () => {
      await ask(server.url, 'GRAPH.QUERY', 'social', 'MATCH (n:Person) DELETE n')
      await expect(restoreInPlace({ parts: ['social'] })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
      const { keptAs, notes } = await restoreInPlace({ parts: ['social'], mode: 'replace' })
      expect(keptAs).toBe('social_pre_restore_1')
      expect(notes).toContain('to delete the old graph when it is no longer needed: GRAPH.DELETE social_pre_restore_1')
      expect(await graphContents(server.url, 'social')).toBe(await graphContents(server.url, 'social', before))
      await ask(server.url, 'GRAPH.DELETE', 'social_pre_restore_1')
    })

    it('do not replace a graph that was created after staging', async () => {
      const options = { parts: ['social'], into: 'new' }
      const confirm = await live().fingerprint()
      await live().check(manifest, confirm, options)
      await live().stage(manifest, options)
      await ask(server.url, 'GRAPH.QUERY', 'new', 'CREATE (:Mine)')
      const swap = live().commit(manifest, confirm, null, { options })
      await expect(swap).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
      await live().rollback(manifest, options)
      expect(await graphs()).toEqual(['new', 'odd name "\'', 'social'])
      await ask(server.url, 'GRAPH.DELETE', 'new')
    })

    it('leave nothing on the live server if the restore is rolled back', async () => {
      const options = { parts: ['social'], into: 'other' }
      await live().stage(manifest, options)
      await live().rollback(manifest, options)
      await live().rollback(manifest, options)
      expect(await graphs()).toEqual(['odd name "\'', 'social'])
    })

    it('can be restored individually to a new instance', async () => {
      const { target } = await driver.restore(contextFor(), manifest, artifacts(), {
        ...place({ parts: ['social'] }),
        promote: true,
      })
      expect(await ask(target.connection, 'GRAPH.LIST')).toEqual(['social'])
      await driver.destroy(place())
    })

    it('can be backed up with only the ACL permissions that the README lists', async () => {
      const readme = await readFile('docs/drivers/redis.md', 'utf8')
      const rights = [...readme.matchAll(/ACL SETUSER holdfast ([^`\n]*)/g)].flatMap(
        ([, words]) => words?.split(' ') ?? [],
      )
      await ask(server.url, 'ACL', 'SETUSER', 'holdfast', ...rights)
      const limited = redisDriver(falkorConfig(server.url, scratchDir, { username: 'holdfast', password: 'password' }))
      const point = await takePoint(limited, repository, nextRequest())
      expect(point.inventory?.['graph social']).toEqual(manifest.inventory?.['graph social'])
    })

    it('fail the backup if the RDB file cannot be loaded', async () => {
      const without = redisDriver({ ...falkorConfig(server.url, scratchDir), modules: [] })
      await expect(takePoint(without, repository, nextRequest())).rejects.toMatchObject({
        code: 'INTEGRITY',
        message: expect.stringContaining('Cannot load the RDB file'),
      })
      expect(await leftIn(scratchDir)).toEqual([])
    })

    it('are not checked with a redis-check-rdb that is older than the server', async () => {
      const { checkRdb: old } = REDIS_PROGRAMS()
      const older = redisDriver(
        falkorConfig(server.url, scratchDir, { programs: { ...FALKOR_PROGRAMS(), checkRdb: old } }),
      )
      await expect(older.preflight(contextFor())).rejects.toMatchObject({
        code: 'VERSION_UNFIT',
        object: 'redis-check-rdb',
      })
      await ask(server.url, 'SAVE')
      await expect(checkRdb(old, join(server.dir, 'dump.rdb'))).rejects.toMatchObject({ code: 'VERSION_UNFIT' })
    })

    it('are not sent to a live server that lacks a module of the temporary server, and so could not load them', async () => {
      const program = { name: 'Redis', program: FALKOR_PROGRAMS().server, before: [], settings: [] }
      const plain = await startRedisCompatible(program, { args: ['--repl-diskless-sync-delay', '0'] })
      onTestFinished(() => plain.stop())
      await ask(plain.url, 'SET', 'key', 'value')
      const own = bindInPlace(redisDriver(falkorConfig(plain.url, scratchDir)), repository, place().dir)
      // The check of the recorded versions knows only FalkorDB, so this stands for any other module.
      const point = { ...manifest, versions: {} }
      const confirm = await own.fingerprint()
      await own.check(point, confirm)
      const outcome = await own
        .stage(point)
        .then(({ staged }) => own.commit(point, confirm, staged))
        .catch((error: unknown) => error)
      await own.rollback(point)
      expect(await ask(plain.url, 'GET', 'key')).toBe('value')
      expect(outcome).toMatchObject({ code: 'VERSION_UNFIT', object: 'graph' })
    })

    it('fail preflight and verification if the module is not configured', async () => {
      const without = redisDriver({ ...falkorConfig(server.url, scratchDir), modules: [] })
      const { checks } = await without.preflight(contextFor())
      expect(checks.find(({ name }) => name === 'modules')).toMatchObject({ ok: false, required: true })
      const { target } = await without.restore(contextFor(), manifest, artifacts(), place())
      const red = failures(await without.verify(contextFor(), manifest, target, { depth: 'restore', checks: [] }))
      expect(red).toMatchObject([{ name: 'engine', actual: expect.stringContaining("no matching module 'graphdata'") }])
      await without.destroy(place())
    })
  })
})
