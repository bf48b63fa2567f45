/** Decides from the listing of a source whether a backup is a full backup, or which earlier recovery point it builds on. */
import { parseDurationMs, plural } from './format.ts'
import { type PointKind, getRequestedMethod } from './ids.ts'
import type { PointSummary } from './records.ts'
import { isFutureDated, newestFirst } from './select-point.ts'
import { isAbandonedPoint } from './forked-history.ts'

/** The `deltas` setting of a source. */
export interface DeltaSettings {
  enabled: boolean
  /** The maximum age of a base, such as `7d`. */
  fullEvery: string
  /** The maximum stored size of a delta relative to its base, such as `50%`. */
  maxSize: string
}

/** The kinds that are neither deltas nor bases. A safety backup may soon be the only copy of the data, and has its own retention. */
const ISOLATED_KINDS: readonly PointKind[] = ['pre_restore', 'pre_migration', 'imported']

/** Returns true if later backups may build on a full backup of this kind. */
export const canBeBase = (kind: PointKind): boolean => !ISOLATED_KINDS.includes(kind)

/**
 * How the backups of a driver build on earlier ones.
 *
 * - `deltas`: the driver stores its data with `storeChunked` or `openChunked`, and any backup may be a delta of the last full backup.
 * - `requested-deltas`: the same, but only for the methods `incremental` and `differential`.
 * - `native`: with the method `incremental`, the driver gets the previous backup as `BackupRequest.base`, and uses the engine's own method.
 */
export type Increments = 'deltas' | 'requested-deltas' | 'native'

export const usesDeltas = (increments: Increments | undefined): boolean => increments !== undefined && increments !== 'native'

/** Returns true if a backup of this kind may be a delta, for a driver that uses deltas. */
export function canUseBase(kind: PointKind, increments: Increments | undefined): boolean {
  const method = getRequestedMethod(kind)
  return method ? method !== 'full' : increments === 'deltas' && canBeBase(kind)
}

/** The base of a backup, or else the reason for a full backup: a `note` if it is routine, and a `warning` if it needs attention. */
export interface BasePlan {
  base?: PointSummary
  note?: string
  warning?: string
}

/** A backup that is due at the end of the interval may start slightly earlier than its base did. 0.1% of 7 days is 10 minutes. */
export const INTERVAL_TOLERANCE = 0.999

/** A full backup renews an outdated page index after this many deltas in a row, which would otherwise read all data until `fullEvery`. */
const OUTDATED_DELTAS = 4
/** Limits these full backups if a large table is rewritten all the time. */
const MIN_INDEX_AGE_MS = 6 * 3_600_000

/**
 * Selects the base of a delta: the newest full backup, unless a new one is due.
 *
 * @param keyId - The signing key of this worker. Only the key of the worker that uploaded a full backup can read its chunk index. A full
 *   backup with this signature is preferred, but any other may be readable too, because another worker may have published it.
 * @param now - Epoch milliseconds.
 */
export function planDelta(all: readonly PointSummary[], settings: DeltaSettings, keyId: string, now: number): BasePlan {
  if (!settings.enabled) return {}
  const points = all.filter((point) => canBeBase(point.kind) && !isAbandonedPoint(point) && !isFutureDated(point, now)).sort(newestFirst)
  const lost = points[0]?.parents.find((parent) => !all.some(({ id }) => id === parent))
  if (lost) return { warning: `${lost}, the base of ${points[0]?.id}, is missing or not trusted` }
  const fulls = points.filter(({ parents }) => parents.length === 0)
  const isExpired = ({ createdAt }: PointSummary) => now - Date.parse(createdAt) >= parseDurationMs(settings.fullEvery) * INTERVAL_TOLERANCE
  // A full backup without an index also ends the search. Otherwise a damaged base before it would cause a warning in every backup.
  const base = fulls.find((full) => (full.indexKeyId ?? keyId) === keyId && !isExpired(full)) ?? fulls[0]
  if (!base?.indexKeyId) return {}
  const deltas = points.filter(({ parents }) => parents.includes(base.id))
  const finder = deltas.find(({ id, pages }) => pages?.violation?.foundBy === id)
  if (finder) return { note: `${finder.id} found that the page index of ${base.id} is wrong` }
  const failed = [base, ...deltas].find(({ verification }) => verification?.ok === false)
  if (failed) return { warning: `the verification of ${failed.id} failed, so the data of ${base.id} may be damaged` }
  if (isExpired(base)) return { note: `${base.id} has reached the age of ${settings.fullEvery} (deltas.fullEvery)` }
  if (deltas[0] && deltas[0].storedBytes * 100 > base.storedBytes * Number.parseInt(settings.maxSize, 10))
    return { note: `the delta ${deltas[0].id} exceeded ${settings.maxSize} of its base (deltas.maxSize)` }
  const isSettled = now - Date.parse(base.createdAt) >= MIN_INDEX_AGE_MS
  if (isSettled && deltas.slice(0, OUTDATED_DELTAS).filter(({ pages }) => pages?.isOutdated).length === OUTDATED_DELTAS)
    return { note: `the page index of ${base.id} is outdated, and its deltas have to read most of the data` }
  return { base }
}

/** Returns the newest recovery point that resembles the next backup in size: a delta of `base`, or without a base a full backup. */
export function findSimilarPoint(points: readonly PointSummary[], base: { id: string } | undefined): PointSummary | undefined {
  return points.toSorted(newestFirst).find(({ parents }) => (base ? parents.includes(base.id) : parents.length === 0))
}

/** Describes the recovery points that a backup builds on, oldest first, like `delta of 20251018_214530_manual`. Undefined if none. */
export function describeParents([full, ...later]: readonly string[] = []): string | undefined {
  return full && `delta of ${full}${later.length > 0 ? ` and ${plural(later.length, 'later backup')}` : ''}`
}
