/** The limits of a collection's strict mode, which Qdrant 1.19.0 enforces while `enabled` is true. */
import type { Collection } from './collection.ts'
import { badRequest, QdrantError } from './errors.ts'
import { type Filter, listFilterKeys } from './filter.ts'

type Limits = Record<string, number | boolean | undefined>

function getLimits({ state }: Collection): Limits {
  const limits = (state.config['strict_mode_config'] ?? {}) as Limits
  return limits['enabled'] ? limits : {}
}

/** Rejects a request whose `parameter` exceeds the given setting. */
export function checkLimit(collection: Collection, setting: string, parameter: string, value: number): void {
  const limit = getLimits(collection)[setting]
  if (typeof limit !== 'number' || value <= limit) return
  throw badRequest(
    `Limit exceeded ${value} > ${limit} for "${parameter}". Help: Reduce the "${parameter}" parameter to or below ${limit}.`,
  )
}

/** Checks a read, and charges its cost: one operation for a scroll or a count, and one per ID for a retrieval. */
export function checkRead(
  collection: Collection,
  query: URLSearchParams,
  read: { cost: number; filter?: Filter; exact?: boolean },
): void {
  const limits = getLimits(collection)
  checkLimit(collection, 'max_timeout', 'timeout', Number(query.get('timeout')))
  if (read.exact && limits['search_allow_exact'] === false)
    throw badRequest('Exact search disabled!. Help: Set exact=false.')
  const unindexed = listFilterKeys(read.filter).find((key) => !collection.state.indexes[key])
  if (unindexed && limits['unindexed_filtering_retrieve'] === false)
    throw badRequest(`Index required but not found for "${unindexed}"`)
  charge(collection, 'Read', read.cost)
}

export function checkUpsert(collection: Collection, points: number): void {
  checkLimit(collection, 'upsert_max_batchsize', 'upsert limit', points)
  const max = getLimits(collection)['max_points_count']
  if (typeof max === 'number' && collection.size >= max) throw badRequest(`Max points count limit of ${max} reached!`)
  charge(collection, 'Write', points)
}

/** A token bucket that holds the limit of one minute. The real server has one per replica. */
function charge(collection: Collection, kind: 'Read' | 'Write', cost: number): void {
  const perMinute = getLimits(collection)[`${kind.toLowerCase()}_rate_limit`]
  if (typeof perMinute !== 'number') return
  const exceeded = `Rate limiting exceeded: ${kind} rate limit exceeded`
  if (cost > perMinute)
    throw new QdrantError(
      429,
      `${exceeded}, request larger than rate limiter capacity, please try to split your request`,
    )
  const now = Date.now()
  const fullAt = Math.max(collection.limiters.get(kind) ?? 0, now) + (cost * 60_000) / perMinute
  const seconds = Math.ceil((fullAt - now - 60_000) / 1000)
  if (seconds > 0)
    throw new QdrantError(429, `${exceeded}: Operation requires ${cost} tokens. Retry after ${seconds}s`, seconds)
  collection.limiters.set(kind, fullAt)
}
