/** Which points of a source get a copy in another repository now. Pure. */
import type { PointKind } from './ids.ts'
import { newestFirst, newestOf, objectionTo } from './points.ts'
import type { PointSummary } from './records.ts'
import { planRetention, type RetentionRules } from './retention.ts'
import { archiveOf } from './transitions.ts'

export interface CopyWish {
  kinds?: readonly PointKind[] | undefined
  /** Only so many of the newest. */
  newest?: number | undefined
  /** Points in an archive that can be read all the same, because somebody has asked for them. */
  thawed?: ReadonlySet<string> | undefined
  /** How long points stay there: what would go again at once is not brought. */
  rules: RetentionRules
  /** Points that this run brings at most. */
  most: number
}

export interface CopyChoice {
  /** In the order in which they are brought: the newest first, and before each what it needs. */
  points: { id: string; again?: true }[]
  /** What the rules there would keep and something speaks against, the newest first. */
  passedOver: { id: string; why: string }[]
  /** So many more of these. */
  unnamed: number
  /** So many more wait for the next run. */
  left: number
}

/** Of what is passed over: a run's history and its record have an end. */
const MOST_NAMED = 50

/** `here` are the points of the source, `there` those of the other repository that are of it. */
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

/** Of points that are older than the last of the newest nothing would be brought, whatever speaks against them. */
function reached(wanted: { point: PointSummary }[], sound: PointSummary[], newest: number | undefined): PointSummary[] {
  const last = newest === undefined ? undefined : sound[newest - 1]
  const points = wanted.map(({ point }) => point)
  return last ? points.slice(0, points.indexOf(last) + 1) : points
}

/** What a repository needs that has none of it yet is brought before it grows old: here it would have to be thawed. */
function archived(point: PointSummary, here: readonly PointSummary[], thawed: ReadonlySet<string> | undefined): string | undefined {
  const archive = thawed?.has(point.id) ? undefined : archiveOf(point, here)
  return archive && `it is in ${archive}. To retrieve it: holdfast copy --retrieve`
}

const has = (points: readonly PointSummary[], id: string) => points.some((point) => point.id === id)

/** A proof of these depths looked at the objects where they are: that it failed is repaired by bringing them again. */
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
