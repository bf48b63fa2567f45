/** Looks up recovery points by ID, for rules that are applied to each recovery point of a long list. */
import type { PointSummary } from '../records/schemas.ts'

const indexes = new WeakMap<readonly PointSummary[], ReadonlyMap<string, PointSummary>>()

/**
 * Returns the recovery points of one source by ID. The result is cached for the array, which the caller must not change
 * afterwards.
 */
export function indexPoints(points: readonly PointSummary[]): ReadonlyMap<string, PointSummary> {
  const index = indexes.get(points) ?? new Map(points.map((point) => [point.id, point]))
  indexes.set(points, index)
  return index
}

/** Maps the ID of each parent to the IDs of the recovery points that name it, in the order of `points`. */
export function listDependents(points: readonly Pick<PointSummary, 'id' | 'parents'>[]): Map<string, string[]> {
  const dependents = new Map<string, string[]>()
  for (const { id, parents } of points)
    for (const parent of parents) {
      if (!dependents.has(parent)) dependents.set(parent, [])
      dependents.get(parent)?.push(id)
    }
  return dependents
}
