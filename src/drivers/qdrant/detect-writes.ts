/**
 * Detects whether clients write to a Qdrant collection while its snapshot is taken.
 *
 * Equal contents before and after do not show that. A client may delete points and write them again, and the snapshot
 * then lacks them.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Schemas } from '@qdrant/js-client-rest'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { asPolling } from '../../util/concurrency/watchdog.ts'
import type { QdrantNodes, QdrantServer } from './client.ts'
import { getCollectionInfo } from './collections.ts'
import type { PointReader } from './read-points.ts'
import { canonicalJson, filterUnchangedPoints, type PointDigest, toPointDigest } from './sample-points.ts'

/**
 * The update queue of every replica, by collection name. `op_num` is the number of the last write that the replica has
 * applied.
 */
export type WriteCounters = Map<string, Record<string, Schemas['ShardUpdateQueueInfo'] | undefined>>

/** The lowest level of detail at which Qdrant's telemetry lists shards. */
const SHARD_DETAILS = 3

/**
 * Reads the write counters from the telemetry of all nodes. The result is empty if a node does not provide its
 * telemetry.
 */
export async function readWriteCounters(nodes: QdrantNodes): Promise<WriteCounters> {
  const counters: WriteCounters = new Map()
  for (const node of nodes) {
    const telemetry = await node
      .request('its telemetry', 'telemetry', { details_level: SHARD_DETAILS })
      .catch((error: unknown) => {
        // A proxy may block the endpoint. The backup then compares contents instead.
        if (node.signal.aborted) throw error
      })
    if (!telemetry) return new Map()
    for (const { id, shards } of (telemetry.collections.collections ?? []) as Schemas['CollectionTelemetry'][]) {
      const replicas = counters.get(id) ?? {}
      for (const shard of shards ?? [])
        if (shard.local)
          replicas[`${node.url} ${shard.id}`] = shard.local.update_queue as Schemas['ShardUpdateQueueInfo'] | undefined
      if (shards) counters.set(id, replicas)
    }
  }
  return counters
}

/**
 * Returns true if a collection was written to between two readings, or has writes that reads do not show yet. Returns
 * undefined if the server does not report its counters.
 */
export function hasWrites(collection: string, before: WriteCounters, after: WriteCounters): boolean | undefined {
  const first = before.get(collection)
  const last = after.get(collection)
  const queues = [first, last].flatMap((replicas) => Object.values(replicas ?? {}))
  if (queues.some((queue) => queue?.length || queue?.deferred_points)) return true
  if (!first || !last || queues.some((queue) => typeof queue?.op_num !== 'number')) return undefined
  return canonicalJson(first) !== canonicalJson(last)
}

/**
 * Waits until the updates that are queued now have been applied. Qdrant acknowledges updates with `wait=false` before
 * reads show them. Later updates are not awaited if the telemetry reports write counters, so that a steady writer does
 * not block the backup.
 *
 * @returns False if the updates are still queued after `timeouts.request`.
 */
export async function waitForQueuedUpdates(nodes: QdrantNodes, collection: string): Promise<boolean> {
  const [{ timeouts, signal }] = nodes
  let first: ReturnType<WriteCounters['get']>
  const areApplied = async () => {
    const infos = await Promise.all(nodes.map((node) => getCollectionInfo(node, collection)))
    if (infos.every(({ update_queue }) => !update_queue?.length)) return true
    const replicas = (await readWriteCounters(nodes)).get(collection)
    first ??= replicas
    const queued = Object.entries(first ?? {}).filter(([, queue]) => queue?.length)
    const hasCaughtUp = ([replica, queue]: (typeof queued)[number]) =>
      Number(replicas?.[replica]?.op_num ?? Number.NaN) >= Number(queue?.op_num ?? Number.NaN) + Number(queue?.length)
    return queued.length > 0 && queued.every(hasCaughtUp)
  }
  return becomesTrue(areApplied, {
    timeoutMs: timeouts.request,
    everyMs: 500,
    label: `the queued updates of ${collection}`,
    signal,
  })
}

/** Returns the approximate number of points. Unlike a count, this does not use the collection's rate limit. */
const estimateCount = async (server: QdrantServer, collection: string) =>
  (await getCollectionInfo(server, collection)).points_count ?? []

/** Runs `work`, and returns the approximate numbers of points that the collection had meanwhile. */
export async function watchCounts(
  server: QdrantServer,
  collection: string,
  work: () => Promise<void>,
): Promise<number[]> {
  const counts: number[] = []
  const done = new AbortController()
  const poll = async () => {
    for (let pauseMs = 10; ; pauseMs = Math.min(pauseMs * 1.5, 1000)) {
      await delay(pauseMs, undefined, { signal: done.signal })
      counts.push(...[await estimateCount(server, collection)].flat())
    }
  }
  // Polling ends with the abort. If the server fails earlier, `work` reports the error.
  const polling = asPolling(poll).catch(() => {})
  await work().finally(() => done.abort())
  await polling
  return counts
}

const WATCH_ROUNDS = 12
const WATCHED_POINTS = 8

/**
 * Observes a busy collection for a moment. Returns its approximate numbers of points, and the sample if most of its
 * points are left alone. Otherwise the sample says nothing about the snapshot, and is returned empty.
 */
export async function watchBusyCollection(
  server: QdrantServer,
  collection: string,
  reader: PointReader,
  sample: PointDigest[],
) {
  const counts: number[] = []
  const watched = reader.isRateLimited ? [] : sample.slice(0, WATCHED_POINTS)
  let unchanged = watched
  for (let round = 0; round < WATCH_ROUNDS; round += 1) {
    // The pause varies, so that the readings do not keep in step with a periodic writer.
    await delay(Math.random() * 30, undefined, { signal: server.signal })
    counts.push(...[await estimateCount(server, collection)].flat())
    unchanged = filterUnchangedPoints(await reader.get(unchanged), unchanged).map(toPointDigest)
  }
  return { counts, sample: unchanged.length > watched.length / 2 ? sample : [] }
}
