/**
 * Points as text that is the same for the same points: Qdrant gives the names of vectors in any order. Numbers of 64 bits
 * stay whole, as BigInts of the client, which the package for canonical JSON does not know.
 */
import { blake3 } from '@napi-rs/blake-hash'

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
