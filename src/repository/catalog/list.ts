/** Lists and summarizes recovery points from one store listing, using the index to avoid reading unchanged records. */
import { isIntegrityError } from '../../core/errors.ts'
import { clearsFailure, getDepthRank, type VerificationOutcome } from '../../core/select-point.ts'
import type { Hold, Manifest, PointSummary, VerificationRecord } from '../../core/records.ts'
import { findShrinkHold } from '../../core/shrink.ts'
import type { ObjectInfo, StoreReader } from '../stores/store.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { type IndexGeneration, type IndexEntry, type CatalogProblem, readGeneration, writeGeneration } from './index-cache.ts'
import { parsePointKey, CATALOG_ROOT, sourcePrefix } from './layout.ts'
import { readManifest } from './manifests.ts'
import { readHold, readVerification } from './annotations.ts'
import { type CatalogContext, isNotFoundError, misplacedRecordError, writeIfPossible } from './signed-records.ts'
import { blake3Hex } from './signing.ts'

/** The recovery points of a repository, and the invalid records found while listing them. */
export interface CatalogListing {
  /** Recovery points with a valid manifest, sorted by source and then oldest first. */
  points: PointSummary[]
  /** Altered, forged or misplaced records. Callers must report them. */
  problems: CatalogProblem[]
}

/** An optional in-memory cache for processes that list repeatedly. With it, a listing reads only the records that have changed. */
export interface ListingCache {
  generation?: IndexGeneration
  /** Recovery points that are not in the index, by `<source>/<id>`. */
  points: ReadonlyMap<string, PointReadResult>
}
/** Creates an empty cache to pass to successive `Catalog.survey` calls. */
export const createListingCache = (): ListingCache => ({ points: new Map() })

interface ListedPoint {
  source: string
  id: string
  name: string
  manifest: ObjectInfo
  verifications: ObjectInfo[]
  holds: ObjectInfo[]
  /** Storage classes of the artifacts. The empty string stands for the default class. */
  classes: Set<string>
}
interface PointReadResult {
  name: string
  fingerprint: string
  entry?: IndexEntry
  problems: CatalogProblem[]
}

/** A new index generation is written if more than this many entries are missing or outdated. */
const MAX_INDEX_DRIFT = 16

/** Lists the recovery points of one source, or of all sources. Also updates the index if the context has a signer. */
export async function listCatalog(
  context: CatalogContext,
  source?: string,
  cache: ListingCache = createListingCache(),
): Promise<CatalogListing> {
  const generation = await readGeneration(context, cache.generation)
  const known = new Map(generation.entries.map((entry) => [formatPointName(entry.summary), entry]))
  const found = await findPoints(context.store, source)
  const before: IndexEntry[] = []
  const others: { point: ListedPoint; fingerprint: string }[] = []
  for (const point of found) {
    const entry = known.get(point.name)
    const fingerprint = fingerprintPoint(point)
    // Ignore a cached summary if one of its signing keys is no longer trusted, even if the index itself is valid.
    if (entry?.fingerprint === fingerprint && entry.summary.signers?.every((keyId) => context.verifier.trusts(keyId))) before.push(entry)
    else others.push({ point, fingerprint })
  }
  const read = await mapConcurrently(others, async ({ point, fingerprint }) => {
    const last = cache.points.get(point.name)
    return last?.fingerprint === fingerprint ? last : readPoint(context, point, fingerprint)
  })
  cache.generation = (await updateIndex(context, { generation, source, before, read })) ?? generation
  cache.points = new Map(read.map((one) => [one.name, one]))

  const classes = new Map(found.map((point) => [point.name, point.classes]))
  return {
    points: toSortedSummaries([...before, ...read.flatMap(({ entry }) => entry ?? [])]).map((point) =>
      withStorageClasses(point, classes.get(formatPointName(point))),
    ),
    problems: [...generation.problems, ...read.flatMap(({ problems }) => problems)],
  }
}

interface IndexUpdate {
  generation: IndexGeneration
  source: string | undefined
  /** Entries of the current generation that are still valid. */
  before: IndexEntry[]
  read: PointReadResult[]
}

