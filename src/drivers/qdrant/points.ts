/** Reads, samples, digests and compares the points of a Qdrant collection, with bounded memory use. */
import { blake3 } from '@napi-rs/blake-hash'
import { createUnorderedDigest } from '../kit/digest.ts'
import type { QdrantServer } from './client.ts'

export interface ScrollOptions {
  collection: string
  batchSize: number
  onPoints?(points: number): void
}

/** Order-independent digests of a collection's points. */
export interface CollectionContent {
  points: number
  /** Digest of IDs and payloads. `vectors` is separate because another server version may round vectors differently. */
  payloads: string
  vectors: string
}

/** Target size of one scroll response. */
const PAGE_BYTES = 8 * 1024 * 1024
const FIRST_PAGE = 16

export async function* scrollPoints(server: QdrantServer, { collection, batchSize, onPoints }: ScrollOptions): AsyncGenerator<QdrantPoint> {
  let limit = Math.min(batchSize, FIRST_PAGE)
  let offset: QdrantPointId | undefined
  let seen = 0
  do {
    const page = await readPage(server, collection, { limit, offset })
    yield* page.points
    seen += page.points.length
    onPoints?.(seen)
    offset = page.next
    limit = Math.max(1, Math.min(batchSize, limit * 8, Math.floor(PAGE_BYTES / estimatePointBytes(page.points))))
  } while (offset !== undefined)
}

/** Estimates the average point size from every eighth point, to size the next page. Points range from a few bytes to megabytes. */
function estimatePointBytes(points: readonly QdrantPoint[]): number {
  const some = points.filter((_, place) => place % 8 === 0)
  return some.reduce((sum, point) => sum + canonicalJson(point).length, 1) / Math.max(1, some.length)
}

/** Reads one page of points starting at `offset`. Numeric IDs sort before UUIDs. */
async function readPage(
  server: QdrantServer,
  collection_name: string,
  { limit, offset }: { limit: number; offset: QdrantPointId | undefined },
): Promise<{ points: QdrantPoint[]; next: QdrantPointId | undefined }> {
  const found = await server.ask(`the points of ${collection_name}`, (api, init) =>
    api.scrollPoints(
      { collection_name, limit, with_payload: true, with_vector: true, ...(offset !== undefined && { offset: offset as string }) },
      init,
    ),
  )
  return { points: found.points.map(normalizePoint), next: (found.next_page_offset ?? undefined) as QdrantPointId | undefined }
}

export async function pointsById(server: QdrantServer, collection_name: string, ids: readonly QdrantPointId[]): Promise<QdrantPoint[]> {
  if (ids.length === 0) return []
  const found = await server.ask(`points of ${collection_name}`, (api, init) =>
    api.getPoints({ collection_name, ids: ids as string[], with_payload: true, with_vector: true }, init),
  )
  return found.map(normalizePoint)
}

export interface ContentDigest {
  add(point: QdrantPoint): void
  content(): CollectionContent
}

export function createContentDigest(): ContentDigest {
  const payloads = createUnorderedDigest()
  const vectors = createUnorderedDigest()
  let points = 0
  return {
    add({ vector, ...rest }) {
      points += 1
      payloads.add(canonicalJson(rest))
      vectors.add(canonicalJson({ id: rest.id, vector }))
    },
    content: () => ({ points, payloads: payloads.hex(), vectors: vectors.hex() }),
  }
}

export async function digestCollection(server: QdrantServer, options: ScrollOptions): Promise<CollectionContent> {
  const digest = createContentDigest()
  for await (const point of scrollPoints(server, options)) digest.add(point)
  return digest.content()
}

// Node supports `JSON.rawJSON`, but the TypeScript library types do not declare it yet.
const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown }

export type QdrantPointId = number | bigint | string

export interface QdrantPoint {
  id: QdrantPointId
  payload: Record<string, unknown>
  vector: unknown
  /** Set only in collections with custom sharding. */
  shard_key?: unknown
}

/**
 * Serializes a value with keys sorted at every depth, because Qdrant returns named vectors in any order. Preserves 64-bit integers, which
 * the client returns as BigInts and the canonical JSON package does not support.
 */
export const canonicalJson = (value: unknown): string => JSON.stringify(sortKeys(value))

export const digestJson = (value: unknown): string => blake3(canonicalJson(value)).toString('hex')

/** Normalizes a point returned by the API. */
export function normalizePoint({
  id,
  payload,
  vector,
  shard_key,
}: {
  id: unknown
  payload?: unknown
  vector?: unknown
  shard_key?: unknown
}): QdrantPoint {
  return {
    id: id as QdrantPointId,
    payload: (payload ?? {}) as QdrantPoint['payload'],
    vector: sortSparseVectors(vector ?? {}),
    ...(shard_key !== undefined && shard_key !== null && { shard_key }),
  }
}

export function parseJson(text: string): unknown {
  return JSON.parse(text, (_key, value: unknown, context?: { source?: string }) =>
    typeof value === 'number' && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source ?? '')
      ? BigInt(context?.source ?? '')
      : value,
  )
}

function sortKeys(value: unknown): unknown {
  if (typeof value === 'bigint') return rawJSON(String(value))
  if (typeof value !== 'object' || value === null) return value
  // Fast path for vectors, which make up most of the data.
  if (Array.isArray(value)) return value.every((one) => typeof one === 'number') ? value : value.map(sortKeys)
  const entries = Object.entries(value).filter(([, one]) => one !== undefined)
  return Object.fromEntries(entries.sort(([a], [b]) => (a < b ? -1 : 1)).map(([key, one]) => [key, sortKeys(one)]))
}

