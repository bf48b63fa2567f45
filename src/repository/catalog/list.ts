/**
 * Lists and summarizes the recovery points of a repository. Every listing asks the store which objects exist. The
 * in-memory cache and the stored index only save reading records that have not changed.
 */
import type { PointSummary } from '../../core/records/schemas.ts'
import { listShrinkHolds } from '../../core/retention/shrink.ts'
import { compareKeys, type ObjectInfo } from '../stores/store.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { type IndexEntry, readGeneration, writeGeneration } from './index-cache.ts'
import { isManifest, parsePointKey, CATALOG_ROOT, sourcePrefix, type PointObject } from './layout.ts'
import { type PublishedManifest, readManifest } from './manifests.ts'
import { holdRecords, keyRotationRecords, verificationRecords } from './annotations.ts'
import {
  type CachedPoint,
  type CachedSource,
  type CachingContext,
  type CatalogCache,
  createCatalogCache,
} from './memory-cache.ts'
import {
  type CatalogContext,
  misplacedRecordError,
  writeIfPossible,
  type CatalogProblem,
  readOrReport,
  needsUpgrade,
} from './signed-records.ts'
import { blake3Hex } from './signing.ts'
import { summarizePoint } from './point-summary.ts'
import { markForks } from '../../core/points/forked-history.ts'
import { markMissingParents } from '../../core/points/missing-parents.ts'
import { KNOWN_FEATURES, KNOWN_DRIVERS } from '../../core/records/record-features.ts'
import { KNOWN_DIGEST_METHODS, requireKnownDigestMethod } from '../../core/points/digest-methods.ts'

/** The recovery points of a repository, and the invalid records found while listing them. */
export interface CatalogListing {
  /** Recovery points with a valid manifest, sorted by source and then oldest first. */
  points: PointSummary[]
  /**
   * The records that were altered, forged or stored under the wrong key, or that need a newer version. Callers must
   * report these problems.
   */
  problems: CatalogProblem[]
}

/**
 * The objects of one source, or of all sources if `source` is undefined. `startedAt` is `performance.now()` before the
 * first request.
 */
interface ObjectListing {
  source: string | undefined
  startedAt: number
  objects: Iterable<ObjectInfo> | AsyncIterable<ObjectInfo>
}

interface ListedPoint extends Pick<CachedPoint, 'fingerprint' | 'keys' | 'storageClasses'> {
  manifest: PointObject
  verifications: PointObject[]
  holds: PointObject[]
  rotations: PointObject[]
}

/** The number of recovery points that a listing reads individually before it uses or rewrites the index. */
const MAX_INDEX_DRIFT = 16

/** The fingerprint of a recovery point with a listed record that was not found. It matches no listing. */
const INCOMPLETE = ''

/**
 * Lists the recovery points of one source, or of all sources. If a signing key is available, also updates the
 * repository's index.
 */
export function listCatalog(context: CachingContext, source?: string): Promise<CatalogListing> {
  // The listing is streamed, because a repository can have millions of data objects.
  const objects = context.store.list(source === undefined ? CATALOG_ROOT : sourcePrefix(source))
  return summarizeObjects(context, { source, startedAt: performance.now(), objects })
}

/** How long a backup relies on the listing that it made when it reserved its ID. */
const BACKUP_LISTING_MAX_AGE_MS = 60_000

/**
 * Lists the recovery points of a source for the running backup `id`. Reuses a recent listing that contains the backup's
 * reservation. The backup has held the lock of the source since then, so that listing lacks no recovery point. It may
 * include deleted ones. Never use the result to decide on a deletion.
 */
export async function listEarlierPoints(context: CachingContext, source: string, id: string): Promise<PointSummary[]> {
  const cached = context.cache?.sources.get(source)
  const isRecent = cached?.reserved.has(id) && performance.now() - cached.startedAt < BACKUP_LISTING_MAX_AGE_MS
  return (cached && isRecent ? toCatalogListing([cached]) : await listCatalog(context, source)).points
}

/**
 * Lists the recovery points of all sources for a backup of `source`. The backups of one minute share a listing of the
 * repository, so the other sources can be outdated by that time. Never use the result to decide on a deletion.
 */
export async function listRecentPoints(context: CachingContext, source: string): Promise<PointSummary[]> {
  const { cache } = context
  const shared = cache?.sharedListing
  if (cache && shared && performance.now() - shared.startedAt < BACKUP_LISTING_MAX_AGE_MS && (await shared.done)) {
    await listCatalog(context, source)
    return toCatalogListing([...cache.sources.values()]).points
  }
  const listing = listCatalog(context)
  if (cache) cache.sharedListing = { startedAt: performance.now(), done: listing.then(Boolean, () => false) }
  return (await listing).points
}

/**
 * Summarizes the recovery points in a listing of objects, and stores the result in the context's cache.
 *
 * @param written - A manifest that this process has just written, and need not read back.
 */
