/**
 * Keeps the listing of a repository current for the status, at a constant number of requests. See "Requests to S3" in
 * docs/repositories.md.
 *
 * The first call lists everything. After that, a source is listed again when the caller announces a change. To notice
 * all other changes, one page of the listing is read per minute, in passes over the whole repository. A short pass is
 * followed by a pause.
 */
import { LISTING_PASS_MINUTES } from '../../core/retention/monthly-traffic.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { ObjectPage } from '../stores/store.ts'
import { readGeneration } from './index-cache.ts'
import { CATALOG_ROOT, parsePointKey, type PointObject, type SourceObjects } from './layout.ts'
import { type CatalogListing, listCatalog, summarizeObjects, toCatalogListing, updateIndex } from './list.ts'
import type { CachingContext, CatalogCache, PollState } from './memory-cache.ts'

const INDEX_INTERVAL_MINUTES = 60

/**
 * Returns the recovery points of all sources. The result can be outdated, so never use it to decide on a write or a
 * deletion. Stores that do not charge for requests are listed completely on each call.
 *
 * @param changedAt - The ISO time of the last known change of each source. It is compared only with earlier values,
 *   never with a clock.
 * @throws The error of the store. The next call repeats the failed request.
 */
export async function pollCatalog(
  context: CachingContext,
  changedAt: ReadonlyMap<string, string>,
): Promise<CatalogListing> {
  const { cache, store } = context
  if (!cache || !store.listPage) return listCatalog(context)
  // The web UI and the notifier share the cache.
  while (cache.pendingPoll) await cache.pendingPoll
  cache.pendingPoll = refreshCache({ ...context, cache }, changedAt).finally(() => {
    cache.pendingPoll = undefined
  })
  await cache.pendingPoll
  return toCatalogListing([...cache.sources.values()], cache.index?.problems)
}

type PollContext = CachingContext & { cache: CatalogCache }

async function refreshCache(context: PollContext, changedAt: ReadonlyMap<string, string>): Promise<void> {
  const { cache } = context
  const { poll } = cache
  const minute = Math.floor(Date.now() / 60_000)
  if (!poll) {
    await listCatalog(context)
    cache.poll = { minute, indexMinute: minute, changedAt: new Map(changedAt) }
    return
  }
  const changed = [...changedAt].filter(([source, at]) => at > (poll.changedAt.get(source) ?? ''))
  await mapConcurrently(changed, async ([source, at]) => {
    await listCatalog(context, source)
    poll.changedAt.set(source, at)
  })
  if (poll.minute === minute) return
  if (minute - poll.indexMinute >= INDEX_INTERVAL_MINUTES) {
    // Other listings in this process are served from memory, so only this step keeps the index useful for the command
    // line.
    cache.index = await readGeneration(context, cache.index)
    await updateIndex(context, cache)
    poll.indexMinute = minute
  } else if (poll.pass) poll.pass = await readNextPage(context, poll.pass)
  else if (Math.abs(minute - (poll.passMinute ?? 0)) >= LISTING_PASS_MINUTES) {
    poll.pass = await readNextPage(context, undefined)
    poll.passMinute = minute
  }
  poll.minute = minute
}

/**
 * Reads one page, and updates the sources that end on it. Returns the state for the next page, or undefined at the end
 * of the pass.
 */
async function readNextPage(context: PollContext, pass: PollState['pass']): Promise<PollState['pass']> {
  const { cache, store } = context
  const now = performance.now()
  const page = (await store.listPage?.(CATALOG_ROOT, pass?.lastKey)) as ObjectPage
  const listings = new Map<string, SourceObjects>(pass?.partial && [[pass.partial.source, pass.partial]])
  for (const [source, objects] of Map.groupBy(selectRelevantObjects(page), ({ source }) => source)) {
    const earlier = listings.get(source)
    listings.set(source, {
      source,
      startedAt: earlier?.startedAt ?? now,
      objects: [...(earlier?.objects ?? []), ...objects],
    })
  }
  const complete = [...listings.values()]
  const partial = page.isLast ? undefined : complete.pop()
  for (const listing of complete) await summarizeObjects(context, listing)

  const startedAt = pass?.startedAt ?? now
  if (!page.isLast) return { startedAt, lastKey: page.objects.at(-1)?.key ?? pass?.lastKey, partial }
  // The pass has found no object of these sources.
  for (const [source, cached] of cache.sources)
    if (cached.startedAt < startedAt && cached.points.size > 0) await listCatalog(context, source)
  return undefined
}

/**
 * Returns the objects of recovery points. To save memory, omits data objects that have the same storage class as their
 * predecessor.
 */
function selectRelevantObjects({ objects }: ObjectPage): PointObject[] {
  const all = objects.flatMap((info) => {
    const parsed = parsePointKey(info.key)
    return parsed ? [{ ...info, ...parsed }] : []
  })
  const describe = (object?: PointObject) =>
    object && `${object.source}/${object.id} ${object.kind} ${object.storageClass}`
  return all.filter((object, at) => object.kind !== 'data' || describe(object) !== describe(all[at - 1]))
}
