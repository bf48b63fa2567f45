/** Decides which recovery points to replicate, and when a read falls back to a replica repository. */
import type { PointKind } from './ids.ts'
import { newestFirst, findNewestPoint, describeVerificationFailure } from './select-point.ts'
import type { PointSummary } from './records.ts'
import { planRetention, type RetentionRules } from './retention.ts'
import { findArchiveClass } from './storage-classes.ts'

export interface ReplicationRules {
  kinds?: readonly PointKind[]
  /** Replicate only this many of the newest recovery points. */
  newest?: number
  /** IDs of archived recovery points that were retrieved and are readable. */
  retrieved?: ReadonlySet<string>
  /** The retention rules of the replica repository. Recovery points that they would prune immediately are not replicated. */
  rules: RetentionRules
  /** Maximum number of recovery points for this run. */
  most: number
}

/** The recovery points to replicate in one run, and the skipped recovery points. */
export interface ReplicationSelection {
  /** In transfer order: repairs of damaged replicas (`again`), then the newest first, each preceded by its dependencies. */
  points: { id: string; again?: true }[]
  /** Recovery points that the replica repository would keep, but that failed verification or are archived. Newest first. */
  skipped: { id: string; why: string }[]
  /** Number of skipped recovery points that `skipped` does not list. */
  unlistedSkips: number
  /** Number of recovery points that remain for the next run. */
  left: number
}

/** Limits `skipped`, to keep the workflow history and the audit record small. */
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
    .map((point) => ({ point, why: describeVerificationFailure(point, primary) ?? describeArchived(point, primary, options.retrieved) }))
  const usable = candidates.flatMap(({ point, why }) => (why === undefined ? [point] : []))
  const missing = selectRetainedMissing(usable.slice(0, options.newest), replica, options.rules, now)
  const damaged = usable.filter(({ id }) => replica.some((copy) => copy.id === id && isDamaged(copy)))
  const points = [
    ...damaged.map(({ id }) => ({ id, again: true as const })),
    ...withParents(missing, primary, replica).map((id) => ({ id })),
  ]
  const kept = selectRetainedMissing(limitToNewest(candidates, usable, options.newest), replica, options.rules, now)
  const skipped = candidates.flatMap(({ point, why }) => (why !== undefined && kept.includes(point) ? [{ id: point.id, why }] : []))
  return {
    points: points.slice(0, options.most),
    skipped: skipped.slice(0, MAX_LISTED_SKIPS),
    unlistedSkips: Math.max(0, skipped.length - MAX_LISTED_SKIPS),
    left: Math.max(0, points.length - options.most),
  }
}

const isReplicatedKind = (kind: PointKind, kinds: ReplicationRules['kinds']) => (kinds ? kinds.includes(kind) : kind !== 'pre_restore')

/**
 * The time (ISO 8601) since which a replica has lacked a recovery point that is newer than its own newest one.
 * Undefined if the replica is up to date or empty. Recovery points of unreplicated kinds and those that failed verification do not count.
 */
export function findReplicaLagStart(
  primary: readonly PointSummary[],
  replica: readonly PointSummary[],
  kinds: ReplicationRules['kinds'],
): string | undefined {
  const newestReplica = findNewestPoint(replica)
  if (!newestReplica) return undefined
  const newer = primary.filter(({ createdAt }) => Date.parse(createdAt) > Date.parse(newestReplica.createdAt))
  const pending = newer.filter((point) => isReplicatedKind(point.kind, kinds) && describeVerificationFailure(point, primary) === undefined)
  const [oldest, next = Number.POSITIVE_INFINITY] = pending.map(({ createdAt }) => Date.parse(createdAt)).sort((a, b) => a - b)
  if (oldest === undefined) return undefined
  if (!hasPoint(primary, newestReplica.id)) return newestReplica.createdAt
  // Retention may have pruned earlier pending recovery points. The first of them was taken about one backup interval after the copy.
  return new Date(Math.min(oldest, Date.parse(newestReplica.createdAt) + next - oldest)).toISOString()
}

/**
 * Returns the candidates down to the last of the `newest` usable ones. Older ones would not be replicated anyway, so they are not reported
 * as skipped.
 */
function limitToNewest(candidates: { point: PointSummary }[], usable: PointSummary[], newest: number | undefined): PointSummary[] {
  const last = newest === undefined ? undefined : usable[newest - 1]
  const points = candidates.map(({ point }) => point)
  return last ? points.slice(0, points.indexOf(last) + 1) : points
}

/** Returns the reason to skip a recovery point that is in an archive storage class and was not retrieved. */
function describeArchived(
  point: PointSummary,
  primary: readonly PointSummary[],
  retrieved: ReadonlySet<string> | undefined,
): string | undefined {
  const archive = retrieved?.has(point.id) ? undefined : findArchiveClass(point, primary)
  return archive && `it is in ${archive}. To retrieve it: holdfast point replicate --retrieve`
}

const hasPoint = (points: readonly PointSummary[], id: string) => points.some((point) => point.id === id)

/** Verification at the depths `list` and `read` checks the stored objects, so replicating them again repairs such a failure. */
const isDamaged = ({ verification }: PointSummary) =>
  verification?.ok === false && (verification.depth === 'list' || verification.depth === 'read')

function selectRetainedMissing(
  candidates: PointSummary[],
  replica: readonly PointSummary[],
  rules: RetentionRules,
  now: Date,
): PointSummary[] {
  const missing = candidates.filter(({ id }) => !hasPoint(replica, id))
  const { keep } = planRetention([...replica, ...missing], rules, now, { healthy: true })
  return missing.filter(({ id }) => keep.some((kept) => kept.id === id))
}

function withParents(points: PointSummary[], primary: readonly PointSummary[], replica: readonly PointSummary[]): string[] {
  const ordered: string[] = []
  const add = (id: string) => {
    if (ordered.includes(id) || hasPoint(replica, id)) return
    for (const parent of primary.find((point) => point.id === id)?.parents ?? []) add(parent)
    ordered.push(id)
  }
  for (const { id } of points) add(id)
  return ordered
}

/** Error codes that indicate a problem with one repository, so a replica repository may succeed. */
export const FALLBACK_ERROR_CODES: readonly string[] = [
  'STORE_UNREACHABLE',
  'STALLED',
  'STORE_DENIED',
  'NOT_FOUND',
  'INTEGRITY',
  'SIGNATURE_INVALID',
]
