/**
 * Lists a large WAL archive with few requests. A timeline grows at its end and is pruned at its start, so its middle
 * can be taken from an earlier listing on this machine.
 */
import { promisify } from 'node:util'
import { gunzip, gzip } from 'node:zlib'
import { readCached, writeCached } from '../disk-cache.ts'
import { listObjects, type ObjectInfo, type Store, type StoreReader } from '../stores/store.ts'

/** How long a change in the middle of a timeline can go unnoticed. */
const MAX_AGE_MS = 24 * 3_600_000
/** Up to this number of objects, a complete listing takes no more requests. */
const MAX_UNCACHED_OBJECTS = 2_000
/** The objects at the end of a timeline that are listed again. Covers concurrent uploads, and the pieces of a segment. */
const TAIL_OBJECTS = 300

type PagedReader = StoreReader & Partial<Pick<Store, 'listPage' | 'peer' | 'name'>>

interface CachedListing {
  /** The start of the last complete listing, in epoch milliseconds. */
  completeAt: number
  objects: ObjectInfo[]
}

/**
 * Lists the objects below the prefix of an archive, in key order. Throws if the store cannot be read.
 *
 * @param canUseCache - If true, the result may lack the last day's changes in the middle of a timeline. Never use it to
 *   plan a recovery, or to decide on the deletion of segments.
 */
export async function listArchiveObjects(
  store: PagedReader,
  prefix: string,
  canUseCache = false,
): Promise<ObjectInfo[]> {
  const { listPage, listEach, peer } = store
  if (listEach) return listEach(prefix, (member) => listArchiveObjects(member, prefix, canUseCache))
  if (!listPage || !peer) return listObjects(store, prefix)
  const name = `listing ${peer.key} ${store.name} ${prefix}`
  const cached = canUseCache ? await loadListing(name) : undefined
  const completeAt = cached?.completeAt ?? Date.now()
  const objects = await (cached ? listAround(listPage, prefix, cached.objects) : listObjects(store, prefix))

  const isChanged = !cached || Math.abs(objects.length - cached.objects.length) > TAIL_OBJECTS
  if (isChanged && objects.length > MAX_UNCACHED_OBJECTS)
    await writeCached(name, await promisify(gzip)(JSON.stringify({ completeAt, objects }), { level: 1 }))
  return objects
}

/** Returns undefined if the listing is missing or too old, or if gzip's checksum shows that it is damaged. */
async function loadListing(name: string): Promise<CachedListing | undefined> {
  const bytes = await readCached(name)
  const json = bytes?.length && (await promisify(gunzip)(bytes).catch(() => undefined))
  if (!json) return undefined
  const listing: CachedListing = JSON.parse(json.toString())
  for (const object of listing.objects) object.modified = new Date(object.modified)
  return Math.abs(Date.now() - listing.completeAt) < MAX_AGE_MS ? listing : undefined
}

/** Reads pages. If a page ends with a known object, continues shortly before the known end of that timeline. */
async function listAround(listPage: NonNullable<Store['listPage']>, prefix: string, known: ObjectInfo[]) {
  const parts: ObjectInfo[][] = []
  for (let after: string | undefined; ; ) {
    const { objects, isLast } = await listPage(prefix, after)
    parts.push(objects)
    const last = objects.at(-1)
    if (isLast || !last) return parts.flat()

    // The files of other databases have no timeline, and their names need not sort in the order of their creation.
    const timeline = /^(.*\/[0-9A-F]{8}\/)[^/]+\/[^/]+$/.exec(last.key)?.[1]
    const at = known.findIndex(({ key, modified }) => key === last.key && +modified === +last.modified)
    const end = timeline && at >= 0 ? known.findLastIndex(({ key }) => key.startsWith(timeline)) - TAIL_OBJECTS : at
    const skipped = end > at ? known.slice(at + 1, end + 1) : []
    parts.push(skipped)
    after = (skipped.at(-1) ?? last).key
  }
}
