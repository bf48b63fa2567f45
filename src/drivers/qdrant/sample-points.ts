/** Reads, samples, digests and compares the points of a Qdrant collection, with bounded memory use. */
import { blake3 } from '@napi-rs/blake-hash'
import { createUnorderedDigest } from '../kit/digest.ts'
import type { QdrantServer } from './client.ts'

export type QdrantPointId = number | bigint | string

export interface QdrantPoint {
  id: QdrantPointId
  payload: Record<string, unknown>
  vector: unknown
  /** Set only in collections with custom sharding. */
  shard_key?: unknown
}

/** The ID of a point, and a digest of its ID, payload and vectors. */
export interface PointDigest {
  id: QdrantPointId
  digest: string
}

export interface ScrollOptions {
  collection: string
  batchSize: number
  onPoints?(points: number): void
}

/** Order-independent digests of a collection's points. */
export type CollectionContent = {
  points: number
  /** Digest of the points' IDs and payloads. Vectors have a separate digest, because another server version may round them differently. */
  payloads: string
  vectors: string
}

/** Target size in bytes of one page of points read from the server. */
const PAGE_BYTES = 8 * 1024 * 1024
const FIRST_PAGE = 16

export async function* scrollPoints(server: QdrantServer, { collection, batchSize, onPoints }: ScrollOptions): AsyncGenerator<QdrantPoint> {
  let limit = Math.min(batchSize, FIRST_PAGE)
  let offset: QdrantPointId | undefined
  let seen = 0
  do {
    const page = await readPage(server, collection, { limit, offset, with_payload: true, with_vector: true })
    const points = page.points.map(normalizePoint)
    yield* points
    seen += points.length
    onPoints?.(seen)
    offset = (page.next_page_offset ?? undefined) as QdrantPointId | undefined
    limit = Math.max(1, Math.min(batchSize, limit * 8, Math.floor(PAGE_BYTES / estimatePointBytes(points))))
  } while (offset !== undefined)
}

/** Estimates the average point size from every eighth point, to size the next page. Points range from a few bytes to megabytes. */
function estimatePointBytes(points: readonly QdrantPoint[]): number {
  const measured = points.filter((_, index) => index % 8 === 0)
  return measured.reduce((sum, point) => sum + canonicalJson(point).length, 1) / Math.max(1, measured.length)
}

/** Reads one page of points starting at `offset`. Numeric IDs sort before UUIDs. */
function readPage(
  server: QdrantServer,
  collection_name: string,
  page: { limit: number; offset?: QdrantPointId; with_payload: boolean; with_vector: boolean },
) {
  return server.request(`the points of ${collection_name}`, 'scrollPoints', { collection_name, ...page, offset: page.offset as string })
}

const IDS_PER_REQUEST = 20

/** Reads the points with the given IDs. IDs that do not exist are skipped. */
export async function getPoints(server: QdrantServer, collection_name: string, allIds: readonly QdrantPointId[]): Promise<QdrantPoint[]> {
  const points: QdrantPoint[] = []
  for (let start = 0; start < allIds.length; start += IDS_PER_REQUEST) {
    const ids = allIds.slice(start, start + IDS_PER_REQUEST) as string[]
    const batch = await server.request(`points of ${collection_name}`, 'getPoints', {
      collection_name,
      ids,
      with_payload: true,
      with_vector: true,
    })
    points.push(...batch.map(normalizePoint))
  }
  return points
}

export function createContentDigest() {
  const payloads = createUnorderedDigest()
  const vectors = createUnorderedDigest()
  let points = 0
  return {
    add({ vector, ...rest }: QdrantPoint) {
      points += 1
      payloads.add(canonicalJson(rest))
      vectors.add(canonicalJson({ id: rest.id, vector }))
    },
    content: (): CollectionContent => ({ points, payloads: payloads.hex(), vectors: vectors.hex() }),
  }
}

export async function digestCollection(server: QdrantServer, options: ScrollOptions): Promise<CollectionContent> {
  const digest = createContentDigest()
  for await (const point of scrollPoints(server, options)) digest.add(point)
  return digest.content()
}

// Node supports `JSON.rawJSON`, but the TypeScript library types do not declare it yet.
const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown }

/**
 * Serializes a value with keys sorted at every depth, because Qdrant returns named vectors in any order. Preserves 64-bit integers, which
 * the client returns as BigInts and the canonical JSON package does not support.
 */
