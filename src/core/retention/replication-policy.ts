/** Decides which recovery points to replicate, and since when a replica lags behind. */
import { isRegularBackup, FALLBACK_TAG, type PointKind } from '../points/ids.ts'
import { hasCompleteChain } from '../points/missing-parents.ts'
import { indexPoints } from '../points/point-index.ts'
import { newestFirst, findNewestPoint } from '../points/selection-rules.ts'
import { describeVerificationFailure, isDamaged } from '../points/verification-failures.ts'
import type { PointSummary } from '../records/schemas.ts'
import { planRetention, type RetentionRules } from './retention-policy.ts'
import { findArchiveClass } from './storage-classes.ts'
import { isAbandonedPoint } from '../points/forked-history.ts'

/** Returns true if the recovery point was stored in a replica repository instead of the source's own repository. */
export const isFallbackPoint = ({ tags }: Pick<PointSummary, 'tags'>): boolean => tags.includes(FALLBACK_TAG)

export interface ReplicationRules {
  kinds?: readonly PointKind[]
  /** The number of newest recovery points to replicate. By default, the number is unlimited. */
  newest?: number
  /** IDs of archived recovery points that were retrieved and are readable. */
  retrieved?: ReadonlySet<string>
  /**
   * The retention rules of the replica repository. A recovery point is not replicated if these rules would prune it
   * immediately.
   */
  rules: RetentionRules
  /** Maximum number of recovery points to replicate in this run. */
  maxPoints: number
}

/** The recovery points to replicate in one run, and the skipped recovery points. */
export interface ReplicationSelection {
  /**
   * The recovery points to replicate, in transfer order. First are those with `isRepair`, whose existing replica is
   * damaged. The others follow from newest to oldest, each after the backups that it depends on.
   */
  points: { id: string; isRepair?: true }[]
  /**
   * The recovery points that are not replicated because they failed verification or are in an archive storage class,
   * newest first. Lists only recovery points that the replica repository would retain.
   */
  skipped: { id: string; reason: string }[]
  /** Number of skipped recovery points that were left out of the `skipped` list to keep the result small. */
  unlistedSkips: number
  /** Number of recovery points that are left for the next replication run. */
  remaining: number
}

/**
 * The maximum number of skipped recovery points to list, which keeps the workflow history and the audit record small.
 */
const MAX_LISTED_SKIPS = 50

/**
 * Selects the recovery points of one source to replicate now.
 *
 * @param primary - The recovery points in the source's own repository.
 * @param replica - The source's recovery points in the replica repository.
 */
export function selectPointsToReplicate(
  primary: readonly PointSummary[],
  replica: readonly PointSummary[],
  options: ReplicationRules,
  now: Date,
): ReplicationSelection {
  const candidates = primary
    .filter(({ kind }) => isReplicatedKind(kind, options.kinds))
    .sort(newestFirst)
    .map((point) => ({
      point,
      reason: describeVerificationFailure(point, primary) ?? describeArchived(point, primary, options.retrieved),
    }))
  const usable = candidates.flatMap(({ point, reason }) => (reason === undefined ? [point] : []))
  // A recovery point on an abandoned timeline must not use up the places of the current history.
  const newest = [usable, usable.filter((point) => !isAbandonedPoint(point))].flatMap((history) =>
    history.slice(0, options.newest),
  )
  const missing = selectRetainedMissing([...new Set(newest)], replica, options.rules, now)
  const damagedIds = new Set(replica.filter(isDamaged).map(({ id }) => id))
  const damaged = usable.filter(({ id }) => damagedIds.has(id))
  const incomplete = newest.filter(({ id }) => indexPoints(replica).get(id)?.missingParent)
  const points = [
    ...damaged.map(({ id }) => ({ id, isRepair: true as const })),
    ...withParents([...missing, ...incomplete], primary, replica).map((id) => ({ id })),
  ]
  const retained = new Set(
    selectRetainedMissing(limitToNewest(candidates, usable, options.newest), replica, options.rules, now),
  )
  const skipped = candidates.flatMap(({ point, reason }) =>
    reason && retained.has(point) ? [{ id: point.id, reason }] : [],
  )
  return {
    points: points.slice(0, options.maxPoints),
    skipped: skipped.slice(0, MAX_LISTED_SKIPS),
    unlistedSkips: Math.max(0, skipped.length - MAX_LISTED_SKIPS),
    remaining: Math.max(0, points.length - options.maxPoints),
  }
}