/** Writes a new index generation if too many entries of the current one are missing or outdated. */
async function updateIndex(
  context: CatalogContext,
  { generation, source, before, read }: IndexUpdate,
): Promise<IndexGeneration | undefined> {
  const others = source === undefined ? [] : generation.entries.filter(({ summary }) => summary.source !== source)
  const clean = selectIndexableEntries(read)
  const gone = generation.entries.length - others.length - before.length
  if (!context.signer || clean.length + gone <= MAX_INDEX_DRIFT) return undefined
  // The index is only a cache: the listing is complete without it.
  return (await writeIfPossible(() => writeGeneration(context, generation.number + 1, [...others, ...before, ...clean]))).written
}

/** Lists all recovery points without using the index, and writes the result as a new generation. */
export async function rebuildIndex(context: CatalogContext): Promise<CatalogListing> {
  const { number } = await readGeneration(context)
  const read = await mapConcurrently(await findPoints(context.store), (point) => readPoint(context, point, fingerprintPoint(point)))
  await writeGeneration(context, number + 1, selectIndexableEntries(read))
  return { points: toSortedSummaries(read.flatMap(({ entry }) => entry ?? [])), problems: read.flatMap(({ problems }) => problems) }
}

async function findPoints(store: StoreReader, source?: string): Promise<ListedPoint[]> {
  const folders = new Map<string, Omit<ListedPoint, 'manifest'> & { manifest?: ObjectInfo }>()
  for await (const info of store.list(source === undefined ? CATALOG_ROOT : sourcePrefix(source))) {
    const place = parsePointKey(info.key)
    if (!place) continue
    const name = formatPointName(place)
    const folder = folders.get(name) ?? {
      source: place.source,
      id: place.id,
      name,
      verifications: [],
      holds: [],
      classes: new Set<string>(),
    }
    folders.set(name, folder)
    if (place.kind === 'data') folder.classes.add(info.storageClass ?? '')
    if (place.kind === 'manifest') folder.manifest = info
    if (place.kind === 'verification') folder.verifications.push(info)
    if (place.kind === 'hold') folder.holds.push(info)
  }
  return [...folders.values()].filter((folder): folder is ListedPoint => folder.manifest !== undefined)
}

/**
 * Reads the records of a recovery point and reports invalid ones. An invalid manifest yields no entry; an invalid verification or hold is
 * ignored.
 */
async function readPoint(context: CatalogContext, found: ListedPoint, fingerprint: string): Promise<PointReadResult> {
  const { source, id, name } = found
  const problems: CatalogProblem[] = []
  const trusted = async <T>(key: string, read: () => Promise<T>): Promise<T[]> => {
    try {
      return [await read()]
    } catch (error) {
      if (isNotFoundError(error)) return []
      if (!isIntegrityError(error)) throw error
      problems.push({ key, code: error.code, message: error.message })
      return []
    }
  }
  const [published] = await trusted(found.manifest.key, () => readManifest(context, source, id))
  if (!published) return { name, fingerprint, problems }
  const verifications = await mapConcurrently(found.verifications, ({ key }) =>
    trusted(key, async () => {
      const verification = await readVerification(context, source, id, key)
      if (verification.manifestDigest !== published.digest) throw misplacedRecordError(key, 'it belongs to another manifest')
      return verification
    }),
  )
  const holds = await mapConcurrently(found.holds, ({ key }) => trusted(key, () => readHold(context, source, id, key)))
  return {
    name,
    fingerprint,
    problems,
    entry: { fingerprint, summary: summarizePoint(published.manifest, verifications.flat(), holds.flat()) },
  }
}

/** Returns the entries that had no problems. The others stay out of the index so that every listing reports them again. */
function selectIndexableEntries(read: PointReadResult[]): IndexEntry[] {
  return read.flatMap(({ entry, problems }) => (entry && problems.length === 0 ? [entry] : []))
}

/** Increment this whenever `summarizePoint` changes its output. That invalidates the summaries in existing indexes. */
const SUMMARY_VERSION = 4

function fingerprintPoint({ manifest, verifications, holds }: ListedPoint): string {
  const lines = [manifest, ...verifications, ...holds].map(({ key, size, modified }) => `${key} ${size} ${modified.getTime()}`)
  return blake3Hex(Buffer.from([...lines, `rules ${SUMMARY_VERSION}`].join('\n'))).slice(0, 32)
}

