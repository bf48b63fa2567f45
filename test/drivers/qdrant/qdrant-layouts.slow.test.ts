/**
 * Tests that every shard layout of a Qdrant cluster has a verified way back, on a stand-in with three nodes or the
 * cluster in QDRANT_URL.
 */
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { readPart } from '../../../src/driver-kit/manifest.ts'
import { failures } from '../../conformance/driver.ts'
import {
  clientOf,
  contentsOf,
  IS_REAL,
  isRealCluster,
  leftOn,
  PREFIX,
  REAL_KEY,
  REAL_URLS,
} from '../../support/qdrant.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'
import { startQdrantStandIn } from '../../support/stand-ins/qdrant/start.ts'

const NAME = `${PREFIX}tenants`
const REPLICAS = Math.min(2, REAL_URLS.length || 2)
const VECTORS = { size: 2, distance: 'Dot' } as const
const STANDALONE_URL = process.env['QDRANT_STANDALONE_URL']

describe.skipIf(IS_REAL && !(await isRealCluster()))('a collection of a cluster', () => {
  const openStage = useStage({ nodes: 3, allowsReal: true, isEmpty: true })
  let stage: Stage
  beforeEach(async () => {
    stage = await openStage()
  })
  afterEach(() => stage.close())

  const write = (shard_key?: string | number) => {
    const points = Array.from({ length: 20 }, (_, id) => ({
      id,
      vector: [id, 1],
      payload: { owner: shard_key ?? 'all' },
    }))
    return stage.client.upsert(NAME, { wait: true, shard_key, points })
  }

  async function fillAutomatic(settings: object) {
    await stage.client.createCollection(NAME, { vectors: VECTORS, ...settings })
    await stage.client.createPayloadIndex(NAME, { field_name: 'owner', field_schema: 'keyword', wait: true })
    await write()
    return [undefined]
  }

  /** Every key has the same point IDs. The deleted key leaves a gap in the shard IDs, before a key with two shards. */
  async function fillCustom() {
    const { client } = stage
    await client.createCollection(NAME, { vectors: VECTORS, sharding_method: 'custom' })
    await client.createShardKey(NAME, { shard_key: 7 })
    await client.createShardKey(NAME, { shard_key: 'deleted' })
    await client.createShardKey(NAME, { shard_key: '7', shards_number: 2, replication_factor: REPLICAS })
    await client.createShardKey(NAME, { shard_key: 'empty' })
    await client.deleteShardKey(NAME, { shard_key: 'deleted' })
    await client.createPayloadIndex(NAME, { field_name: 'owner', field_schema: 'keyword', wait: true })
    for (const key of [7, '7']) await write(key)
    return [7, '7']
  }

  /** Returns the contents as each node reads them, and the number of replicas by shard key. */
  async function inspect() {
    const { local_shards, remote_shards } = await stage.client.collectionClusterInfo(NAME)
    const replicas = [...local_shards, ...remote_shards]
      .map(({ shard_key, state }) => `${JSON.stringify(shard_key ?? null)} ${state}`)
      .sort()
    return { replicas, contents: await Promise.all(stage.clients.map((client) => contentsOf(client, [NAME], PREFIX))) }
  }
  const leftovers = async () =>
    (await Promise.all(stage.clients.map((client) => leftOn(client, PREFIX, stage.client)))).flat()

  it.each([
    ['several shards', () => fillAutomatic({ shard_number: 4 })],
    ['one shard on one of the nodes', () => fillAutomatic({ shard_number: 1 })],
    ['replicas', () => fillAutomatic({ shard_number: 2, replication_factor: REPLICAS })],
    ['shard keys', fillCustom],
  ])(
    'with %s is verified, and restored from its snapshots and from its export after it was deleted',
    async (_, fill) => {
      const keys = await fill()
      const before = await inspect()
      const manifest = await stage.point()
      const checks = await stage.verification(manifest)
      expect(failures(checks)).toEqual([])
      expect(checks.map(({ name }) => name)).toEqual(
        expect.arrayContaining([`content of ${NAME}`, `export of ${NAME}`]),
      )
      for (const options of [{}, { mode: 'upsert' } as const]) {
        await stage.client.deleteCollection(NAME)
        expect((await (await stage.aside(manifest, options)).swap()).warnings).toBeUndefined()
        expect(await inspect()).toEqual(before)
        // A write must reach the shard that holds the point. Otherwise the point would exist twice.
        for (const key of keys) await write(key)
        expect(await stage.client.count(NAME, { exact: true })).toEqual({ count: 20 * keys.length })
      }
      expect(await leftovers()).toEqual([])
    },
  )

  it.each([{}, { mode: 'upsert' } as const])('gets a deleted shard key back in a restore with %o', async (options) => {
    await fillCustom()
    const before = await inspect()
    const manifest = await stage.point()
    await stage.client.deleteShardKey(NAME, { shard_key: '7' })
    expect((await (await stage.aside(manifest, options)).swap()).warnings).toBeUndefined()
    expect(await inspect()).toEqual(before)
  })

  it('fails verification if a point is missing under one of its shard keys', async () => {
    await fillCustom()
    const remove = (prefix: string) =>
      stage.client.delete(`${prefix}${NAME}`, { wait: true, shard_key: '7', points: [3] })
    const failed = failures(await stage.verification(await stage.point(), remove))
    expect(failed.map(({ name }) => name)).toEqual([`collection ${NAME}`, `sample of ${NAME}`, `content of ${NAME}`])
    expect(failed[1]?.actual).toContain('3 under shard key "7" is missing')
  })

  it('has the same settings in a backup, a verification and a restore, although the first node has no replica', async () => {
    await fillAutomatic({ shard_number: 1 })
    const field_schema = { type: 'text', stopwords: 'english' } as const
    await stage.client.createPayloadIndex(NAME, { field_name: 'about', field_schema, wait: true })
    const manifest = await stage.point()
    expect(await readPart(manifest, stage.artifacts(), `collections/${NAME}/config`)).toContain('"stopwords":"english"')
    expect((await (await stage.aside(manifest)).swap()).warnings).toBeUndefined()
    expect(failures(await stage.verification(manifest))).toEqual([])
    await stage.configure({ scratch: { url: stage.server.url, apiKey: IS_REAL ? REAL_KEY : undefined } })
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  it('is verified if scratch.url names one node of a cluster', async () => {
    await fillAutomatic({ shard_number: 3, replication_factor: REPLICAS })
    await stage.configure({ scratch: { url: stage.server.url, apiKey: IS_REAL ? REAL_KEY : undefined } })
    expect(failures(await stage.verification(await stage.point()))).toEqual([])
    expect(await leftovers()).toEqual([])
  })

  it.skipIf(IS_REAL && !STANDALONE_URL)(
    'with shard keys is verified on a standalone server, which cannot take it in place',
    async () => {
      const standIn = IS_REAL ? undefined : await startQdrantStandIn()
      const scratch = { url: standIn?.url ?? STANDALONE_URL ?? '', apiKey: IS_REAL ? REAL_KEY : undefined }
      try {
        await fillCustom()
        await stage.configure({ scratch })
        const manifest = await stage.point()
        expect(failures(await stage.verification(manifest))).toEqual([])
        expect(await leftOn(clientOf(scratch.url, scratch.apiKey), PREFIX)).toEqual([])
        await stage.configure({}, scratch.url)
        await expect(stage.aside(manifest)).rejects.toMatchObject({
          code: 'SOURCE_UNFIT',
          next: expect.stringContaining('cluster.enabled'),
        })
      } finally {
        await standIn?.stop()
      }
    },
  )
})
