/** Routes for points: upsert, delete, scroll, count and retrieve. */
import { text } from 'node:stream/consumers'
import { type Collection, compareIds, type ShardKey } from './collection.ts'
import { updated } from './collections.ts'
import { badFormat, badInput, notFound, QdrantError } from './errors.ts'
import { type Filter, matches } from './filter.ts'
import { parseJson, reparse } from './json.ts'
import type { Routes } from './routing.ts'
import type { Storage } from './storage.ts'
import { checkLimit, checkRead, checkUpsert } from './strict-mode.ts'
import { type Vectors, printedVectors, storedVectors, type PointId, type Point } from './vectors.ts'

type Payload = Record<string, unknown>
interface Given {
  id: PointId
  vector?: Vectors
  payload?: Payload | null
}
interface Keyed {
  shard_key?: ShardKey | null
}
interface Upsert extends Keyed {
  points?: Given[]
  batch?: { ids: PointId[]; vectors: Vectors[] | Record<string, Vectors[]>; payloads?: (Payload | null)[] }
}
interface Selection extends Keyed {
  with_payload?: boolean | string[] | { include?: string[]; exclude?: string[] } | null
  with_vector?: boolean | string[] | null
}

export function pointRoutes(storage: Storage, peer: number): Routes {
  const of = (params: Record<string, string>) => storage.collection(params['collection'] ?? '')
  const read = (collection: Collection, { shard_key }: Keyed) =>
    collection.select(shard_key).flatMap((shard) => collection.read(shard, peer).points)
  // Like the real server, a scroll or a retrieval across shards returns one point per ID. A count adds up the shards.
  const byId = <T extends Point>(points: T[]) => new Map(points.map((point) => [point.id, point]))
  return {
    'POST /_stand-in/queue/{collection}': async ({ params, body }) => {
      of(params).queueRate = (await body<{ rate: number }>()).rate
      return true
    },
    'PUT /collections/{collection}/points': async ({ params, incoming, query }) => {
      const json = await text(incoming)
      const collection = of(params)
      rejectSparseLookalike(json, collection)
      const given = parseJson(json) as Upsert
      const points = (given.points ?? unbatched(given.batch)).map((point) => stored(point, collection))
      checkUpsert(collection, points.length)
      for (const [shard, upsert] of Map.groupBy(points, ({ id }) => collection.route(id, given.shard_key)))
        collection.update(shard, { upsert }, query)
      return updated(query)
    },
    'POST /collections/{collection}/points/delete': async ({ params, body, query }) => {
      const { points, filter, shard_key } = await body<Keyed & { points?: PointId[]; filter?: Filter }>()
      const collection = of(params)
      for (const shard of collection.select(shard_key)) {
        const ids = points ?? collection.read(shard).points.flatMap((point) => (matches(point, filter) ? point.id : []))
        collection.update(shard, { delete: ids.map(checkedId) }, query)
      }
      return updated(query)
    },
    'POST /collections/{collection}/points/scroll': async ({ params, body, query }) => {
      const {
        offset,
        limit = 10,
        filter,
        ...selection
      } = await body<Selection & { offset?: PointId; limit?: number; filter?: Filter }>()
      checkLimit(of(params), 'max_query_limit', 'limit', limit)
      checkRead(of(params), query, { cost: 1, filter })
      const from = offset === undefined || offset === null ? undefined : checkedId(offset)
      const fitting = [...byId(read(of(params), selection)).values()]
        .filter((point) => (from === undefined || compareIds(point.id, from) >= 0) && matches(point, filter))
        .sort((a, b) => compareIds(a.id, b.id))
      return {
        points: fitting
          .slice(0, limit)
          .map((point) => printed(point, { ...selection, with_payload: selection.with_payload ?? true })),
        next_page_offset: fitting[limit]?.id ?? null,
      }
    },
    'POST /collections/{collection}/points/count': async ({ params, body, query }) => {
      const { filter, exact = true, ...keyed } = await body<Keyed & { filter?: Filter; exact?: boolean }>()
      checkRead(of(params), query, { cost: 1, filter, exact })
      return { count: read(of(params), keyed).filter((point) => matches(point, filter)).length }
    },
    'POST /collections/{collection}/points': async ({ params, body, query }) => {
      const { ids, ...selection } = await body<Selection & { ids: PointId[] }>()
      checkRead(of(params), query, { cost: ids.length })
      const points = byId(read(of(params), selection))
      const found = ids.flatMap((id) => points.get(checkedId(id)) ?? [])
      return found.map((point) => printed(point, { ...selection, with_payload: selection.with_payload ?? true }))
    },
    'GET /collections/{collection}/points/{id}': ({ params }) => {
      const id = params['id'] ?? ''
      const found = byId(read(of(params), {})).get(checkedId(/^\d+$/.test(id) ? Number(id) : id))
      if (!found) throw notFound(`Point with id ${id} does not exists!`)
      return printed(found, { with_payload: true, with_vector: true })
    },
  }
}

