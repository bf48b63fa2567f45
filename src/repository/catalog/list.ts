/** Lists and summarizes the recovery points of a repository. An index of cached summaries avoids reading unchanged records. */
import type { PointSummary } from '../../core/records.ts'
import { findShrinkHold } from '../../core/shrink.ts'
import { type StoreReader, compareKeys } from '../stores/store.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { type IndexGeneration, type IndexEntry, readGeneration, writeGeneration } from './index-cache.ts'
import { parsePointKey, CATALOG_ROOT, sourcePrefix, type PointObject } from './layout.ts'
import { readManifest } from './manifests.ts'
import { holdRecords, verificationRecords } from './annotations.ts'
import { type CatalogContext, misplacedRecordError, writeIfPossible, type CatalogProblem, readOrReport } from './signed-records.ts'
import { blake3Hex } from './signing.ts'
import { summarizePoint } from './point-summary.ts'

/** The recovery points of a repository, and the invalid records found while listing them. */
export interface CatalogListing {
  /** Recovery points with a valid manifest, sorted by source and then oldest first. */
  points: PointSummary[]
  /** The records that were altered, forged or stored under the wrong key. Callers must report these problems. */
  problems: CatalogProblem[]
}

/** An optional in-memory cache for processes that list repeatedly. With it, a listing reads only the records that have changed. */
export interface ListingCache {
  generation?: IndexGeneration
  /** Summaries of the recovery points that the last listing read individually because the stored index lacked them, by `<source>/<id>`. */
  points: ReadonlyMap<string, PointReadResult>
}
/** Creates an empty cache to pass to successive `Catalog.scan` calls. */
export const createListingCache = (): ListingCache => ({ points: new Map() })

interface ListedPoint {
  /** The name of the recovery point, as `<source>/<id>`. */
  name: string
  /** A hash that changes whenever a record of the recovery point changes. */
  fingerprint: string
  manifest: PointObject
  verifications: PointObject[]
  holds: PointObject[]
  storageClasses: PointSummary['storageClasses']
}
interface PointReadResult extends Pick<ListedPoint, 'name' | 'fingerprint'> {
  entry?: IndexEntry
  problems: CatalogProblem[]
}

/** The number of missing or outdated entries that the index of recovery point summaries may have before it is rewritten. */
const MAX_INDEX_DRIFT = 16

/** Lists the recovery points of one source, or of all sources. If a signing key is available, also updates the repository's index. */
export async function listCatalog(context: CatalogContext, source?: string, cache = createListingCache()): Promise<CatalogListing> {
  const generation = await readGeneration(context, cache.generation)
  const entries = new Map(generation.entries.map((entry) => [formatPointName(entry.summary), entry]))
  const listed = await findPoints(context.store, source)
  const indexed: IndexEntry[] = []
  const unindexed: ListedPoint[] = []
  for (const point of listed) {
    const entry = entries.get(point.name)
    // Ignore a cached summary if one of its signing keys is no longer trusted, even if the index itself is valid.
    const isTrusted = entry?.summary.signers?.every((keyId) => context.verifier.trusts(keyId))
    if (isTrusted && entry?.fingerprint === point.fingerprint) indexed.push(entry)
    else unindexed.push(point)
  }
  const results = await mapConcurrently(unindexed, async (point) => {
    const cached = cache.points.get(point.name)
    return cached?.fingerprint === point.fingerprint ? cached : readPoint(context, point)
  })

  const otherSources = source === undefined ? [] : generation.entries.filter(({ summary }) => summary.source !== source)
  const valid = [...otherSources, ...indexed]
  cache.generation = (await updateIndex(context, generation, valid, selectIndexableEntries(results))) ?? generation
  cache.points = new Map(results.map((result) => [result.name, result]))

  const classesByName = new Map(listed.map(({ name, storageClasses }) => [name, storageClasses]))
  const points = toSortedSummaries([...indexed, ...results.flatMap(({ entry }) => entry ?? [])]).map((point) => {
    const storageClasses = classesByName.get(formatPointName(point))
    return storageClasses ? { ...point, storageClasses } : point
  })
  return { points, problems: [...generation.problems, ...results.flatMap(({ problems }) => problems)] }
}

/**
 * Rewrites the stored index of recovery point summaries if too many entries are missing or outdated.
 *
 * @param valid - The existing entries to keep.
 * @param added - The entries to add.
 */
