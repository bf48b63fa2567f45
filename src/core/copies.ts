/** Decides which recovery points to replicate, and when a read falls back to a replica repository. */
import type { PointKind } from './ids.ts'
import { newestFirst, newestOf, objectionTo } from './points.ts'
import type { PointSummary } from './records.ts'
import { planRetention, type RetentionRules } from './retention.ts'
import { archiveOf } from './transitions.ts'

export interface CopyWish {
  kinds?: readonly PointKind[] | undefined
  /** Replicate only this many of the newest recovery points. */
  newest?: number | undefined
  /** IDs of archived recovery points that were retrieved and are readable. */
  thawed?: ReadonlySet<string> | undefined
  /** The retention rules of the replica repository. Recovery points that they would prune immediately are not replicated. */
  rules: RetentionRules
  /** Maximum number of recovery points for this run. */
  most: number
}

/** The recovery points to replicate in one run, and the skipped recovery points. */
export interface CopyChoice {
  /** In transfer order: repairs of damaged replicas (`again`), then the newest first, each preceded by its dependencies. */
  points: { id: string; again?: true }[]
  /** Recovery points that the replica repository would keep, but that failed verification or are archived. Newest first. */
  passedOver: { id: string; why: string }[]
  /** Number of skipped recovery points that `passedOver` does not list. */
  unnamed: number
  /** Number of recovery points that remain for the next run. */
  left: number
}

/** Limits `passedOver`, to keep the workflow history and the audit record small. */
const MOST_NAMED = 50

/**
 * Selects the recovery points of one source to replicate now.
 *
 * @param primary - The recovery points in the source's own repository.
 * @param replica - The source's recovery points in the replica repository.
 */
export function chooseCopies(here: readonly PointSummary[], there: readonly PointSummary[], wish: CopyWish, now: Date): CopyChoice {
  const wanted = here
    .filter(({ kind }) => isCopiedKind(kind, wish.kinds))
    .sort(newestFirst)
    .map((point) => ({ point, why: objectionTo(point, here) ?? archived(point, here, wish.thawed) }))
  const sound = wanted.flatMap(({ point, why }) => (why === undefined ? [point] : []))
  const missing = staying(sound.slice(0, wish.newest), there, wish.rules, now)
  const damaged = sound.filter(({ id }) => there.some((copy) => copy.id === id && isDamaged(copy)))
  const points = [...damaged.map(({ id }) => ({ id, again: true as const })), ...withParents(missing, here, there).map((id) => ({ id }))]
  const kept = staying(reached(wanted, sound, wish.newest), there, wish.rules, now)
  const passedOver = wanted.flatMap(({ point, why }) => (why !== undefined && kept.includes(point) ? [{ id: point.id, why }] : []))
  return {
    points: points.slice(0, wish.most),
    passedOver: passedOver.slice(0, MOST_NAMED),
    unnamed: Math.max(0, passedOver.length - MOST_NAMED),
    left: Math.max(0, points.length - wish.most),
  }
}

const isCopiedKind = (kind: PointKind, kinds: CopyWish['kinds']) => (kinds ? kinds.includes(kind) : kind !== 'pre_restore')

/**
 * The time (ISO 8601) since which a replica has lacked a recovery point that is newer than its own newest one.
 * Undefined if the replica is up to date or empty. Recovery points that a copy run would skip do not count.
 */
export function behindSince(
  primary: readonly PointSummary[],
  replica: readonly PointSummary[],
  kinds: CopyWish['kinds'],
): string | undefined {
  const newestCopy = newestOf(replica)
  if (!newestCopy) return undefined
  const newer = primary.filter(({ createdAt }) => Date.parse(createdAt) > Date.parse(newestCopy.createdAt))
  const pending = newer.filter((point) => isCopiedKind(point.kind, kinds) && objectionTo(point, primary) === undefined)
  const [oldest, next = Number.POSITIVE_INFINITY] = pending.map(({ createdAt }) => Date.parse(createdAt)).sort((a, b) => a - b)
  if (oldest === undefined) return undefined
  if (!has(primary, newestCopy.id)) return newestCopy.createdAt
  // Retention may have pruned earlier pending recovery points. The first of them was taken about one backup interval after the copy.
  return new Date(Math.min(oldest, Date.parse(newestCopy.createdAt) + next - oldest)).toISOString()
}

/**
 * Returns the candidates down to the last of the `newest` usable ones. Older ones would not be replicated anyway, so they are not reported
 * as skipped.
 */
function reached(wanted: { point: PointSummary }[], sound: PointSummary[], newest: number | undefined): PointSummary[] {
  const last = newest === undefined ? undefined : sound[newest - 1]
  const points = wanted.map(({ point }) => point)
  return last ? points.slice(0, points.indexOf(last) + 1) : points
}

/** Returns the reason to skip a recovery point that is in an archive storage class and was not retrieved. */
function archived(point: PointSummary, here: readonly PointSummary[], thawed: ReadonlySet<string> | undefined): string | undefined {
  const archive = thawed?.has(point.id) ? undefined : archiveOf(point, here)
  return archive && `it is in ${archive}. To retrieve it: holdfast copy --retrieve`
}

const has = (points: readonly PointSummary[], id: string) => points.some((point) => point.id === id)

/** Verification at the depths `list` and `read` checks the stored objects, so replicating them again repairs such a failure. */
const isDamaged = ({ proof }: PointSummary) => proof?.ok === false && (proof.depth === 'list' || proof.depth === 'read')

function staying(wanted: PointSummary[], there: readonly PointSummary[], rules: RetentionRules, now: Date): PointSummary[] {
  const missing = wanted.filter(({ id }) => !has(there, id))
  const { keep } = planRetention([...there, ...missing], rules, now, { healthy: true })
  return missing.filter(({ id }) => keep.some((kept) => kept.id === id))
}

function withParents(points: PointSummary[], here: readonly PointSummary[], there: readonly PointSummary[]): string[] {
  const ordered: string[] = []
  const add = (id: string) => {
    if (ordered.includes(id) || has(there, id)) return
    for (const parent of here.find((point) => point.id === id)?.parents ?? []) add(parent)
    ordered.push(id)
  }
  for (const { id } of points) add(id)
  return ordered
}