function toSortedSummaries(entries: IndexEntry[]): PointSummary[] {
  return markShrinkHolds(entries.map(({ summary }) => summary)).sort((a, b) => (formatPointName(a) < formatPointName(b) ? -1 : 1))
}

/** The hold of the shrink guard depends on other recovery points, so it is not stored in the index. */
function markShrinkHolds(points: PointSummary[]): PointSummary[] {
  const held = new Set([...Map.groupBy(points, ({ source }) => source).values()].map(findShrinkHold))
  return points.map((point) => (held.has(point) ? { ...point, held: true } : point))
}

function withStorageClasses(point: PointSummary, classes: ReadonlySet<string> = new Set()): PointSummary {
  if (![...classes].some(Boolean)) return point
  return { ...point, storageClasses: [...classes].map((one) => one || 'STANDARD').sort() }
}

function formatPointName({ source, id }: { source: string; id: string }): string {
  return `${source}/${id}`
}

/** Returns true if a person has put the recovery point on hold. `holds` are its records, oldest first. */
export const hasManualHold = (holds: readonly Hold[]): boolean => holds.findLast(({ acceptsShrink }) => !acceptsShrink)?.held ?? false

/** Builds the listing entry of a recovery point. `verifications` and `holds` must be sorted oldest first. */
function summarizePoint(manifest: Manifest, verifications: VerificationRecord[], holds: Hold[]): PointSummary {
  const {
    source,
    id,
    kind,
    driver,
    createdAt,
    completedAt,
    sizeBytes,
    storedBytes,
    fileCount,
    tags,
    description,
    schemaVersion,
    parents,
    reference,
  } = manifest
  const verification = combineVerifications(verifications)
  const { counts, shrink } = manifest
  const shrinkAcceptedUpTo = holds.some(({ acceptsShrink }) => acceptsShrink) ? createdAt : manifest.shrinkAcceptedUpTo
  const { omissions = [] } = manifest
  const omitted = omissions.reduce((sum, { count }) => sum + count, 0)
  const unavailable = omissions.reduce((sum, { cause, count }) => sum + (cause === 'unavailable' ? count : 0), 0)
  return {
    source,
    id,
    kind,
    driver,
    createdAt,
    completedAt,
    sizeBytes,
    storedBytes,
    fileCount,
    tags,
    parents,
    ...(description === undefined ? {} : { description }),
    ...(schemaVersion === undefined ? {} : { schemaVersion }),
    ...(reference === undefined ? {} : { label: reference.label }),
    ...(omitted > 0 && { omitted }),
    ...(unavailable > 0 && { unavailable }),
    ...(counts && { counts }),
    ...(shrink && { shrink }),
    ...(shrinkAcceptedUpTo !== undefined && { shrinkAcceptedUpTo }),
    held: hasManualHold(holds),
    ...(verification === undefined ? {} : { verification }),
    verified: verification?.ok === true && (verification.depth === 'restore' || verification.depth === 'full'),
    signers: [...new Set([manifest, ...verifications, ...holds].flatMap(({ signature }) => signature?.keyId ?? []))].sort(),
  }
}

/**
 * Combines the verifications of a recovery point into one result, ignoring those without checks.
 *
 * A failure counts until a later verification passes at the same or a greater depth. If failures remain, the result has their greatest
 * depth and newest time. Otherwise, it is the deepest pass since the last failure.
 */
function combineVerifications(verifications: VerificationRecord[]): PointSummary['verification'] {
  const all = verifications
    .filter(({ checks }) => checks.length > 0)
    .map(({ depth, completedAt, ok }) => ({ depth, at: completedAt, ok }))
    .sort(compareByTime)
  const unresolved = all.filter((one) => !one.ok && !all.some((later) => clearsFailure(later, one)))
  const newest = unresolved.at(-1)
  if (newest) return { ...selectDeepest(unresolved), at: newest.at }
  const passed = all.slice(all.findLastIndex(({ ok }) => !ok) + 1)
  return passed.length > 0 ? selectDeepest(passed) : undefined
}

function selectDeepest(verdicts: VerificationOutcome[]): VerificationOutcome {
  return verdicts.reduce((best, one) => (getDepthRank(one) >= getDepthRank(best) ? one : best))
}

function compareByTime(a: VerificationOutcome, b: VerificationOutcome): number {
  return Date.parse(a.at) - Date.parse(b.at)
}