async function updateIndex(context: CatalogContext, current: IndexGeneration, valid: IndexEntry[], added: IndexEntry[]) {
  const outdated = current.entries.length - valid.length
  if (!context.signer || added.length + outdated <= MAX_INDEX_DRIFT) return undefined
  // The index is only a cache: the listing is complete without it.
  return (await writeIfPossible(() => writeGeneration(context, current.number + 1, [...valid, ...added]))).written
}

/** Rebuilds the index from the stored records of all recovery points, and returns the listing. */
export async function rebuildIndex(context: CatalogContext): Promise<CatalogListing> {
  const { number } = await readGeneration(context)
  const results = await mapConcurrently(await findPoints(context.store), (point) => readPoint(context, point))
  await writeGeneration(context, number + 1, selectIndexableEntries(results))
  return { points: toSortedSummaries(results.flatMap(({ entry }) => entry ?? [])), problems: results.flatMap(({ problems }) => problems) }
}

/** The version of the summary format. Increment it whenever the output of `summarizePoint` changes, to invalidate existing indexes. */
const SUMMARY_VERSION = 4

async function findPoints(store: StoreReader, source?: string): Promise<ListedPoint[]> {
  const folders = new Map<string, { records: PointObject[]; classes: Set<string | undefined> }>()
  // The listing is streamed, because a repository can have millions of data objects.
  for await (const info of store.list(source === undefined ? CATALOG_ROOT : sourcePrefix(source))) {
    const parsed = parsePointKey(info.key)
    if (!parsed) continue
    const name = formatPointName(parsed)
    const folder = folders.get(name) ?? { records: [], classes: new Set() }
    folders.set(name, folder)
    if (parsed.kind === 'data') folder.classes.add(info.storageClass)
    else folder.records.push({ ...info, ...parsed })
  }
  return [...folders].flatMap(([name, { records, classes }]) => {
    const { manifest: [manifest] = [], verification: verifications = [], hold: holds = [] } = Object.groupBy(records, ({ kind }) => kind)
    if (!manifest) return []
    const lines = [manifest, ...verifications, ...holds].map(({ key, size, modified }) => `${key} ${size} ${modified.getTime()}`)
    const fingerprint = blake3Hex(Buffer.from([...lines, `rules ${SUMMARY_VERSION}`].join('\n'))).slice(0, 32)
    const storageClasses = [...classes].some(Boolean) ? [...classes].map((storageClass) => storageClass ?? 'STANDARD').sort() : undefined
    return [{ name, fingerprint, manifest, verifications, holds, storageClasses }]
  })
}

/**
 * Reads the records of a recovery point, summarizes them and reports invalid records. If the manifest is invalid, the result has no
 * summary. Invalid verification and hold records are left out of the summary.
 */
async function readPoint(context: CatalogContext, { name, fingerprint, ...objects }: ListedPoint): Promise<PointReadResult> {
  const { source, id } = objects.manifest
  const problems: CatalogProblem[] = []
  const readValid = async <T>(records: PointObject[], read: (key: string) => Promise<T>) =>
    (await mapConcurrently(records, ({ key }) => readOrReport(problems, key, () => read(key)))).filter((record) => record !== undefined)

  const [published] = await readValid([objects.manifest], () => readManifest(context, source, id))
  if (!published) return { name, fingerprint, problems }
  const verifications = await readValid(objects.verifications, async (key) => {
    const verification = await verificationRecords.read(context, source, id, key)
    if (verification.manifestDigest !== published.digest) throw misplacedRecordError(key, 'it belongs to another manifest')
    return verification
  })
  const holds = await readValid(objects.holds, (key) => holdRecords.read(context, source, id, key))
  return { name, fingerprint, problems, entry: { fingerprint, summary: summarizePoint(published.manifest, verifications, holds) } }
}

/**
 * Returns the entries to cache in the index. Leaves out recovery points that have an invalid record, because caching them would hide the
 * problem from later listings.
 */
function selectIndexableEntries(read: PointReadResult[]): IndexEntry[] {
  return read.flatMap(({ entry, problems }) => (entry && problems.length === 0 ? [entry] : []))
}

function toSortedSummaries(entries: IndexEntry[]): PointSummary[] {
  const points = entries.map(({ summary }) => summary)
  // If a source suddenly shrinks, an earlier recovery point is held automatically. That hold depends on other recovery points, so it is
  // computed here and not stored in the index.
  const shrinkHolds = new Set([...Map.groupBy(points, ({ source }) => source).values()].map(findShrinkHold))
  return points
    .map((point) => (shrinkHolds.has(point) ? { ...point, held: true } : point))
    .sort((a, b) => compareKeys(formatPointName(a), formatPointName(b)))
}

const formatPointName = ({ source, id }: { source: string; id: string }): string => `${source}/${id}`