/**
 * Qdrant 1.19.0 parses a named multivector of exactly two rows as a sparse vector, if its first row is whole numbers
 * without a decimal point. It responds with 422 if those numbers are no valid indices, and otherwise with 400.
 */
function rejectSparseLookalike(json: string, { state }: Collection): void {
  for (const [, name = '', row = ''] of json.matchAll(/"([^"]*)":\s*\[\s*\[([\d,\s]+)\]\s*,\s*\[[^[\]]*\]\s*\]/g)) {
    if (!Object.hasOwn(state.config.params.vectors ?? {}, name)) continue
    const indices = row.split(',').map(Number)
    if (new Set(indices).size < indices.length)
      throw new QdrantError(422, 'Validation error in JSON body: [indices: must be unique]')
    throw badInput('Conversion between sparse and regular vectors failed')
  }
}

function unbatched(batch: Upsert['batch']): Given[] {
  if (!batch) throw badFormat('data did not match any variant of untagged enum PointInsertOperations')
  const { ids, vectors, payloads } = batch
  const vectorAt = (place: number): Vectors | undefined =>
    Array.isArray(vectors)
      ? vectors[place]
      : (Object.fromEntries(Object.entries(vectors).map(([name, list]) => [name, list[place]])) as Vectors)
  return ids.map((id, place) => ({ id, vector: vectorAt(place) as Vectors, payload: payloads?.[place] ?? null }))
}

function stored({ id, vector, payload }: Given, { state }: Collection): Point {
  return { id: checkedId(id), vector: storedVectors(vector, state.config.params), payload: reparse(payload ?? {}) }
}

/** Validates a point id, and normalizes the different spellings of a UUID. */
function checkedId(id: PointId): PointId {
  if (typeof id === 'bigint' || (Number.isInteger(id) && (id as number) >= 0)) return id
  const hex = typeof id === 'string' ? id.toLowerCase().replace(/^urn:uuid:|-/g, '') : ''
  if (!/^[0-9a-f]{32}$/.test(hex))
    throw badFormat(
      `value ${String(id)} is not a valid point ID, valid values are either an unsigned integer or a UUID`,
    )
  return hex.replace(/^(.{8})(.{4})(.{4})(.{4})(.{12})$/, '$1-$2-$3-$4-$5')
}

function printed({ id, payload, vector, shard_key }: Point & Keyed, selection: Selection) {
  const { with_payload: wanted, with_vector: vectors } = selection
  return {
    id,
    shard_key,
    ...(wanted ? { payload: selected(payload, wanted) } : {}),
    ...(vectors ? { vector: printedVectors(vector, vectors === true ? undefined : vectors) } : {}),
  }
}

function selected(payload: Payload, wanted: NonNullable<Selection['with_payload']>): Payload {
  const { include, exclude } = Array.isArray(wanted)
    ? { include: wanted, exclude: undefined }
    : wanted === true
      ? {}
      : (wanted as { include?: string[]; exclude?: string[] })
  return Object.fromEntries(
    Object.entries(payload).filter(([key]) => (!include || include.includes(key)) && !exclude?.includes(key)),
  )
}
