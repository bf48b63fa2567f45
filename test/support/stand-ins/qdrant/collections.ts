/** Routes for collections, payload indexes, aliases and server information. */
import type { Collection, Params } from './collection.ts'
import { badInput, exists, notFound } from './errors.ts'
import { type Routes, Text } from './routing.ts'
import type { Storage } from './storage.ts'
import { checkLimit } from './strict-mode.ts'

export const VERSION = '1.19.0'

interface AliasAction {
  create_alias?: { collection_name: string; alias_name: string }
  delete_alias?: { alias_name: string }
  rename_alias?: { old_alias_name: string; new_alias_name: string }
}
type Sections = Record<string, Record<string, unknown> | undefined>
/** The body of a request that creates or updates a collection, by section. */
interface Given {
  [section: string]: unknown
}

const DEFAULTS: Sections = {
  hnsw_config: { m: 16, ef_construct: 100, full_scan_threshold: 10_000, max_indexing_threads: 0, on_disk: false },
  optimizer_config: {
    deleted_threshold: 0.2,
    vacuum_min_vector_number: 1000,
    default_segment_number: 0,
    max_segment_size: null,
    memmap_threshold: null,
    indexing_threshold: 10_000,
    flush_interval_sec: 5,
    max_optimization_threads: null,
  },
  wal_config: { wal_capacity_mb: 32, wal_segments_ahead: 0, wal_retain_closed: 1 },
}
/** Maps section names in a request to their names in the stored configuration. */
const SECTIONS = {
  hnsw_config: 'hnsw_config',
  optimizers_config: 'optimizer_config',
  wal_config: 'wal_config',
} as const
const WHOLE = ['quantization_config', 'strict_mode_config', 'metadata'] as const
const PARAMS = ['sharding_method', 'on_disk_payload', 'replication_factor', 'write_consistency_factor']

export function collectionRoutes(storage: Storage, peer: number): Routes {
  return {
    'GET /': () =>
      new Text(JSON.stringify({ title: 'qdrant - vector search engine', version: VERSION }), 'application/json'),
    'GET /healthz': () => new Text('healthz check passed'),
    'GET /livez': () => new Text('livez check passed'),
    'GET /readyz': () => new Text('all shards are ready'),
    'GET /collections': () => {
      const names = new Set([...storage.collections.keys(), ...(storage.lagging.get(peer)?.splice(0) ?? [])])
      return { collections: [...names].map((name) => ({ name })) }
    },
    'GET /collections/{collection}': ({ params }) => infoOf(storage.collection(params['collection'] ?? ''), peer),
    'GET /collections/{collection}/exists': ({ params }) => {
      const name = params['collection'] ?? ''
      return { exists: storage.collections.has(storage.aliases.get(name) ?? name) }
    },
    'PUT /collections/{collection}': async ({ params, body }) => {
      storage.create(params['collection'] ?? '', configOf(await body<Given>(), storage.peers.length))
      return true
    },
    'PATCH /collections/{collection}': async ({ params, body }) => {
      update(storage.collection(params['collection'] ?? ''), await body<Given>())
      return true
    },
    'DELETE /collections/{collection}': ({ params }) => storage.delete(params['collection'] ?? ''),
    'PUT /collections/{collection}/index': async ({ params, body, query }) => {
      const { field_name, field_schema } = await body<{ field_name: string; field_schema: string | { type: string } }>()
      const index =
        typeof field_schema === 'string'
          ? { data_type: field_schema }
          : { data_type: field_schema.type, params: field_schema }
      const collection = storage.collection(params['collection'] ?? '')
      checkLimit(
        collection,
        'max_payload_index_count',
        'payload indexes',
        Object.keys({ ...collection.state.indexes, [field_name]: index }).length,
      )
      collection.setIndex(field_name, index)
      return updated(query)
    },
    'DELETE /collections/{collection}/index/{field}': ({ params, query }) => {
      storage.collection(params['collection'] ?? '').setIndex(params['field'] ?? '', undefined)
      return updated(query)
    },
    'GET /aliases': () => ({ aliases: aliasesOf(storage) }),
    'GET /collections/{collection}/aliases': ({ params }) => {
      storage.collection(params['collection'] ?? '')
      return { aliases: aliasesOf(storage).filter(({ collection_name }) => collection_name === params['collection']) }
    },
    'POST /collections/aliases': async ({ body }) => {
      const { actions } = await body<{ actions: AliasAction[] }>()
      storage.changeAliases((aliases) => {
        for (const action of actions) changeAlias(storage, aliases, action)
      })
      return true
    },
  }
}

