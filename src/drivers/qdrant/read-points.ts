/**
 * Reads the points of a Qdrant collection with bounded memory use, within the limits of its strict mode.
 *
 * Requests carry no timeout and no filter of their own, so the limits on those do not apply.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { blake3 } from '@napi-rs/blake-hash'
import { allowSilence } from '../../util/concurrency/watchdog.ts'
import type { QdrantServer } from './client.ts'
import { getCollectionInfo, SLOW } from './collections.ts'
import {
  canonicalJson,
  normalizePoint,
  type PointReference,
  type QdrantPoint,
  type QdrantPointId,
  type ShardKey,
} from './sample-points.ts'
import { getStrictMode } from './settings.ts'
import { formatShardKey, getShardLayout, groupShards } from './shards.ts'

/**
 * The points of one shard key, or all points of a collection without shard keys. Point IDs are unique only within a
 * partition, and a scroll across shard keys returns just one point per ID.
 */
export interface Partition {
  collection: string
  key?: ShardKey
}

export type PointReader = Awaited<ReturnType<typeof openReader>>

/** Target size in bytes of one page of points read from the server. */
const PAGE_BYTES = 8 * 1024 * 1024
const FIRST_PAGE = 16
const IDS_PER_REQUEST = 20
const IDS_PER_PAGE = 10_000
const CONTENTS = { with_payload: true, with_vector: true }
const IDS_ONLY = { with_payload: false, with_vector: false }

/**
 * The IDs from which pages are read, so that a sample covers the whole collection. The numeric IDs are powers of 4,
 * because such IDs usually count up from 0 to an unknown maximum. The UUIDs are evenly spaced.
 */
const SAMPLE_OFFSETS: readonly QdrantPointId[] = [
  ...Array.from({ length: 32 }, (_, power) => 4n ** BigInt(power)),
  ...Array.from({ length: 16 }, (_, digit) => `${digit.toString(16)}0000000-0000-0000-0000-000000000000`),
]

/**
 * Reads the current limits and shard keys of a collection, and returns a reader for its points.
 *
 * @param given - The partitions to read, instead of all shard keys. They may be separate collections with the same
 *   settings.
 */
