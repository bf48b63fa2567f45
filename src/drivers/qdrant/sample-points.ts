/** Serializes, digests and compares Qdrant points. */
import { blake3 } from '@napi-rs/blake-hash'
import { createUnorderedDigest } from '../../util/filesystem/digest.ts'

export type QdrantPointId = number | bigint | string

export type ShardKey = number | bigint | string

/** Identifies a point. The same ID can exist under several shard keys. */
export interface PointReference {
  id: QdrantPointId
  /** Set only in collections with custom sharding. */
  shard_key?: ShardKey
}

export interface QdrantPoint extends PointReference {
  payload: Record<string, unknown>
  vector: unknown
}

/** A point's reference, and a digest of its reference, payload and vectors. */
export interface PointDigest extends PointReference {
  digest: string
}

/** Order-independent digests of a collection's points. */
export type CollectionContent = {
  points: number
  /**
   * Digest of the IDs and payloads, with doubles rounded. Vectors have a separate digest, because another server
   * version may round them differently.
   */
  payloads: string
  vectors: string
}

export function createContentDigest() {
  const payloads = createUnorderedDigest()
  const vectors = createUnorderedDigest()
  let points = 0
  return {
    add({ vector, ...rest }: QdrantPoint) {
      points += 1
      payloads.add(JSON.stringify(sortKeys(rest), roundDouble))
      vectors.add(canonicalJson({ id: rest.id, shard_key: rest.shard_key, vector }))
    },
    content: (): CollectionContent => ({ points, payloads: payloads.hex(), vectors: vectors.hex() }),
  }
}

/** Doubles of a smaller magnitude count as zero, because they have few significant digits. */
const NEGLIGIBLE = 1e-300

/**
 * A JSON replacer that rounds doubles to 24 bits, because Qdrant changes the last digit of some doubles whenever it
 * parses them. Rounding in binary keeps short decimals away from the rounding boundaries. Numbers that JSON writes as
 * integers stay exact.
 */
function roundDouble(_key: string, value: unknown): unknown {
  if (typeof value !== 'number' || (Number.isInteger(value) && Math.abs(value) < 1e21)) return value
  const scale = 2 ** Math.floor(Math.log2(Math.abs(value)))
  return scale < NEGLIGIBLE ? 0 : Math.fround(value / scale) * scale
}

export async function digestPoints(points: AsyncIterable<QdrantPoint>): Promise<CollectionContent> {
  const digest = createContentDigest()
  for await (const point of points) digest.add(point)
  return digest.content()
}

export const formatContent = ({ points, payloads, vectors }: Record<string, unknown>): string =>
  `points ${points}, payloads ${payloads}, vectors ${vectors}`

// Node supports `JSON.rawJSON`, but the TypeScript library types do not declare it yet.
const { rawJSON, isRawJSON } = JSON as unknown as { rawJSON(text: string): unknown; isRawJSON(value: unknown): boolean }

/**
 * Serializes a value with keys sorted at every depth, because Qdrant returns named vectors in any order. Preserves
 * 64-bit integers, which the client returns as BigInts and the canonical JSON package does not support.
 */
export const canonicalJson = (value: unknown): string => JSON.stringify(sortKeys(value))

export const toJsonLine = (value: unknown): string => `${canonicalJson(value)}\n`

export const digestJson = (value: unknown): string => blake3(canonicalJson(value)).toString('hex')

/**
 * Converts a point from the API to a comparable form: fills in a missing payload or vector, and sorts sparse vectors.
 */
export function normalizePoint({
  id,
  payload,
  vector,
  shard_key,
}: { [Field in keyof QdrantPoint]?: unknown }): QdrantPoint {
  return {
    id,
    payload: payload ?? {},
    vector: sortSparseVectors(vector ?? {}),
    shard_key: shard_key ?? undefined,
  } as QdrantPoint
}

/**
 * Prepares a point for an upsert. Qdrant 1.19 takes a named multivector of two rows for a sparse vector if the first
 * row is written as integers, so its first number gets a decimal point.
 */