let operations = 0

export const updated = (query: URLSearchParams) => ({
  operation_id: operations++,
  status: query.get('wait') === 'true' ? 'completed' : 'acknowledged',
})

function configOf(given: Given, nodes: number) {
  const params: Params = {
    shard_number: given['sharding_method'] === 'custom' ? 1 : nodes,
    replication_factor: 1,
    write_consistency_factor: 1,
    on_disk_payload: true,
    ...pick(given, PARAMS),
  }
  if (given['shard_number']) params.shard_number = given['shard_number'] as number
  if (given['vectors']) params.vectors = given['vectors'] as NonNullable<Params['vectors']>
  if (given['sparse_vectors']) params.sparse_vectors = given['sparse_vectors'] as Record<string, unknown>
  const sections = Object.entries(SECTIONS).map(([from, to]) => [to, { ...DEFAULTS[to], ...(given[from] as object) }])
  return { params, ...Object.fromEntries(sections), quantization_config: null, ...pick(given, WHOLE) }
}

function update(collection: Collection, given: Given): void {
  const { config } = collection.state
  Object.assign(config.params, given['params'])
  for (const [from, to] of Object.entries(SECTIONS)) Object.assign(config[to] as object, given[from])
  Object.assign(config, pick(given, ['quantization_config']))
  // An update merges these sections, so it cannot unset a limit.
  for (const [section, changes] of Object.entries(pick(given, ['strict_mode_config', 'metadata'])))
    config[section] = { ...(config[section] as object), ...(changes as object) }
  if (given['strict_mode_config']) collection.limiters.clear()
  for (const section of ['vectors', 'sparse_vectors'] as const)
    merge(config.params[section] as Sections, given[section] as Sections)
  collection.save()
}

/** Merges changes into each named vector's settings. The empty name refers to the unnamed vector. */
function merge(present: Sections | undefined, given: Sections | undefined): void {
  for (const [name, change] of Object.entries(given ?? {})) {
    const target = name === '' ? present : present?.[name]
    if (!target) throw badInput(`Not existing vector name error: ${name}`)
    Object.assign(target, change)
  }
}

function pick(given: Given, names: readonly string[]): Given {
  return Object.fromEntries(names.filter((name) => (given[name] ?? null) !== null).map((name) => [name, given[name]]))
}

/** On Qdrant 1.19.0, `points_count` includes deferred points, which a count and a scroll do not return. */
function infoOf(collection: Collection, peer: number) {
  collection.applyQueued()
  const deferred = collection.state.shards.reduce((sum, shard) => sum + collection.read(shard).deferred, 0)
  return {
    status: deferred > 0 ? 'yellow' : 'green',
    optimizer_status: 'ok',
    indexed_vectors_count: 0,
    points_count: collection.size,
    segments_count: 2,
    config: collection.state.config,
    payload_schema: describeIndexes(collection, peer),
    update_queue: { length: collection.listQueued().length, deferred_points: deferred || undefined },
  }
}

/** On Qdrant 1.19.0, a node without a replica reports `stopwords: "english"` as `{"languages": ["english"]}`. */
function describeIndexes({ payloadSchema, state }: Collection, peer: number) {
  if (state.shards.some(({ peers }) => peers.includes(peer))) return payloadSchema
  for (const index of Object.values(payloadSchema))
    if (typeof index.params?.['stopwords'] === 'string')
      index.params = { ...index.params, stopwords: { languages: [index.params['stopwords']] } }
  return payloadSchema
}

const aliasesOf = ({ aliases }: Storage) =>
  [...aliases].map(([alias_name, collection_name]) => ({ alias_name, collection_name }))

function changeAlias(storage: Storage, aliases: Map<string, string>, action: AliasAction): void {
  const { create_alias: create, delete_alias: remove, rename_alias: rename } = action
  if (create) {
    if (!storage.collections.has(create.collection_name))
      throw notFound(`Collection \`${create.collection_name}\` doesn't exist!`)
    // Qdrant 1.19.0 responds with 409.
    if (storage.collections.has(create.alias_name)) throw exists(`Collection \`${create.alias_name}\` already exists!`)
    aliases.set(create.alias_name, create.collection_name)
  }
  if (remove) aliases.delete(remove.alias_name)
  if (rename) {
    const target = aliases.get(rename.old_alias_name)
    if (target === undefined) throw notFound(`Alias ${rename.old_alias_name} does not exists!`)
    aliases.delete(rename.old_alias_name)
    aliases.set(rename.new_alias_name, target)
  }
}
