/**
 * Tests that drivers which store an engine's whole snapshot take a small delta after a small change, and can restore
 * it.
 */
import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { connect } from 'nats'
import { expect, it, onTestFinished } from 'vitest'
import { openFalkorDB } from '../../scripts/sources/falkordb.ts'
import { withRedis } from '../../scripts/sources/redis.ts'
import { openSqlite, querySqlite } from '../../scripts/sources/sqlite.ts'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { startNats } from '../../scripts/toolbox/nats.ts'
import { type RedisServer, startRedis } from '../../scripts/toolbox/redis.ts'
import { sourceSchema } from '../../src/config/schema.ts'
import { loadDriver } from '../../src/drivers/registry.ts'
import type { Source } from '../../src/drivers/source.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { clientOf, qdrantConfig, qdrantDriver } from '../support/qdrant.ts'
import { openClusterSource } from '../support/raft-cluster.ts'
import { startQdrantStandIn } from '../support/stand-ins/qdrant/start.ts'
import { contextFor, failures, nextRequest, openRepository, openTestSource, takePoint } from './driver.ts'

/** Starts a source with about 1 MB of data. `roles` names the artifacts that must become deltas after `change`. */
type OpenCase = (dir: string) => Promise<{ driver: Source; roles: string[]; change(): Promise<unknown> }>

const createValues = (count: number, length = 1000) =>
  Array.from({ length: count }, () => randomBytes(length / 2).toString('hex'))

async function openSource(settings: object): Promise<Source> {
  const config = sourceSchema.parse({ repository: 'hot', ...settings })
  return openTestSource(await loadDriver(config), config)
}

const CASES: Record<string, OpenCase> = {
  async redis(dir) {
    const server = await startRedis({ dir, args: ['--repl-diskless-sync-delay', '0'] })
    onTestFinished(() => server.stop())
    await withRedis(server, (client) =>
      client.mset(createValues(1000).flatMap((value, index) => [`key:${index}`, value])),
    )
    const programs = {
      server: findProgram('redis-server'),
      cli: findProgram('redis-cli'),
      checkRdb: findProgram('redis-check-rdb'),
    }
    // The commands complete the resizing of the hash table, which would otherwise reorder the keys between the backups.
    await withRedis(server, (client) => client.mget(Array.from({ length: 1000 }, (_, index) => `key:${index}`)))
    const driver = await openSource({ driver: 'redis', url: server.url, programs })
    return { driver, roles: ['rdb'], change: () => withRedis(server, (client) => client.set('key:7', 'changed')) }
  },

  async falkordb(dir) {
    const { config, destroy, close } = await openFalkorDB(dir)
    onTestFinished(close)
    const query = (cypher: string) =>
      withRedis({ url: config['url'] } as RedisServer, (client) => client.call('GRAPH.QUERY', 'mind_causal', cypher))
    // A graph with few, large nodes is quick to export and import.
    await destroy()
    await query(`UNWIND ${JSON.stringify(createValues(100, 10_000))} AS text CREATE (:Note {text: text})`)
    const driver = await openSource({ driver: 'redis', ...config })
    return { driver, roles: ['rdb', 'graph'], change: () => query("MATCH (n) WHERE id(n) = 7 SET n.text = 'changed'") }
  },

  async sqlite(dir) {
    const { config } = await openSqlite(dir)
    const query = (sql: string) => querySqlite(String(config['path']), sql)
    await query('CREATE TABLE texts AS SELECT value AS id, hex(randomblob(500)) AS text FROM generate_series(1, 1000)')
    return {
      driver: await openSource(config),
      roles: ['database'],
      change: () => query("UPDATE texts SET text = '' WHERE id = 7"),
    }
  },

  async nats(dir) {
    const server = await startNats({ dir })
    onTestFinished(() => server.stop())
    const connection = await connect({ servers: server.url })
    onTestFinished(() => connection.close())
    await (await connection.jetstreamManager()).streams.add({ name: 'ORDERS', subjects: ['orders'] })
    const publish = (value: string) => connection.jetstream().publish('orders', value)
    // The server compresses a snapshot in blocks of 1 MiB, and a change may alter the rest of its block.
    await Promise.all(createValues(300, 20_000).map(publish))
    const driver = await openSource({
      driver: 'nats',
      servers: [server.url],
      programs: { server: findProgram('nats-server') },
    })
    return { driver, roles: ['stream'], change: () => publish('one more') }
  },

  async qdrant(dir) {
    const server = await startQdrantStandIn({ dir: join(dir, 'server') })
    onTestFinished(() => server.stop())
    const client = clientOf(server.url)
    const upsert = (texts: string[]) =>
      client.upsert('docs', {
        points: texts.map((text, id) => ({ id, vector: [id, 1], payload: { text } })),
        wait: true,
      })
    await client.createCollection('docs', { vectors: { size: 2, distance: 'Euclid' } })
    await upsert(createValues(100, 10_000))
    return {
      driver: qdrantDriver(qdrantConfig(server.url, dir)),
      roles: ['snapshot', 'export'],
      change: () => upsert(['changed']),
    }
  },

  async 'raft-cluster'() {
    const source = await openClusterSource()
    onTestFinished(() => source.remove())
    for (const [index, value] of createValues(20, 50_000).entries()) await source.cluster.put(`orders/${index}`, value)
    return { driver: source.driver(), roles: ['state'], change: () => source.cluster.put('later/0', 'added') }
  },

  async command(dir) {
    const [file, lines] = [join(dir, 'data'), createValues(1000).join('\n')]
    await writeFile(file, lines)
    const commands = {
      backup: ['cat', file],
      restore: ['sh', '-c', 'cat > "$HOLDFAST_DIR/data"'],
      verify: ['sh', '-c', 'cmp "$HOLDFAST_DIR/data" "$0"', file],
    }
    return {
      driver: await openSource({ driver: 'command', commands }),
      roles: ['data'],
      change: () => writeFile(file, `first\n${lines}`),
    }
  },
}

for (const [name, open] of Object.entries(CASES)) {
  const isMissing = name === 'falkordb' && !lookUpProgram('falkordb-redis-server')
  it.skipIf(isMissing)(
    `${name}: stores a small delta after a small change, and the delta passes a verification`,
    async () => {
      const repository = await openRepository()
      const root = await mkdtemp(join(tmpdir(), 'holdfast-deltas-'))
      onTestFinished(async () => {
        for (const dir of [root, repository.dir]) await rm(dir, { recursive: true, force: true })
      })
      await mkdir(join(root, 'source'))
      const { driver, roles, change } = await open(join(root, 'source'))
      const full = await takePoint(driver, repository, nextRequest())
      await change()
      const delta = await takePoint(driver, repository, { ...nextRequest(), base: full })

      expect(delta.parents).toEqual([full.id])
      for (const role of roles) {
        const [before, after] = [full, delta].map(({ artifacts }) =>
          artifacts.find((artifact) => artifact.role === role),
        )
        expect(after?.contentBlake3, role).not.toBe(before?.contentBlake3)
        expect(after?.storedBytes, role).toBeLessThan((before?.storedBytes ?? 0) / 3)
      }
      const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
      const dir = join(root, 'restored')
      onTestFinished(() => driver.destroy({ dir }))
      const { target } = await driver.restore(contextFor(), delta, artifacts, { dir })
      expect(
        failures(await driver.verify(contextFor(), delta, target, { depth: 'full', checks: [], artifacts })),
      ).toEqual([])
    },
  )
}
