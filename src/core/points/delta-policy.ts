/**
 * Decides from the listing of a source whether a backup is a full backup, or which earlier recovery point it builds on.
 */
import { parseDurationMs, plural } from '../format.ts'
import { type PointKind, getRequestedMethod } from './ids.ts'
import type { PointSummary } from '../records/schemas.ts'
import { isFutureDated, newestFirst } from './selection-rules.ts'
import { isAbandonedPoint } from './forked-history.ts'

/** The `deltas` setting of a source. */
export interface DeltaSettings {
  enabled: boolean
  /** The maximum age of the full backup of a chain, such as `7d`. */
  fullEvery: string
  /**
   * The maximum stored size of a delta, and of the deltas of a chain together, relative to their full backup, such as
   * `50%`.
   */
  maxSize: string
}

/**
 * The kinds that are neither deltas nor bases. A safety backup may soon be the only copy of the data, and has its own
 * retention.
 */
const ISOLATED_KINDS: readonly PointKind[] = ['pre_restore', 'recovered', 'pre_migration', 'imported']

/** Returns true if later backups may build on a full backup of this kind. */
export const canBeBase = (kind: PointKind): boolean => !ISOLATED_KINDS.includes(kind)

/**
 * How the backups of a driver build on earlier ones.
 *
 * - `deltas`: the driver stores its data with `storeChunked` or `openChunked`, and any backup may be a delta.
 * - `requested-deltas`: the same, but only for the methods `incremental` and `differential`.
 * - `native`: with the method `incremental`, the driver gets the previous backup as `BackupRequest.base`, and uses the
 *   engine's own method.
 */
export type Increments = 'deltas' | 'requested-deltas' | 'native'

export const usesDeltas = (increments: Increments | undefined): boolean =>
  increments !== undefined && increments !== 'native'

/** Returns true if a backup of this kind may be a delta, for a driver that uses deltas. */
export function canUseBase(kind: PointKind, increments: Increments | undefined): boolean {
  const method = getRequestedMethod(kind)
  return method ? method !== 'full' : increments === 'deltas' && canBeBase(kind)
}

/**
 * The chain of a delta, or else the reason for a full backup: a `note` if it is routine, and a `warning` if it needs
 * attention.
 */
export interface BasePlan {
  /** The recovery points that the backup builds on, oldest first: a full backup, and up to nine deltas. */
  chain?: PointSummary[]
  /** The `deltaNumber` of the backup. */
  number?: number
  note?: string
  warning?: string
}

/**
 * A backup that is due at the end of the interval may start slightly earlier than its base did. 0.1% of 7 days is 10
 * minutes.
 */
export const INTERVAL_TOLERANCE = 0.999

/**
 * A full backup renews an outdated page index after this many deltas in a row, which would otherwise read all data
 * until `fullEvery`.
 */
const OUTDATED_DELTAS = 4
/** Limits these full backups if a large table is rewritten all the time. */
const MIN_INDEX_AGE_MS = 6 * 3_600_000

/** The number of other recovery points that a restore may depend on. */
const MAX_CHAIN_LENGTH = 10
/**
 * A power of two, so that a differential backup builds on the full backup. It is large, so that the next backups build
 * on it.
 */
const DIFFERENTIAL_NUMBER = 1024

/** Returns true if a later backup will build on the delta with this number. Only such a delta gets a chunk index. */
export const willBeBase = (deltaNumber: number): boolean => deltaNumber % 2 === 0

/**
 * Selects the chain of a delta, unless a new full backup is due.
 *
 * The delta with the number n builds on the backup whose number is n without its lowest set bit, where the full backup
 * is 0. For example, 7 builds on 6, which builds on 4, and both 4 and 8 build on the full backup. So a change is stored
 * again only a logarithmic number of times, chains stay short, and most deltas can be deleted without affecting others.
 *
 * @param keyId - The signing key of this worker. Only the key of the worker that uploaded a backup can read its chunk
 *   index. A full backup with this signature is preferred, but any other may be readable too, because another worker
 *   may have published it.
 * @param now - Epoch milliseconds.
 */