export async function summarizeObjects(context: CachingContext, listing: ObjectListing, written?: PublishedManifest) {
  const { cache = createCatalogCache(), verifier } = context
  const { source, startedAt } = listing
  const { points, reservations } = await findPoints(listing.objects)
  const recall = ({ manifest, fingerprint }: ListedPoint) => {
    const cached = cache.sources.get(manifest.source)?.points.get(manifest.id)
    return cached?.fingerprint === fingerprint ? cached : undefined
  }
  const usesIndex = source === undefined || points.filter((point) => !recall(point)).length > MAX_INDEX_DRIFT
  const index = usesIndex ? await readGeneration(context, cache.index) : undefined
  const indexed = new Map(index?.entries.map((entry) => [entry.fingerprint, entry]))
  const lookUp = ({ fingerprint }: ListedPoint): CachedPoint | undefined => {
    const entry = indexed.get(fingerprint)
    // Ignore an indexed summary if one of its signing keys is no longer trusted, even if the index itself is valid.
    return entry?.summary.signers?.every((keyId) => verifier.trusts(keyId))
      ? { fingerprint, entry, problems: [] }
      : undefined
  }

  const names =
    source === undefined
      ? [...cache.sources.keys(), ...new Set(points.map(({ manifest }) => manifest.source))]
      : [source]
  const sources = new Map(
    names.map((name): [string, CachedSource] => [name, { startedAt, points: new Map(), reserved: new Set() }]),
  )
  const results = await mapConcurrently(
    points,
    async (point) => recall(point) ?? lookUp(point) ?? readPoint(context, point, written),
  )
  for (const [at, { manifest, keys, storageClasses }] of points.entries())
    sources.get(manifest.source)?.points.set(manifest.id, { ...(results[at] as CachedPoint), keys, storageClasses })
  for (const reservation of reservations) sources.get(reservation.source)?.reserved.add(reservation.id)
  // A listing that began later may have finished first.
  for (const [name, listed] of sources)
    if ((cache.sources.get(name)?.startedAt ?? 0) <= startedAt) cache.sources.set(name, listed)

  if (index) await updateIndex(context, Object.assign(cache, { index }), source)
  return toCatalogListing([...sources.values()], index?.problems)
}

/**
 * Rewrites the stored index from the cache, if too many entries of `source`, or of all sources, are missing or
 * outdated.
 */
export async function updateIndex(context: CatalogContext, cache: CatalogCache, source?: string): Promise<void> {
  const { index } = cache
  if (!index || !context.signer) return
  const isListed = (name: string) => source === undefined || name === source
  const entries = selectIndexableEntries(
    [...cache.sources].flatMap(([name, { points }]) => (isListed(name) ? [...points.values()] : [])),
  )
  const { stored = [], others = [] } = Object.groupBy(index.entries, ({ summary }) =>
    isListed(summary.source) ? 'stored' : 'others',
  )
  const fingerprints = new Set(stored.map(({ fingerprint }) => fingerprint))
  const unchanged = entries.filter(({ fingerprint }) => fingerprints.has(fingerprint)).length
  if (entries.length + stored.length - 2 * unchanged <= MAX_INDEX_DRIFT) return
  // The index is only a cache: the listing is complete without it.
  cache.index =
    (await writeIfPossible(() => writeGeneration(context, index.number + 1, [...others, ...entries]))).written ?? index
}

/** Rebuilds the index from the stored records of all recovery points, and returns the listing. */
export async function rebuildIndex(context: CatalogContext): Promise<CatalogListing> {
  const { number } = await readGeneration(context)
  const { points } = await findPoints(context.store.list(CATALOG_ROOT))
  const results = await mapConcurrently(points, (point) => readPoint(context, point))
  await writeGeneration(context, number + 1, selectIndexableEntries(results))
  return toCatalogListing([{ points: results }])
}

/**
 * The version of the summary format. Increment it whenever the output of `summarizePoint` changes, to invalidate
 * existing indexes.
 */
const SUMMARY_VERSION = 17
/** Part of each fingerprint. With these lists, no version uses the summary of records that it could not read itself. */
const SUMMARY_RULES = `rules ${SUMMARY_VERSION} ${[KNOWN_FEATURES, KNOWN_DRIVERS, KNOWN_DIGEST_METHODS].join()}`

