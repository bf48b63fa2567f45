/** Which recovery point is meant where none is named. */
import type { PointSummary } from './records.ts'

/** For sort(): of points of one moment, which no two of a source are, the greater id is the newer. */
export function newestFirst(a: Pick<PointSummary, 'createdAt' | 'id'>, b: Pick<PointSummary, 'createdAt' | 'id'>): number {
  return Date.parse(b.createdAt) - Date.parse(a.createdAt) || (a.id < b.id ? 1 : -1)
}

/** Clocks of different machines may differ by this much before a time counts as wrong. */
const CLOCK_TOLERANCE_MS = 3_600_000

/** True if a clock that was ahead dated the recovery point. Its place in the order of backups is then unknown. `now` is in epoch milliseconds. */
export const isFutureDated = ({ createdAt }: Pick<PointSummary, 'createdAt'>, now: number): boolean =>
  Date.parse(createdAt) > now + CLOCK_TOLERANCE_MS

/** The newest; a copy that a restore took of what it replaced only where there is nothing else: it is what somebody wanted rid of. */
export function newestOf(points: readonly PointSummary[]): PointSummary | undefined {
  const sorted = [...points].sort(newestFirst)
  return sorted.find(({ kind }) => kind !== 'pre_restore') ?? sorted[0]
}

export interface Choice {
  id: string
  /** What whoever restores it has to know. */
  warnings: string[]
}

/**
 * Selects the newest recovery point without a failed verification, or the newest if all failed. The warnings name the newer
 * ones that were skipped. Recovery points dated after `now` (epoch milliseconds) rank last, because their real age is unknown.
 */
export function soundestOf(points: readonly PointSummary[], now = Number.POSITIVE_INFINITY): Choice | undefined {
  const regular = points.filter(({ kind }) => kind !== 'pre_restore')
  const isFuture = (point: PointSummary) => isFutureDated(point, now)
  const sorted = (regular.length > 0 ? regular : points).toSorted((a, b) => Number(isFuture(a)) - Number(isFuture(b)) || newestFirst(a, b))
  const at = sorted.findIndex((point) => objectionTo(point, points) === undefined)
  const chosen = sorted[Math.max(at, 0)]
  if (!chosen) return undefined
  const passedOver = sorted
    .slice(0, Math.max(at, 0))
    .map((point) => `${point.id} ${isFuture(chosen) ? '' : 'is newer, but '}was not used: ${objectionTo(point, points)}`)
  const future = sorted.find(isFuture)
  const wrongClock = future ? [`${future.id} is dated in the future. Check this machine's clock, and name a recovery point to be sure`] : []
  return { id: chosen.id, warnings: [...wrongClock, ...passedOver, ...warningsOf(chosen, points)] }
}

export function warningsOf(point: PointSummary, points: readonly PointSummary[]): string[] {
  const why = objectionTo(point, points)
  return [
    ...(why === undefined ? [] : [`${point.id}: ${why}`]),
    ...(point.kind === 'pre_restore' ? [`${point.id} is the safety backup of a restore`] : []),
  ]
}

/** Its own proof failed, or, where no restore of it was proved, that of one that it rests on. */
export function objectionTo({ proof, good, parents }: PointSummary, points: readonly PointSummary[]): string | undefined {
  if (proof?.ok === false) return `its verification (${proof.depth}) FAILED`
  if (good) return undefined
  const bad = findFailed(parents, points)
  return bad && `it needs ${bad.id}, whose verification FAILED`
}

/** Among these and what they need. Each is visited once: an incremental backup may name all before it, which doubles the paths. */
function findFailed(ids: readonly string[], points: readonly PointSummary[]): PointSummary | undefined {
  if (ids.length === 0 || !points.some(({ proof }) => proof?.ok === false)) return undefined
  const byId = new Map(points.map((point) => [point.id, point]))
  const needed = new Set(ids)
  for (const id of needed) {
    const point = byId.get(id)
    if (point?.proof?.ok === false) return point
    if (point && !point.good) for (const parent of point.parents) needed.add(parent)
  }
  return undefined
}

/** What an incremental backup builds on: the newest recovery point, unless it may be damaged. */
export function baseOfIncremental(points: readonly PointSummary[]): PointSummary | undefined {
  return unlessSuspect(points.toSorted(newestFirst)[0], points)
}

/**
 * What a dump shares objects with: the newest that needs no other. If dumps shared with the one before them, each would keep an
 * older one, and retention could delete none.
 */
export function baseOfDump(points: readonly PointSummary[]): PointSummary | undefined {
  const standalone = points.filter(({ kind, parents }) => kind !== 'pre_restore' && parents.length === 0)
  return unlessSuspect(standalone.sort(newestFirst)[0], points)
}

/** A verification that failed since the oldest of its objects was stored may have failed on that object. */
function unlessSuspect(base: PointSummary | undefined, points: readonly PointSummary[]): PointSummary | undefined {
  const owners = points.filter(({ id }) => id === base?.id || base?.parents.includes(id))
  const since = Math.min(...owners.map(({ createdAt }) => Date.parse(createdAt)))
  return points.some(({ proof, createdAt }) => proof?.ok === false && Date.parse(createdAt) >= since) ? undefined : base
}