export function toUpsertPoint(point: QdrantPoint): QdrantPoint {
  if (Array.isArray(point.vector)) return point
  const named = Object.entries(point.vector as Record<string, unknown>).map(([name, rows]) => {
    if (!Array.isArray(rows) || rows.length !== 2 || !Array.isArray(rows[0]) || !/^\d+$/.test(String(rows[0][0])))
      return [name, rows]
    return [name, [rows[0].with(0, rawJSON(`${rows[0][0]}.0`)), rows[1]]]
  })
  return { ...point, vector: Object.fromEntries(named) }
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
  if (typeof value !== 'object' || value === null || isRawJSON(value)) return value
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
    const pairs = entry.indices
      .map((index, position) => [index, entry.values[position]] as const)
      .sort(([a], [b]) => a - b)
    return [name, { indices: pairs.map(([index]) => index), values: pairs.map(([, value]) => value) }] as const
  })
  return Object.fromEntries(named)
}

export const toPointDigest = (point: QdrantPoint): PointDigest => ({
  id: point.id,
  shard_key: point.shard_key,
  digest: digestJson(point),
})

/** Returns the points whose digest is listed in `before`. */
export function filterUnchangedPoints(points: readonly QdrantPoint[], before: readonly PointDigest[]): QdrantPoint[] {
  const digests = new Set(before.map(({ digest }) => digest))
  return points.filter((point) => digests.has(digestJson(point)))
}

/** The number of differing points that a check names. */
export const MAX_MISMATCHES = 5

const formatReference = ({ id, shard_key }: PointReference): string =>
  shard_key === undefined ? String(id) : `${id} under shard key ${canonicalJson(shard_key)}`

/**
 * Describes each expected point that is missing or differs.
 *
 * @param tolerances - Overrides of the tolerance for vector components, by vector name. The unnamed vector has the
 *   empty name.
 */
export function listMismatches(
  expected: readonly QdrantPoint[],
  actual: readonly QdrantPoint[],
  tolerances: Record<string, number | undefined> = {},
): string[] {
  const byReference = new Map(actual.map((point) => [formatReference(point), point]))
  const toNamed = (vector: unknown) => (Array.isArray(vector) ? { '': vector } : (vector as Record<string, unknown>))
  return expected.flatMap((point) => {
    const reference = formatReference(point)
    const found = byReference.get(reference)
    if (!found) return `${reference} is missing`
    if (!isSamePayload(point.payload, found.payload)) return `the payload of ${reference} differs`
    const left = toNamed(point.vector)
    const right = toNamed(found.vector)
    const isEqual = Object.keys({ ...left, ...right }).every((name) =>
      isNear(left[name], right[name], tolerances[name]),
    )
    return isEqual ? [] : `the vector of ${reference} differs`
  })
}

/** Tolerance for vector components. Qdrant normalizes cosine vectors to length 1, which can change the last digits. */
const TOLERANCE = 1e-6

// A very large component is parsed as a BigInt.
const isNumeric = (value: unknown): boolean => typeof value === 'number' || typeof value === 'bigint'

/** Compares two vectors, with a tolerance for each component. */
export const isNear = (a: unknown, b: unknown, tolerance = TOLERANCE): boolean =>
  isDeepEqual(a, b, (x, y) => Math.abs(Number(x) - Number(y)) <= tolerance * Math.max(1, Math.abs(Number(x))))

/** Compares JSON that Qdrant has stored. Integers must be equal, and doubles must agree in 14 digits. */
export const isSamePayload = (a: unknown, b: unknown): boolean =>
  isDeepEqual(a, b, (x, y) =>
    [x, y].every((value) => typeof value === 'bigint' || Number.isSafeInteger(value))
      ? x === y
      : Math.abs(Number(x) - Number(y)) <= 1e-14 * Math.abs(Number(x)) + NEGLIGIBLE,
  )

function isDeepEqual(a: unknown, b: unknown, isSameNumber: (a: unknown, b: unknown) => boolean): boolean {
  if (isNumeric(a) && isNumeric(b)) return isSameNumber(a, b)
  if (typeof a !== 'object' || typeof b !== 'object' || a === null || b === null) return a === b
  if (Array.isArray(a) !== Array.isArray(b)) return false
  if (Array.isArray(a) && Array.isArray(b))
    return a.length === b.length && a.every((item, index) => isDeepEqual(item, b[index], isSameNumber))
  const left = Object.entries(a)
  const right = new Map(Object.entries(b))
  return (
    left.length === right.size &&
    left.every(([key, value]) => right.has(key) && isDeepEqual(value, right.get(key), isSameNumber))
  )
}