async function findPoints(
  objects: ObjectListing['objects'],
): Promise<{ points: ListedPoint[]; reservations: PointObject[] }> {
  const folders = new Map<string, { records: PointObject[]; classes: Set<string | undefined> }>()
  const reservations: PointObject[] = []
  for await (const info of objects) {
    const parsed = parsePointKey(info.key)
    if (!parsed) continue
    const name = formatPointName(parsed)
    const folder = folders.get(name) ?? { records: [], classes: new Set() }
    folders.set(name, folder)
    if (parsed.kind === 'data') folder.classes.add(info.storageClass)
    else (parsed.kind === 'reservation' ? reservations : folder.records).push({ ...info, ...parsed })
  }
  const points = [...folders.values()].flatMap(({ records, classes }) => {
    const byKind = Object.groupBy(records, ({ kind }) => kind)
    const {
      manifest: [manifest] = [],
      verification: verifications = [],
      hold: holds = [],
      keys: rotations = [],
    } = byKind
    if (!manifest) return []
    const all = [manifest, ...verifications, ...holds, ...rotations]
    const lines = all.map(({ key, size, modified }) => `${key} ${size} ${modified.getTime()}`)
    const fingerprint = blake3Hex(Buffer.from([...lines, SUMMARY_RULES].join('\n'))).slice(0, 32)
    const storageClasses = [...classes].some(Boolean)
      ? [...classes].map((storageClass) => storageClass ?? 'STANDARD').sort()
      : undefined
    return [{ fingerprint, manifest, verifications, holds, rotations, keys: all.map(({ key }) => key), storageClasses }]
  })
  return { points, reservations }
}

/**
 * Reads the records of a recovery point, summarizes them and reports invalid records. If the manifest is invalid, the
 * result has no summary. Invalid verification and hold records are left out of the summary.
 */
async function readPoint(
  context: CatalogContext,
  { fingerprint, ...objects }: ListedPoint,
  written?: PublishedManifest,
) {
  const { source, id, key } = objects.manifest
  const point: CachedPoint = { fingerprint, problems: [] }
  const readValid = async <T>(records: PointObject[], read: (key: string) => Promise<T>) => {
    const earlierProblems = point.problems.length
    const found = await mapConcurrently(records, ({ key }) => readOrReport(point.problems, key, () => read(key)))
    // A listed record can be missing only temporarily, as on an unmounted disk. The next listing must then read it
    // again.
    if (found.filter((record) => record === undefined).length > point.problems.length - earlierProblems)
      point.fingerprint = INCOMPLETE
    return found.filter((record) => record !== undefined)
  }

  const [published] =
    written?.key === key ? [written] : await readValid([objects.manifest], () => readManifest(context, source, id))
  if (!published) return point
  await readOrReport(point.problems, key, async () => requireKnownDigestMethod(published.manifest))
  const verifications = await readValid(objects.verifications, async (key) => {
    const verification = await verificationRecords.read(context, source, id, key)
    if (verification.manifestDigest !== published.digest)
      throw misplacedRecordError(key, 'it belongs to another manifest')
    return verification
  })
  const holds = await readValid(objects.holds, (key) => holdRecords.read(context, source, id, key))
  await readValid(objects.rotations, (key) => keyRotationRecords.read(context, source, id, key))
  const summary = summarizePoint(published.manifest, verifications, holds)

  // A record that this version cannot read may say that a verification failed.
  if (point.problems.some(needsUpgrade))
    Object.assign(summary, { hasNewerRecords: true, verified: false, applied: undefined })
  return { ...point, entry: { fingerprint, summary } }
}

/**
 * Returns the entries to cache in the index. Leaves out recovery points that have an invalid or missing record, because
 * caching them would hide the problem from later listings.
 */
function selectIndexableEntries(points: CachedPoint[]): IndexEntry[] {
  return points.flatMap(({ fingerprint, entry, problems }) =>
    entry && problems.length === 0 && fingerprint !== INCOMPLETE ? [entry] : [],
  )
}

/** Combines the recovery points of several sources into a sorted listing. */
export function toCatalogListing(
  sources: { points: { values(): Iterable<CachedPoint> } }[],
  indexProblems: CatalogProblem[] = [],
) {
  const cached = sources.flatMap(({ points }) => [...points.values()])
  const summaries = cached.flatMap(({ entry, storageClasses }) => {
    if (!entry) return []
    return [storageClasses ? { ...entry.summary, storageClasses } : entry.summary]
  })
  const problems = cached.flatMap((point) => point.problems)
  const unreadable = problems.flatMap(({ key }) => parsePointKey(key) ?? []).filter(isManifest)
  const listUnreadable = (name: string) => unreadable.flatMap(({ source, id }) => (source === name ? id : []))

  // Missing parents, forks and the automatic hold after a shrink depend on other recovery points, so they are computed
  // here and not stored in the index.
  const marked = markForks(
    [...Map.groupBy(summaries, ({ source }) => source)].flatMap(([source, ofSource]) =>
      markMissingParents(ofSource, listUnreadable(source)),
    ),
  )
  const shrinkHolds = new Set([...Map.groupBy(marked, ({ source }) => source).values()].flatMap(listShrinkHolds))
  const points: PointSummary[] = marked
    .map((point) => (shrinkHolds.has(point) ? { ...point, held: true } : point))
    .sort((a, b) => compareKeys(formatPointName(a), formatPointName(b)))
  return { points, problems: [...indexProblems, ...problems] }
}

const formatPointName = ({ source, id }: { source: string; id: string }): string => `${source}/${id}`
