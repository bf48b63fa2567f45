/**
 * Tests that the Qdrant stand-in returns the responses that were recorded from Qdrant 1.19.0. If QDRANT_URL is set, the
 * tests run against that server instead. Fault injection is tested in qdrant-process.slow.test.ts.
 */
import { createHash } from 'node:crypto'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import type { QdrantClient } from '@qdrant/js-client-rest'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { clientOf, decimal, IS_REAL, isRealCluster, PREFIX, REAL_KEY, REAL_URLS, removeOwn } from '../support/qdrant.ts'
import { type QdrantStandIn, startQdrantStandIn } from '../support/stand-ins/qdrant/start.ts'

const isCluster = await isRealCluster()
const key = IS_REAL ? REAL_KEY : undefined
const headers: Record<string, string> = key ? { 'api-key': key } : {}
const PLAIN = { vectors: { size: 2, distance: 'Dot' }, shard_number: 1 } as const
const sha256 = (bytes: Buffer) => createHash('sha256').update(bytes).digest('hex')

async function uploadTo(path: string, bytes: Buffer, query = 'priority=snapshot') {
  const form = new FormData()
  form.set('snapshot', new Blob([new Uint8Array(bytes)]), 'uploaded.snapshot')
  const reply = await fetch(`${path}/snapshots/upload?wait=true&${query}`, { method: 'POST', headers, body: form })
  return {
    status: reply.status,
    body: (await reply.json()) as { result?: unknown; status: string | { error: string } },
  }
}

/** Creates, downloads and deletes a snapshot of the collection or shard at `path`. */
async function takeSnapshot(path: string): Promise<Buffer> {
  const { result } = (await (await fetch(`${path}/snapshots`, { method: 'POST', headers })).json()) as {
    result: { name: string }
  }
  const bytes = Buffer.from(await (await fetch(`${path}/snapshots/${result.name}`, { headers })).arrayBuffer())
  await fetch(`${path}/snapshots/${result.name}`, { method: 'DELETE', headers })
  return bytes
}

