/** Finds the backups that cannot be restored from a repository, because a backup that they build on is missing there. */
import type { PointSummary } from '../records/schemas.ts'
import { listDependents } from './point-index.ts'

/**
 * Sets `missingParent` on each recovery point that needs a missing one, directly or through others. Such a recovery
 * point does not count as verified, whatever its records say.
 *
 * @param points - All recovery points of one source in one repository.
 * @param unreadable - The IDs whose manifests exist, but cannot be used. They do not count as missing, because a
 *   restore reads only their data.
 */
export function markMissingParents(points: readonly PointSummary[], unreadable: readonly string[]): PointSummary[] {
  const present = new Set([...points.map(({ id }) => id), ...unreadable])
  const dependents = listDependents(points)
  const causes = new Map([...dependents.keys()].flatMap((id) => (present.has(id) ? [] : [[id, id] as const])))

  // The iteration also visits the entries that it adds.
  for (const [id, cause] of causes)
    for (const dependent of dependents.get(id) ?? []) if (!causes.has(dependent)) causes.set(dependent, cause)
  return points.map((point) => {
    const missingParent = causes.get(point.id)
    if (missingParent === undefined) return point
    return {
      ...point,
      missingParent,
      verified: false,
      applied: point.applied && { ...point.applied, isVerified: false },
    }
  })
}

/** Returns true unless a backup that the recovery point builds on is missing from its repository. */
export const hasCompleteChain = ({ missingParent }: PointSummary): boolean => missingParent === undefined

/**
 * Returns true if a point-in-time recovery may start from this base backup. pgBackRest has its own list of backups, and
 * may still have a parent whose manifest is missing.
 */
export const canStartReplay = (point: PointSummary): boolean => hasCompleteChain(point) || point.label !== undefined