export function planDelta(
  all: readonly PointSummary[],
  settings: DeltaSettings,
  keyId: string,
  now: number,
  kind?: PointKind,
): BasePlan {
  if (!settings.enabled) return {}
  const points = all
    .filter((point) => canBeBase(point.kind) && !isAbandonedPoint(point) && !isFutureDated(point, now))
    .sort(newestFirst)
  const lost = points[0]?.parents.find((parent) => !all.some(({ id }) => id === parent))
  if (lost) return { warning: `${lost}, the base of ${points[0]?.id}, is missing or not trusted` }
  const fulls = points.filter(({ parents }) => parents.length === 0)
  const isExpired = ({ createdAt }: PointSummary) =>
    now - Date.parse(createdAt) >= parseDurationMs(settings.fullEvery) * INTERVAL_TOLERANCE
  // A full backup without an index also ends the search. Otherwise a damaged base before it would cause a warning in
  // every backup.
  const base = fulls.find((full) => (full.indexKeyId ?? keyId) === keyId && !isExpired(full)) ?? fulls[0]
  if (!base?.indexKeyId) return {}
  const deltas = points.filter(({ parents }) => parents.includes(base.id))
  const finder = deltas.find(({ id, pages }) => pages?.violation?.foundBy === id)
  if (finder) return { note: `${finder.id} found that the page index of ${base.id} is wrong` }
  const failed = [base, ...deltas].find(({ verification }) => verification?.ok === false)
  if (failed) return { warning: `the verification of ${failed.id} failed, so the data of ${base.id} may be damaged` }
  const newer = [base, ...deltas].find(({ hasNewerRecords }) => hasNewerRecords)
  if (newer) return { warning: `${newer.id} has records of a newer version. Upgrade Holdfast` }
  if (isExpired(base)) return { note: `${base.id} has reached the age of ${settings.fullEvery} (deltas.fullEvery)` }
  const isSettled = now - Date.parse(base.createdAt) >= MIN_INDEX_AGE_MS
  if (isSettled && deltas.slice(0, OUTDATED_DELTAS).filter(({ pages }) => pages?.isOutdated).length === OUTDATED_DELTAS)
    return { note: `the page index of ${base.id} is outdated, and its deltas have to read most of the data` }

  // Large deltas save too little to be worth a slower restore.
  const [previous] = deltas
  const number = kind === 'differential' ? DIFFERENTIAL_NUMBER : (previous?.deltaNumber ?? 0) + 1
  const links = selectChainDeltas(deltas, number)
  const isLarge = (bytes: number) => bytes * 100 > base.storedBytes * Number.parseInt(settings.maxSize, 10)
  if (previous && isLarge(previous.storedBytes))
    return { note: `the delta ${previous.id} exceeded ${settings.maxSize} of its full backup (deltas.maxSize)` }
  if (isLarge(sumStoredBytes(links)))
    return { note: `the deltas since ${base.id} exceeded ${settings.maxSize} of it (deltas.maxSize)` }
  return { chain: [base, ...links], number }
}

/**
 * Returns the deltas that the delta with this number builds on, oldest first. They are the start of the previous
 * delta's chain.
 *
 * @param deltas - The deltas of one full backup, newest first.
 */
function selectChainDeltas(deltas: readonly PointSummary[], number: number): PointSummary[] {
  const links: PointSummary[] = []
  for (const id of listChainIds(deltas[0]).slice(1, MAX_CHAIN_LENGTH)) {
    const link = deltas.find((delta) => delta.id === id)
    if (!link?.indexKeyId || (link.deltaNumber ?? number) > (number & (number - 1))) break
    links.push(link)
  }
  return links
}

/** Returns the IDs of a recovery point's chain, oldest first and ending with its own. */
export const listChainIds = (point?: Pick<PointSummary, 'id' | 'parents'>): string[] =>
  point ? [...point.parents, point.id] : []

const sumStoredBytes = (points: readonly PointSummary[]): number =>
  points.reduce((sum, { storedBytes }) => sum + storedBytes, 0)

/**
 * Estimates the stored size of the next backup in bytes from the earlier ones. Returns undefined for a first full
 * backup.
 *
 * @param chain - The IDs of the recovery points that it builds on, oldest first. Empty for a full backup.
 */
export function estimateNextBackup(all: readonly PointSummary[], chain: readonly string[]): number | undefined {
  const points = all.toSorted(newestFirst)
  if (chain.length === 0) return points.find(({ parents }) => parents.length === 0)?.storedBytes

  // A delta stores the changes of the deltas that it takes out of the chain again. Otherwise it resembles the last one
  // that took out none.
  const deltas = points.filter(({ parents }) => parents[0] === chain[0])
  const replaced = deltas.filter(({ id }) => listChainIds(deltas[0]).includes(id) && !chain.includes(id))
  return sumStoredBytes(
    replaced.length > 0 ? replaced : deltas.filter(({ deltaNumber = 1 }) => !willBeBase(deltaNumber)).slice(0, 1),
  )
}

/**
 * Describes the recovery points that a backup builds on, oldest first, like `delta of 20251018_214530_manual`.
 * Undefined if none.
 */
export function describeParents([full, ...later]: readonly string[] = []): string | undefined {
  return full && `delta of ${full}${later.length > 0 ? ` and ${plural(later.length, 'later backup')}` : ''}`
}