describe('one node', () => {
  let standIn: QdrantStandIn | undefined
  let url: string
  let client: QdrantClient
  const name = `${PREFIX}check`
  const other = `${name}-restored`
  /**
   * Creates a collection whose only shard has a replica on every node, so that the first node's snapshot is complete.
   */
  const create = (collection: string, settings: object = PLAIN) =>
    client.createCollection(collection, { ...settings, shard_number: 1, replication_factor: REAL_URLS.length || 1 })
  const at = (collection: string) => `${url}/collections/${collection}`

  beforeAll(async () => {
    if (!IS_REAL) standIn = await startQdrantStandIn()
    url = standIn?.url ?? REAL_URLS[0] ?? ''
    client = clientOf(url, key)
    await create(name, {
      vectors: {
        text: { size: 4, distance: 'Cosine' },
        parts: { size: 2, distance: 'Dot', multivector_config: { comparator: 'max_sim' } },
      },
      sparse_vectors: { words: {} },
    })
    await client.createPayloadIndex(name, { field_name: 'city', field_schema: 'keyword', wait: true })
    const points = Array.from({ length: 25 }, (_, index) => ({
      id: index === 24 ? '6f1e7d5c-0000-4000-8000-000000000001' : index,
      vector: {
        text: [index + 1, 2, 3, 0.1],
        parts: [
          [1.5, index],
          [3, 4],
        ],
        words: { indices: [7, 3], values: [0.5, index + 0.25] },
      },
      payload: { city: index % 2 ? 'Bern' : 'Rom', big: 2 ** 40 + index },
    }))
    await client.upsert(name, { points, wait: true })
  })
  afterAll(async () => {
    await removeOwn([client], name)
    await standIn?.stop()
  })

  const everything = async (collection: string) => {
    const { points } = await client.scroll(collection, { limit: 1000, with_payload: true, with_vector: true })
    return points.map(({ id, payload, vector }) => ({ id, payload, vector }))
  }
  const download = (collection: string, snapshot: string) =>
    fetch(`${url}/collections/${collection}/snapshots/${snapshot}`, { headers })
  const upload = async (collection: string, bytes: Buffer, query = '') => {
    const reply = await uploadTo(at(collection), bytes, `priority=snapshot${query}`)
    const listStates = async () =>
      (await client.collectionClusterInfo(collection)).local_shards.map(({ state }) => state)
    if (reply.status === 200) await expect.poll(listStates).toEqual(['Active'])
    return reply
  }
  const snapshotBytes = async () => {
    const made = await client.createSnapshot(name)
    return { made, bytes: Buffer.from(await (await download(name, made?.name ?? '')).arrayBuffer()) }
  }

  it('reports its version and readiness, and lists its collections', async () => {
    expect(await client.versionInfo()).toMatchObject({ version: expect.stringMatching(/^1\./) })
    expect((await fetch(`${url}/readyz`)).status).toBe(200)
    expect((await client.getCollections()).collections).toContainEqual({ name })
  })

  it('returns the configuration and the payload indexes of a collection', async () => {
    const info = await client.getCollection(name)
    expect(info.status).toBe('green')
    expect(info.config.params).toMatchObject({
      vectors: {
        text: { size: 4, distance: 'Cosine' },
        parts: { size: 2, distance: 'Dot', multivector_config: { comparator: 'max_sim' } },
      },
      sparse_vectors: { words: {} },
      shard_number: 1,
    })
    expect(info.payload_schema['city']).toMatchObject({ data_type: 'keyword' })
  })

  it('returns 409 for a duplicate collection and 404 for an unknown one', async () => {
    await expect(client.createCollection(name, { vectors: { size: 4, distance: 'Dot' } })).rejects.toMatchObject({
      status: 409,
    })
    const reply = await fetch(`${url}/collections/${name}-none`, { headers })
    expect(reply.status).toBe(404)
    expect(await reply.json()).toMatchObject({
      status: { error: `Not found: Collection \`${name}-none\` doesn't exist!` },
    })
  })

  it('scrolls through all points in pages, numbers before UUIDs', async () => {
    const seen: unknown[] = []
    let offset: unknown
    do {
      const page = await client.scroll(name, {
        limit: 10,
        ...(offset === undefined ? {} : { offset: offset as number }),
      })
      seen.push(...page.points.map(({ id }) => id))
      offset = page.next_page_offset
    } while (offset !== null && offset !== undefined)
    expect(seen).toEqual([...Array.from({ length: 24 }, (_, index) => index), '6f1e7d5c-0000-4000-8000-000000000001'])
  })

  it('normalizes Cosine vectors and returns other kinds unchanged', async () => {
    const [point] = await client.retrieve(name, { ids: [0], with_vector: true })
    const { text, parts, words } = Object(point?.vector) as {
      text: number[]
      parts: number[][]
      words: { indices: number[] }
    }
    expect(Math.hypot(...text)).toBeCloseTo(1, 6)
    expect(parts).toEqual([
      [1.5, 0],
      [3, 4],
    ])
    expect([...words.indices].sort()).toEqual([3, 7])
  })

  it('does not change a vector that is read and written back', async () => {
    const before = await everything(name)
    await client.upsert(name, { points: before as never, wait: true })
    expect(await everything(name)).toEqual(before)
    expect(await client.count(name, { exact: true })).toEqual({ count: 25 })
  })

  it('counts the points that match a filter', async () => {
    expect(
      await client.count(name, { exact: true, filter: { must: [{ key: 'city', match: { value: 'Rom' } }] } }),
    ).toEqual({ count: 13 })
  })

  it('creates and renames aliases, and lists them by collection', async () => {
    await client.updateCollectionAliases({
      actions: [{ create_alias: { collection_name: name, alias_name: `${name}-a` } }],
    })
    await client.updateCollectionAliases({
      actions: [{ rename_alias: { old_alias_name: `${name}-a`, new_alias_name: `${name}-b` } }],
    })
    expect((await client.getCollectionAliases(name)).aliases).toEqual([
      { alias_name: `${name}-b`, collection_name: name },
    ])
    expect(await client.count(`${name}-b`, { exact: true })).toEqual({ count: 25 })
  })

  it('creates a snapshot whose size and SHA-256 match the download, which has no content-length', async () => {
    const made = await client.createSnapshot(name)
    const reply = await download(name, made?.name ?? '')
    const bytes = Buffer.from(await reply.arrayBuffer())
    expect(reply.headers.get('content-length')).toBeNull()
    expect({ size: bytes.length, checksum: sha256(bytes) }).toEqual({ size: made?.size, checksum: made?.checksum })
    expect((await client.listSnapshots(name)).map((snapshot) => snapshot.name)).toContain(made?.name)
    expect(await client.deleteSnapshot(name, made?.name ?? '')).toBe(true)
    expect((await download(name, made?.name ?? '')).status).toBe(404)
  })

  it('restores an uploaded snapshot under a new name: points, configuration and indexes, but no aliases', async () => {
    const { made, bytes } = await snapshotBytes()
    expect(await upload(other, bytes, `&checksum=${made?.checksum}`)).toMatchObject({
      status: 200,
      body: { result: true, status: 'ok' },
    })
    expect(await everything(other)).toEqual(await everything(name))
    expect((await client.getCollection(other)).payload_schema['city']).toMatchObject({ data_type: 'keyword' })
    expect((await client.getCollectionAliases(other)).aliases).toEqual([])
    // The uploaded file remains as a snapshot until the client deletes it.
    const listed = await client.listSnapshots(other)
    expect(listed.map((snapshot) => snapshot.name)).toEqual(['uploaded.snapshot'])
    expect(listed[0]).not.toHaveProperty('checksum')
  })

  it('replaces the contents of an existing collection with an uploaded snapshot', async () => {
    const { bytes } = await snapshotBytes()
    await upload(other, bytes)
    await client.upsert(other, { wait: true, points: [{ id: 999, vector: {}, payload: {} }] })
    await client.delete(other, { wait: true, points: [3] })
    expect((await upload(other, bytes)).status).toBe(200)
    expect((await client.retrieve(other, { ids: [3, 999] })).map(({ id }) => id)).toEqual([3])
  })

  it('refuses a wrong checksum with 400 and a truncated file with 500; neither leaves a collection', async () => {
    const { bytes } = await snapshotBytes()
    const nowhere = `${name}-nowhere`
    const wrong = await upload(nowhere, bytes, `&checksum=${'0'.repeat(64)}`)
    expect(wrong.status).toBe(400)
    // The real server also swaps the expected and the actual value.
    expect(wrong.body.status).toEqual({
      error: `Checksum mismatch: expected ${sha256(bytes)}, actual ${'0'.repeat(64)}`,
    })
    const cut = await upload(nowhere, bytes.subarray(0, bytes.length >> 1))
    expect(cut.status).toBe(500)
    expect(JSON.stringify(cut.body.status)).toMatch(/Malformed tar archive|failed to unpack/)
    expect((await client.getCollections()).collections.map((collection) => collection.name)).not.toContain(nowhere)
    // The uploaded file can be deleted only through a collection of that name.
    await create(nowhere)
  })

  it('refuses to recover from a file outside its snapshot directory', async () => {
    await expect(client.recoverSnapshot(name, { location: 'file:///etc/hostname' })).rejects.toMatchObject({
      status: 403,
    })
  })

  it('tries to recover from an HTTP address', async () => {
    const empty = createServer((_, response) => response.writeHead(404).end())
    await new Promise<void>((resolve) => empty.listen(0, '127.0.0.1', resolve))
    const location = `http://127.0.0.1:${(empty.address() as AddressInfo).port}/some.snapshot`
    // A server on another machine cannot connect, and responds with 500.
    const failure = await client
      .recoverSnapshot(`${name}-http`, { location })
      .catch((error: { status: number }) => error.status)
    empty.close()
    expect([400, 500]).toContain(failure)
  })

  it('keeps the settings of an existing collection in a recovery, and gives a new one no read_fan_out_factor', async () => {
    const [source, target] = [`${name}-settings`, `${name}-settings-new`]
    await create(source, { ...PLAIN, hnsw_config: { m: 24 } })
    await client.updateCollection(source, { params: { read_fan_out_factor: 1 } })
    const bytes = await takeSnapshot(at(source))
    await client.updateCollection(source, { hnsw_config: { m: 32 } })
    for (const collection of [source, target]) await upload(collection, bytes)
    expect((await client.getCollection(source)).config.hnsw_config.m).toBe(32)
    const { hnsw_config, params } = (await client.getCollection(target)).config
    expect([hnsw_config.m, params.read_fan_out_factor ?? null]).toEqual([24, null])
  })

  it('enforces strict mode until it is turned off, and keeps the limits meanwhile', async () => {
    const strict = `${name}-strict`
    await create(strict, {
      ...PLAIN,
      strict_mode_config: { enabled: true, max_query_limit: 5, search_allow_exact: false },
    })
    await expect(client.scroll(strict, { limit: 6 })).rejects.toMatchObject({ status: 400 })
    await expect(client.count(strict, { exact: true })).rejects.toMatchObject({ status: 400 })
    await client.scroll(strict, { limit: 5 })
    await client.updateCollection(strict, { strict_mode_config: { enabled: false } })
    expect(await client.count(strict, { exact: true })).toEqual({ count: 0 })
    expect((await client.getCollection(strict)).config.strict_mode_config).toMatchObject({
      enabled: false,
      max_query_limit: 5,
    })
  })

  it('responds with 429 and Retry-After above a rate limit', async () => {
    await create(`${name}-rate`, { ...PLAIN, strict_mode_config: { enabled: true, read_rate_limit: 1 } })
    const request = { method: 'POST', headers: { ...headers, 'content-type': 'application/json' }, body: '{}' }
    const scroll = async () => {
      const reply = await fetch(`${at(`${name}-rate`)}/points/scroll`, request)
      return [reply.status, Number(reply.headers.get('retry-after')) > 0]
    }
    await expect.poll(scroll).toEqual([429, true])
  })

  it('takes a named multivector of two rows for a sparse vector, unless its first row has a decimal point', async () => {
    await create(`${name}-rows`, {
      vectors: { parts: { size: 2, distance: 'Dot', multivector_config: { comparator: 'max_sim' } } },
    })
    const write = (first: number[]) =>
      client.upsert(`${name}-rows`, { wait: true, points: [{ id: 1, vector: { parts: [first, [3, 4]] } }] })
    await expect(write([1, 2])).rejects.toMatchObject({ status: 400 })
    await expect(write([1, 1])).rejects.toMatchObject({ status: 422 })
    await write([decimal(1), 2])
  })

  it('keeps the first alias action if the second fails, and overwrites an alias that exists', async () => {
    const alias = (alias_name: string, collection_name: string) => ({ create_alias: { alias_name, collection_name } })
    const [target, first] = [`${name}-aliased`, `${name}-first`]
    await create(target)
    await expect(
      client.updateCollectionAliases({ actions: [alias(first, name), alias(target, name)] }),
    ).rejects.toMatchObject({
      status: 409,
    })
    expect((await client.getCollectionAliases(name)).aliases).toContainEqual({
      alias_name: first,
      collection_name: name,
    })
    await client.updateCollectionAliases({ actions: [alias(first, target)] })
    expect((await client.getCollectionAliases(target)).aliases).toEqual([
      { alias_name: first, collection_name: target },
    ])
  })

  it('rounds float16 vectors, and changes turbo4 vectors at every write', async () => {
    const vectors = {
      half: { size: 64, distance: 'Dot', datatype: 'float16' },
      turbo: { size: 64, distance: 'Dot', datatype: 'turbo4' },
    }
    await create(`${name}-types`, { vectors })
    const rewrite = async (vector: Record<string, number[]>) => {
      await client.upsert(`${name}-types`, { wait: true, points: [{ id: 1, vector }] })
      return (await client.retrieve(`${name}-types`, { ids: [1], with_vector: true }))[0]?.vector as Record<
        string,
        number[]
      >
    }
    const first = await rewrite({ half: Array(64).fill(0.1), turbo: Array.from({ length: 64 }, (_, n) => Math.sin(n)) })
    expect(first['half']?.[0]).toBeCloseTo(0.0999756, 6)
    expect((await rewrite(first))['turbo']).not.toEqual(first['turbo'])
  })

  it('counts the writes to each shard in its telemetry, but not snapshots', async () => {
    const readCounter = async () => {
      const { collections } = (await client.api().telemetry({ details_level: 3 })).data.result?.collections ?? {}
      const own = (collections as { id: string; shards: { local: { update_queue: { op_num: number } } }[] }[]).find(
        ({ id }) => id === name,
      )
      return own?.shards[0]?.local.update_queue.op_num ?? Number.NaN
    }
    const before = await readCounter()
    await takeSnapshot(at(name))
    expect(await readCounter()).toBe(before)
    await client.delete(name, { wait: true, points: [12345] })
    expect(await readCounter()).toBeGreaterThan(before)
  })

  it('reports the shard placement of a collection', async () => {
    expect(await client.collectionClusterInfo(name)).toMatchObject({
      peer_id: expect.any(Number),
      shard_count: 1,
      local_shards: [{ shard_id: 0, points_count: 25, state: 'Active' }],
    })
  })
})

