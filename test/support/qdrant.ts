/** Helpers that fill and inspect Qdrant servers. The servers are stand-ins unless QDRANT_URL names a real server. */
import { QdrantClient } from '@qdrant/js-client-rest'
import { type QdrantSourceConfig, qdrantSource } from '../../src/drivers/qdrant/config.ts'
import { driver } from '../../src/drivers/qdrant/driver.ts'
import { canonicalJson, normalizePoint } from '../../src/drivers/qdrant/sample-points.ts'
import { openSource, type Source } from '../../src/drivers/source.ts'

export const clientOf = (url: string, apiKey?: string): QdrantClient =>
  new QdrantClient({ url, checkCompatibility: false, ...(apiKey && { headers: { 'api-key': apiKey } }) })

/**
 * The real server of this test run: the address of each node, from QDRANT_URL. Empty if the tests use only stand-ins.
 */
export const REAL_URLS = process.env['QDRANT_URL']?.split(',').filter(Boolean) ?? []
export const REAL_KEY = process.env['QDRANT_API_KEY'] || undefined
export const IS_REAL = REAL_URLS.length > 0
/**
 * The start of every name that this test file uses on a real server. Tests neither read nor change other collections.
 */
export const PREFIX = IS_REAL ? `test${crypto.randomUUID().slice(0, 8)}_` : ''

/** Returns true if QDRANT_URL names a server in cluster mode. */
export const isRealCluster = async (): Promise<boolean> =>
  IS_REAL &&
  (
    await clientOf(REAL_URLS[0] ?? '', REAL_KEY)
      .api()
      .clusterStatus({})
  ).data.result?.status === 'enabled'

/** Lists the collections of a test, including the temporary collections that Holdfast derives from them. */
export const listOwn = async (client: QdrantClient, prefix: string): Promise<string[]> =>
  (await client.getCollections()).collections.map(({ name }) => name).filter((name) => name.includes(prefix))

/** Deletes the collections of a test, and their snapshots on the given nodes. */
export async function removeOwn([client, ...others]: QdrantClient[], prefix: string): Promise<void> {
  if (!client) return
  for (const name of await listOwn(client, prefix)) {
    for (const node of [client, ...others])
      for (const snapshot of await node.listSnapshots(name)) await node.deleteSnapshot(name, snapshot.name)
    await client.deleteCollection(name)
  }
}

export function qdrantConfig(
  at: string | string[],
  scratchDir: string,
  more: Record<string, unknown> = {},
): QdrantSourceConfig {
  const place = typeof at === 'string' ? { url: at } : { nodes: at }
  return qdrantSource.parse({ driver: 'qdrant', repository: 'hot', scratchDir, ...place, ...more })
}

/** Does not use `openTestSource`, because the probes import this file outside the test runner. */
export function qdrantDriver(config: QdrantSourceConfig, source = 'vectors'): Source {
  const orchestrator = { address: '', namespace: '' }
  return openSource(driver, { source, config, connection: '', secret: async (reference) => reference, orchestrator })
}

export const uuid = (n: number): string => `6f1e7d5c-0000-4000-8000-${String(n).padStart(12, '0')}`

/**
 * Returns a whole number that is serialized with a decimal point. Qdrant needs that in the first row of a multivector
 * with two rows.
 */
export const decimal = (whole: number): number =>
  (JSON as unknown as { rawJSON(text: string): number }).rawJSON(`${whole}.0`)