export async function openReader(server: QdrantServer, collection: string, given?: readonly Partition[]) {
  const { config } = await getCollectionInfo(server, collection)
  const hasKeys = config.params.sharding_method === 'custom'
  const keys =
    hasKeys && !given
      ? groupShards((await getShardLayout(server, collection)).shards).map(({ key }) => key)
      : [undefined]
  const partitions: readonly Partition[] = given ?? keys.map((key) => ({ collection, key }))
  const { max_query_limit, search_allow_exact, read_rate_limit: rateLimit } = getStrictMode(config)
  const maxLimit = max_query_limit ?? Number.POSITIVE_INFINITY
  const spend = createReadBudget(rateLimit ?? undefined, server.signal)
  const select = (partition: Partition) => ({
    collection_name: partition.collection,
    shard_key: (hasKeys ? partition.key : undefined) as string | undefined,
  })

  /** Reads one page of points starting at `offset`. Numeric IDs sort before UUIDs. */
  async function readPage(partition: Partition, limit: number, offset: QdrantPointId | undefined, fields: object) {
    await spend(1)
    const body = { ...select(partition), ...fields, limit: Math.min(limit, maxLimit), offset: offset as string }
    const page = await server.request(`the points of ${partition.collection}`, 'scrollPoints', body)
    const points = page.points.map((point) => normalizePoint({ ...point, shard_key: partition.key }))
    return { points, next: (page.next_page_offset ?? undefined) as QdrantPointId | undefined }
  }

  /** Yields all points, by shard key and then by ID. */
  async function* scroll(
    batchSize: number,
    onPoints?: (points: number) => void,
    fields: object = CONTENTS,
  ): AsyncGenerator<QdrantPoint> {
    let seen = 0
    for (const partition of partitions) {
      let limit = Math.min(batchSize, FIRST_PAGE)
      let offset: QdrantPointId | undefined
      do {
        const { points, next } = await readPage(partition, limit, offset, fields)
        yield* points
        seen += points.length
        onPoints?.(seen)
        offset = next
        limit = Math.max(1, Math.min(batchSize, limit * 8, Math.floor(PAGE_BYTES / estimatePointBytes(points))))
      } while (offset !== undefined)
    }
  }

  /** Returns the exact number of points. If strict mode forbids exact counts, scrolls through their IDs. */
  async function count(filter?: Record<string, unknown>): Promise<number> {
    let total = 0
    if (search_allow_exact === false)
      for await (const _ of scroll(IDS_PER_PAGE, undefined, { ...IDS_ONLY, filter })) total += 1
    else
      for (const collection_name of new Set(partitions.map((partition) => partition.collection))) {
        await spend(1)
        total += (
          await server.request(
            `the points of ${collection_name}`,
            'countPoints',
            { collection_name, exact: true, filter },
            SLOW,
          )
        ).count
      }
    return total
  }

  /** Reads the given points. Points that do not exist are skipped. */
  async function get(references: readonly PointReference[], batchSize = IDS_PER_REQUEST): Promise<QdrantPoint[]> {
    const byKey = Map.groupBy(references, ({ shard_key }) => formatShardKey(shard_key))
    // Each ID counts as one operation, and Qdrant never accepts a request that exceeds the rate limit by itself.
    const size = Math.min(batchSize, maxLimit, Math.ceil((rateLimit ?? Number.POSITIVE_INFINITY) / 2))
    const points: QdrantPoint[] = []
    for (const partition of partitions) {
      const remaining = (byKey.get(formatShardKey(partition.key)) ?? []).map(({ id }) => id as string)
      while (remaining.length > 0) {
        const ids = remaining.splice(0, size)
        await spend(ids.length)
        const batch = await server.request(`points of ${partition.collection}`, 'getPoints', {
          ...select(partition),
          ...CONTENTS,
          ids,
        })
        points.push(...batch.map((point) => normalizePoint({ ...point, shard_key: partition.key })))
      }
    }
    return points
  }

  /**
   * Takes a deterministic sample of up to `maxSize` points from across the collection, choosing the IDs with the
   * smallest hashes. Under a rate limit, the sample is small enough to cost a tenth of the limit.
   */
  async function sample(maxSize: number): Promise<QdrantPoint[]> {
    const size = Math.min(maxSize, Math.ceil((rateLimit ?? Number.POSITIVE_INFINITY) / 10))
    const offsets = partitions.length > 1 || rateLimit ? [] : SAMPLE_OFFSETS
    const found = new Map<string, QdrantPoint>()
    for (const partition of partitions.slice(0, size))
      for (const offset of [undefined, ...offsets]) {
        const { points } = await readPage(
          partition,
          Math.ceil(size / (offset ? 10 : partitions.length)),
          offset,
          IDS_ONLY,
        )
        for (const point of points) found.set(blake3(canonicalJson(point)).toString('hex'), point)
      }
    const sorted = [...found].sort(([a], [b]) => (a < b ? -1 : 1)).map(([, point]) => point)
    return get(sorted.slice(0, size))
  }

  return {
    partitions,
    isRateLimited: Boolean(rateLimit),
    isCountCheap: search_allow_exact !== false,
    scroll,
    count,
    get,
    sample,
  }
}

/**
 * Estimates the average point size from every eighth point, to size the next page. Points range from a few bytes to
 * megabytes.
 */
function estimatePointBytes(points: readonly QdrantPoint[]): number {
  const measured = points.filter((_, index) => index % 8 === 0)
  return measured.reduce((sum, point) => sum + canonicalJson(point).length, 1) / Math.max(1, measured.length)
}

/**
 * Returns a function that waits until a number of read operations fits into half of the collection's rate limit. All
 * clients share that limit, so using all of it would make Qdrant reject the application's requests.
 */
function createReadBudget(
  limitPerMinute: number | undefined,
  signal: AbortSignal,
): (operations: number) => Promise<void> {
  if (!limitPerMinute) return async () => {}
  const msPerOperation = 60_000 / (limitPerMinute / 2)
  let repaidAt = 0
  return async (operations) => {
    repaidAt = Math.max(repaidAt, performance.now()) + operations * msPerOperation
    const waitMs = repaidAt - 60_000 - performance.now()
    if (waitMs > 0) await allowSilence(delay(waitMs, undefined, { signal }))
  }
}
