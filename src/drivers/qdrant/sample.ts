/** Some points of a collection, the same ones at every look, compared one by one: for what is too large or too busy to be read whole. */
import { blake3 } from '@napi-rs/blake-hash'
import { canonicalJson, digestJson, type QdrantPoint, type QdrantPointId } from './canonical.ts'
import { pointsById } from './scroll.ts'
import type { QdrantServer } from './server.ts'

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