/** Creates a collection with every vector type, integer ids (including 64-bit) and UUIDs, and two payload indexes. */
export async function fillRich(client: QdrantClient, name: string, points = 60): Promise<void> {
  await client.createCollection(name, {
    vectors: {
      text: { size: 8, distance: 'Cosine' },
      parts: { size: 2, distance: 'Dot', multivector_config: { comparator: 'max_sim' } },
    },
    sparse_vectors: { words: {} },
    hnsw_config: { m: 24 },
  })
  await client.createPayloadIndex(name, { field_name: 'city', field_schema: 'keyword', wait: true })
  await client.createPayloadIndex(name, {
    field_name: 'about',
    field_schema: { type: 'text', lowercase: true },
    wait: true,
  })
  const all = Array.from({ length: points }, (_, n) => ({
    id: n % 10 === 9 ? uuid(n) : n,
    vector: {
      text: Array.from({ length: 8 }, (_, place) => Math.sin(n * 8 + place + 1)),
      parts: [
        [decimal(1), n],
        [n / 3, 4],
      ],
      words: { indices: [n + 7, 3], values: [0.5, n + 0.25] },
    },
    payload: { city: n % 2 ? 'Bern' : 'Rom', n, about: `The point ${n}`, nested: { list: [1, { a: n }], none: null } },
  }))
  await client.upsert(name, { points: all, wait: true })
  const big = {
    id: (2n ** 63n + 5n) as unknown as number,
    vector: {},
    payload: { big: (2n ** 60n + 1n) as unknown as number },
  }
  await client.upsert(name, { points: [big], wait: true })
}

/** Creates a collection with one unnamed vector per point. */
export async function fillPlain(client: QdrantClient, name: string, points = 20): Promise<void> {
  await client.createCollection(name, { vectors: { size: 4, distance: 'Euclid' } })
  const all = Array.from({ length: points }, (_, n) => ({ id: n, vector: [n, 1, 2, n / 7], payload: { n } }))
  await client.upsert(name, { points: all, wait: true })
}

async function listShards(client: QdrantClient, name: string) {
  const { local_shards: local, remote_shards: remote } = await client.collectionClusterInfo(name)
  return {
    local,
    keys: [...new Set([...local, ...remote].map(({ shard_key }) => (shard_key ?? undefined) as string | undefined))],
  }
}

/** Returns the points of a collection as text, by shard key and ID. */
export async function pointsOf(client: QdrantClient, name: string): Promise<string[]> {
  const strict = (await client.getCollection(name)).config.strict_mode_config
  const limit = Number(strict?.max_query_limit ?? 10_000)
  const lines: string[] = []
  for (const shard_key of (await listShards(client, name)).keys.sort((a, b) =>
    canonicalJson(a) < canonicalJson(b) ? -1 : 1,
  )) {
    let offset: number | undefined
    do {
      const page = await client.scroll(name, { shard_key, limit, offset, with_payload: true, with_vector: true })
      lines.push(...page.points.map((point) => canonicalJson(normalizePoint(point))))
      offset = (page.next_page_offset ?? undefined) as number | undefined
    } while (offset !== undefined)
  }
  return lines
}

/** Returns the collections' settings, points and aliases as text. By default, skips Holdfast's own collections. */
export async function contentsOf(client: QdrantClient, wanted?: readonly string[], prefix = ''): Promise<string> {
  const names = wanted ?? (await listOwn(client, prefix)).filter((name) => !name.startsWith('holdfast_'))
  const lines: string[] = []
  for (const name of [...names].sort()) {
    const { config, payload_schema } = await client.getCollection(name)
    lines.push(
      `${name} ${canonicalJson(config)} ${Object.keys(payload_schema).sort().join()}`,
      ...(await pointsOf(client, name)),
    )
  }
  const aliases = await aliasesOf(client, prefix)
  return [
    ...lines,
    ...aliases.map(({ alias_name, collection_name }) => `${alias_name} -> ${collection_name}`).sort(),
  ].join('\n')
}

export const aliasesOf = async (client: QdrantClient, prefix: string) =>
  (await client.getAliases()).aliases.filter(({ collection_name }) => collection_name.includes(prefix))

/**
 * Lists leftovers on a node: Holdfast's own collections, and all snapshots of collections and shards.
 *
 * @param first - The node through which collections are deleted. Other nodes still list a deleted collection for a
 *   moment.
 */
export async function leftOn(client: QdrantClient, prefix = '', first = client): Promise<string[]> {
  const names = await listOwn(first, prefix)
  const left = names.filter((name) => name.startsWith('holdfast_'))
  for (const name of names) {
    const ofShards = (await listShards(client, name)).local.map(({ shard_id }) =>
      client.listShardSnapshots(name, shard_id),
    )
    left.push(
      ...(await Promise.all([client.listSnapshots(name), ...ofShards])).flat().map((one) => `${name}/${one.name}`),
    )
  }
  return left
}