/**
 * Returns the IDs of the fallback recovery points that must be copied from a replica repository to the source's own
 * repository, each after the backups that it depends on. Omits recovery points that the retention `rules` of the own
 * repository would prune, that failed verification, or whose data is in pgBackRest.
 */
export function selectPointsToReturn(
  replica: readonly PointSummary[],
  own: readonly PointSummary[],
  rules: RetentionRules,
  now: Date,
) {
  const candidates = replica.filter(
    (point) => isFallbackPoint(point) && !point.label && !describeVerificationFailure(point, replica),
  )
  return withParents(selectRetainedMissing(candidates, own, rules, now), replica, own)
}

const isReplicatedKind = (kind: PointKind, kinds: ReplicationRules['kinds']) =>
  kinds ? kinds.includes(kind) : isRegularBackup({ kind })

/**
 * Returns the time (ISO 8601) at which a replica repository fell behind the source's own repository. Returns undefined
 * if the replica repository is up to date or empty. Ignores recovery points that failed verification or whose kind is
 * not replicated.
 */
export function findReplicaLagStart(
  primary: readonly PointSummary[],
  replica: readonly PointSummary[],
  kinds: ReplicationRules['kinds'],
): string | undefined {
  const newestReplica = findNewestPoint(
    replica.filter(hasCompleteChain).map((point) => ({ ...point, fork: undefined })),
  )
  if (!newestReplica) return undefined
  const newer = primary.filter(({ createdAt }) => Date.parse(createdAt) > Date.parse(newestReplica.createdAt))
  const pending = newer.filter(
    (point) => isReplicatedKind(point.kind, kinds) && describeVerificationFailure(point, primary) === undefined,
  )
  const [oldest, next = Number.POSITIVE_INFINITY] = pending
    .map(({ createdAt }) => Date.parse(createdAt))
    .sort((a, b) => a - b)
  if (oldest === undefined) return undefined
  // A pgBackRest backup (with a label) never has a counterpart with the same ID.
  if (!newestReplica.label && !hasPoint(primary, newestReplica.id)) return newestReplica.createdAt
  // Retention may have pruned earlier pending recovery points. The first was taken about one backup interval after
  // `newestReplica`.
  return new Date(Math.min(oldest, Date.parse(newestReplica.createdAt) + next - oldest)).toISOString()
}

/**
 * Returns the candidates up to and including the Nth usable recovery point, where N is `newest`. Returns all candidates
 * if `newest` is undefined or fewer than N are usable. Both lists must be sorted newest first.
 *
 * @param usable - The candidates that can be replicated.
 */
function limitToNewest(
  candidates: { point: PointSummary }[],
  usable: PointSummary[],
  newest: number | undefined,
): PointSummary[] {
  const last = newest === undefined ? undefined : usable[newest - 1]
  const points = candidates.map(({ point }) => point)
  return last ? points.slice(0, points.indexOf(last) + 1) : points
}

/**
 * Returns a message if a recovery point cannot be replicated because its data is in a storage class such as GLACIER and
 * has not been retrieved. Returns undefined if the data is readable.
 */
function describeArchived(
  point: PointSummary,
  primary: readonly PointSummary[],
  retrieved: ReadonlySet<string> | undefined,
): string | undefined {
  const archive = retrieved?.has(point.id) ? undefined : findArchiveClass(point, primary)
  return archive && `it is in ${archive}. To retrieve it: holdfast point replicate --retrieve`
}

const hasPoint = (points: readonly PointSummary[], id: string) => indexPoints(points).has(id)

function selectRetainedMissing(
  candidates: PointSummary[],
  replica: readonly PointSummary[],
  rules: RetentionRules,
  now: Date,
): PointSummary[] {
  const missing = candidates.filter(({ id }) => !hasPoint(replica, id))
  const { keep } = planRetention([...replica, ...missing], rules, now, { healthy: true })
  const keptIds = new Set(keep.map(({ id }) => id))
  return missing.filter(({ id }) => keptIds.has(id))
}

function withParents(
  points: PointSummary[],
  primary: readonly PointSummary[],
  replica: readonly PointSummary[],
): string[] {
  const ordered = new Set<string>()
  const add = (id: string) => {
    const copy = indexPoints(replica).get(id)
    if (ordered.has(id) || (copy && hasCompleteChain(copy))) return
    for (const parent of indexPoints(primary).get(id)?.parents ?? []) add(parent)
    ordered.add(id)
  }
  for (const { id } of points) add(id)
  return [...ordered].filter((id) => !hasPoint(replica, id))
}