interface SparseVector {
  indices: number[]
  values: number[]
}
const isSparse = (vector: unknown): vector is SparseVector =>
  typeof vector === 'object' && vector !== null && 'indices' in vector && Array.isArray(vector.indices)

/** Sorts sparse vectors by index, because the order of their index-value pairs has no meaning. */
function sortSparseVectors(vector: unknown): unknown {
  if (typeof vector !== 'object' || vector === null || Array.isArray(vector)) return vector
  const named = Object.entries(vector as Record<string, unknown>).map(([name, one]) => {
    if (!isSparse(one)) return [name, one] as const
    const pairs = one.indices.map((index, place) => [index, one.values[place]] as const).sort(([a], [b]) => a - b)
    return [name, { indices: pairs.map(([index]) => index), values: pairs.map(([, value]) => value) }] as const
  })
  return Object.fromEntries(named)
}

/** Scroll offsets for sampling. Numeric IDs usually count up from 0 with no known maximum, and UUIDs are spread evenly. */
const SAMPLE_OFFSETS: readonly (QdrantPointId | undefined)[] = [
  undefined,
  ...Array.from({ length: 32 }, (_, power) => 4n ** BigInt(power)),
  ...Array.from({ length: 16 }, (_, digit) => `${digit.toString(16)}0000000-0000-0000-0000-000000000000`),
]

/**
 * Takes a deterministic sample of up to `size` points from across the collection, choosing the IDs with the smallest hashes. Verification
 * relies on it for collections that are too large or too busy for a full digest.
 */
export async function takeSample(server: QdrantServer, collection: string, size: number): Promise<QdrantPoint[]> {
  if (size === 0) return []
  const found = new Map<string, QdrantPointId>()
  for (const offset of SAMPLE_OFFSETS) {
    const limit = offset === undefined ? size : Math.ceil(size / 10)
    for (const id of await listPointIds(server, collection, { limit, offset })) found.set(blake3(String(id)).toString('hex'), id)
  }
  const chosen = [...found].sort(([a], [b]) => (a < b ? -1 : 1)).slice(0, size)
  return getPointsInBatches(
    server,
    collection,
    chosen.map(([, id]) => id),
  )
}

async function listPointIds(
  server: QdrantServer,
  collection_name: string,
  { limit, offset }: { limit: number; offset: QdrantPointId | undefined },
): Promise<QdrantPointId[]> {
  const { points } = await server.ask(`ids of ${collection_name}`, (api, init) =>
    api.scrollPoints(
      { collection_name, limit, with_payload: false, with_vector: false, ...(offset !== undefined && { offset: offset as string }) },
      init,
    ),
  )
  return points.map(({ id }) => id)
}

/** Returns the sample points that still match their earlier digests. */
export async function filterUnchangedPoints(
  server: QdrantServer,
  collection: string,
  before: readonly [QdrantPointId, string][],
): Promise<QdrantPoint[]> {
  const digests = new Map(before.map(([id, digest]) => [String(id), digest]))
  const after = await getPointsInBatches(
    server,
    collection,
    before.map(([id]) => id),
  )
  return after.filter((point) => digests.get(String(point.id)) === digestJson(point))
}

export interface SampleComparison {
  equal: number
  /** Descriptions of the first five mismatches. */
  problems: string[]
}

export async function compareSample(server: QdrantServer, collection: string, expected: readonly QdrantPoint[]): Promise<SampleComparison> {
  const found = new Map(
    (
      await getPointsInBatches(
        server,
        collection,
        expected.map(({ id }) => id),
      )
    ).map((point) => [String(point.id), point]),
  )
  const problems = expected.flatMap((point) => describeMismatch(point, found.get(String(point.id))) ?? [])
  return { equal: expected.length - problems.length, problems: problems.slice(0, 5) }
}

async function getPointsInBatches(server: QdrantServer, collection: string, ids: readonly QdrantPointId[]): Promise<QdrantPoint[]> {
  const found: QdrantPoint[] = []
  for (let start = 0; start < ids.length; start += 20) found.push(...(await pointsById(server, collection, ids.slice(start, start + 20))))
  return found
}

function describeMismatch(expected: QdrantPoint, found: QdrantPoint | undefined): string | undefined {
  if (!found) return `${expected.id} is missing`
  if (canonicalJson(expected.payload) !== canonicalJson(found.payload)) return `the payload of ${expected.id} differs`
  return isNear(expected.vector, found.vector) ? undefined : `the vector of ${expected.id} differs`
}

/** Tolerance for vector components. Qdrant normalizes cosine vectors to length 1, which can change the last digits. */
const TOLERANCE = 1e-6

export function isNear(a: unknown, b: unknown): boolean {
  if (typeof a === 'number' && typeof b === 'number') return Math.abs(a - b) <= TOLERANCE * Math.max(1, Math.abs(a))
  if (typeof a !== 'object' || typeof b !== 'object' || a === null || b === null) return a === b
  const [left, right] = [Object.entries(a), new Map(Object.entries(b))]
  return left.length === right.size && left.every(([key, value]) => right.has(key) && isNear(value, right.get(key)))
}