describe.skipIf(IS_REAL && !isCluster)('a cluster', () => {
  let standIn: QdrantStandIn | undefined
  let urls: string[]
  let client: QdrantClient
  const name = `${PREFIX}cluster`
  const isSingleNode = REAL_URLS.length === 1
  const count = async (collection: string) => (await client.count(collection, { exact: true })).count
  beforeAll(async () => {
    if (!IS_REAL) standIn = await startQdrantStandIn({ nodes: 2 })
    urls = standIn?.urls ?? REAL_URLS
    client = clientOf(urls[0] ?? '', key)
  })
  afterAll(async () => {
    await removeOwn(
      urls.map((url) => clientOf(url, key)),
      name,
    )
    await standIn?.stop()
  })

  it('drops the points of a snapshot with shard keys that is uploaded under a new name, and responds with 200', async () => {
    await client.createCollection(name, { ...PLAIN, sharding_method: 'custom', replication_factor: urls.length })
    await client.createShardKey(name, { shard_key: 'a' })
    await client.upsert(name, { wait: true, shard_key: 'a', points: [{ id: 1, vector: [1, 2] }] })
    const reply = await uploadTo(
      `${urls[0]}/collections/${name}-new`,
      await takeSnapshot(`${urls[0]}/collections/${name}`),
    )
    expect([reply.status, await count(`${name}-new`)]).toEqual([200, 0])
  })

  it.skipIf(isSingleNode)(
    'accepts a snapshot that lacks a shard, which a standalone server refuses with 500',
    async () => {
      await client.createCollection(`${name}-once`, { ...PLAIN, replication_factor: 1 })
      await client.upsert(`${name}-once`, { wait: true, points: [{ id: 1, vector: [1, 2] }] })
      const without = await findEmptyNode(`${name}-once`)
      const bytes = await takeSnapshot(`${without}/collections/${name}-once`)
      expect((await uploadTo(`${without}/collections/${name}-partial`, bytes)).status).toBe(200)
      await expect.poll(() => count(`${name}-partial`)).toBe(0)
      if (IS_REAL) return
      const standalone = await startQdrantStandIn()
      expect(
        (await uploadTo(`${standalone.url}/collections/partial`, bytes).finally(() => standalone.stop())).status,
      ).toBe(500)
    },
  )

  async function findEmptyNode(collection: string): Promise<string | undefined> {
    for (const url of urls)
      if ((await clientOf(url, key).collectionClusterInfo(collection)).local_shards.length === 0) return url
    return undefined
  }

  it.skipIf(isSingleNode)(
    'reports the other replicas as inactive for a while after an upload to one node',
    async () => {
      const path = `${urls[0]}/collections/${name}-twice`
      await client.createCollection(`${name}-twice`, { ...PLAIN, replication_factor: urls.length })
      await uploadTo(path, await takeSnapshot(path))
      const isActive = async () =>
        (await client.collectionClusterInfo(`${name}-twice`)).remote_shards.every(({ state }) => state === 'Active')
      await expect.poll(isActive, { interval: 10 }).toBe(false)
      await expect.poll(isActive).toBe(true)
    },
  )
})