export const canonicalJson = (value: unknown): string => JSON.stringify(sortKeys(value))

export const toJsonLine = (value: unknown): string => `${canonicalJson(value)}\n`

export const digestJson = (value: unknown): string => blake3(canonicalJson(value)).toString('hex')

/** Converts a point from the API to a comparable form: fills in a missing payload or vector, and sorts sparse vectors. */
export function normalizePoint({ id, payload, vector, shard_key }: { [Field in keyof QdrantPoint]?: unknown }): QdrantPoint {
  return { id, payload: payload ?? {}, vector: sortSparseVectors(vector ?? {}), shard_key: shard_key ?? undefined } as QdrantPoint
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
  if (Array.isArray(value)) return value.every((item) => typeof item === 'number') ? value : value.map(sortKeys)
  const entries = Object.entries(value).filter(([, field]) => field !== undefined)
  return Object.fromEntries(entries.sort(([a], [b]) => (a < b ? -1 : 1)).map(([key, field]) => [key, sortKeys(field)]))
}

const isSparse = (vector: unknown): vector is { indices: number[]; values: number[] } =>
  typeof vector === 'object' && vector !== null && 'indices' in vector && Array.isArray(vector.indices)

/** Sorts sparse vectors by index, because the order of their index-value pairs has no meaning. */
function sortSparseVectors(vector: unknown): unknown {
  if (typeof vector !== 'object' || vector === null || Array.isArray(vector)) return vector
  const named = Object.entries(vector as Record<string, unknown>).map(([name, entry]) => {
    if (!isSparse(entry)) return [name, entry] as const
    const pairs = entry.indices.map((index, position) => [index, entry.values[position]] as const).sort(([a], [b]) => a - b)
    return [name, { indices: pairs.map(([index]) => index), values: pairs.map(([, value]) => value) }] as const
  })
  return Object.fromEntries(named)
}

/**
 * The IDs from which pages of Qdrant points are read, so that a sample covers the whole collection. The numeric IDs are powers of 4,
 * because such IDs usually count up from 0 to an unknown maximum. The UUIDs are evenly spaced.
 */
const SAMPLE_OFFSETS: readonly (QdrantPointId | undefined)[] = [
  undefined,
  ...Array.from({ length: 32 }, (_, power) => 4n ** BigInt(power)),
  ...Array.from({ length: 16 }, (_, digit) => `${digit.toString(16)}0000000-0000-0000-0000-000000000000`),
]

/**
 * Takes a deterministic sample of up to `size` points from across the collection, choosing the IDs with the smallest hashes. Verification
 * relies on the sample for collections that are too large or too busy for a full digest.
 */
export async function takeSample(server: QdrantServer, collection: string, size: number): Promise<QdrantPoint[]> {
  if (size === 0) return []
  const found = new Map<string, QdrantPointId>()
  for (const offset of SAMPLE_OFFSETS) {
    const limit = offset === undefined ? size : Math.ceil(size / 10)
    const { points } = await readPage(server, collection, { limit, offset, with_payload: false, with_vector: false })
    for (const { id } of points) found.set(blake3(String(id)).toString('hex'), id)
  }
  const ids = [...found].sort(([a], [b]) => (a < b ? -1 : 1)).map(([, id]) => id)
  return getPoints(server, collection, ids.slice(0, size))
}

/** Reads the Qdrant points listed in `before` again, and returns those whose digest has not changed. */
export async function filterUnchangedPoints(
  server: QdrantServer,
  collection: string,
  before: readonly PointDigest[],
): Promise<QdrantPoint[]> {
  const ids = before.map(({ id }) => id)
  // A digest includes the ID of its point.
  const digests = new Set(before.map(({ digest }) => digest))
  return (await getPoints(server, collection, ids)).filter((point) => digests.has(digestJson(point)))
}

/** Describes each sample point that is missing or differs. */
export async function listSampleMismatches(server: QdrantServer, collection: string, sample: readonly QdrantPoint[]): Promise<string[]> {
  const ids = sample.map(({ id }) => id)
  const found = new Map((await getPoints(server, collection, ids)).map((point) => [String(point.id), point]))
  return sample.flatMap((point) => describeMismatch(point, found.get(String(point.id))) ?? [])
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
