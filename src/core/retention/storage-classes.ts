/**
 * S3 storage classes, and the plan for moving old recovery points between them. `STORAGE_CLASSES` lists the possible
 * targets, most expensive first.
 */
import { indexPoints, listDependents } from '../points/point-index.ts'
import { parseDurationSeconds } from '../format.ts'
import type { PointKind } from '../points/ids.ts'
import { newestFirst } from '../points/selection-rules.ts'
import type { PointSummary } from '../records/schemas.ts'
import { isAbandonedPoint } from '../points/forked-history.ts'

export const STORAGE_CLASSES = ['STANDARD_IA', 'ONEZONE_IA', 'GLACIER_IR', 'GLACIER', 'DEEP_ARCHIVE'] as const
export type StorageClass = (typeof STORAGE_CLASSES)[number]

/** The access tier of Azure Blob Storage whose blobs are offline. */
export const AZURE_ARCHIVE_TIER = 'Archive'
/** Storage classes whose objects must be retrieved, which can take hours, before they can be read. */
const ARCHIVE_CLASSES: readonly (string | undefined)[] = ['GLACIER', 'DEEP_ARCHIVE', AZURE_ARCHIVE_TIER]
/** True for GLACIER, DEEP_ARCHIVE and Azure's archive tier, whose objects must be retrieved before they can be read. */
export const isArchiveClass = (storageClass: string | undefined): boolean => ARCHIVE_CLASSES.includes(storageClass)

/** A rule that moves old recovery points to another storage class. */
export interface Transition {
  /** The minimum age of the recovery points to move, such as `90d`. */
  after: string
  storageClass: StorageClass
  /** Limits the rule to these kinds of recovery points. */
  kinds?: readonly PointKind[]
}

/** The storage class transitions to perform now, and the postponed transitions. */
export interface TransitionPlan {
  /**
   * The recovery points to move and their new storage classes. Sorted newest first, so an incremental backup moves
   * before its base.
   */
  transitions: { id: string; storageClass: StorageClass }[]
  /**
   * Recovery points that are due for a storage class such as GLACIER, but are not moved because they must stay
   * immediately readable.
   */
  skippedTransitions: { id: string; reason: string }[]
}

/**
 * Decides which recovery points of one source to move to a cheaper S3 storage class.
 *
 * Archive classes such as GLACIER take hours to read, so these recovery points are not archived:
 * - the newest recovery point of each kind of backup
 * - the newest verified recovery point
 * - any recovery point on which an unarchived recovery point depends
 * - all recovery points, if `healthy` is false because a verification of the source failed
 */
export function planTransitions(
  points: readonly PointSummary[],
  transitions: readonly Transition[],
  now: Date,
  { healthy }: { healthy: boolean },
): TransitionPlan {
  const plan: TransitionPlan = { transitions: [], skippedTransitions: [] }
  const sorted = [...points].sort(newestFirst)
  const archived = new Set(sorted.filter(isArchived).map(({ id }) => id))
  const findReasonToStayReadable = createReadabilityCheck(sorted, archived)
  for (const point of sorted) {
    const { id } = point
    const to = selectTargetClass(point, transitions, now)
    if (to === undefined || !needsTransition(point, to)) continue
    if (isArchiveClass(to)) {
      const reason = healthy ? findReasonToStayReadable(point) : 'a verification of the source failed'
      if (reason !== undefined) {
        plan.skippedTransitions.push({ id, reason })
        continue
      }
      archived.add(id)
    }
    // A delta without changes has no objects of its own to move.
    if (point.storedBytes > 0) plan.transitions.push({ id, storageClass: to })
  }
  return plan
}

/**
 * Returns the storage class that a recovery point is due for. If several rules match, the rule with the greatest
 * minimum age applies.
 */
function selectTargetClass(
  { kind, createdAt }: PointSummary,
  transitions: readonly Transition[],
  now: Date,
): StorageClass | undefined {
  const age = (now.getTime() - Date.parse(createdAt)) / 1000
  return transitions
    .filter(({ kinds, after }) => (!kinds || kinds.includes(kind)) && age >= parseDurationSeconds(after))
    .sort((a, b) => parseDurationSeconds(a.after) - parseDurationSeconds(b.after))
    .at(-1)?.storageClass
}

/**
 * Returns true if some artifacts of the recovery point are not in the target storage class yet, for example after an
 * interrupted run. Ignores artifacts in an archive storage class, which are never moved.
 */
const needsTransition = ({ storageClasses = ['STANDARD'] }: PointSummary, to: StorageClass): boolean =>
  storageClasses.some((current) => current !== to && !isArchiveClass(current))

const isArchived = ({ storageClasses = [] }: PointSummary): boolean => storageClasses.some(isArchiveClass)

/** Returns a function that says why a recovery point must not be archived. `archived` may grow between its calls. */
function createReadabilityCheck(sorted: readonly PointSummary[], archived: ReadonlySet<string>) {
  const reasons = new Map<PointSummary | undefined, string>()
  for (const history of [sorted.filter((point) => !isAbandonedPoint(point)), sorted]) {
    reasons.set(
      history.find(({ verified }) => verified),
      'it is the newest verified recovery point',
    )
    for (const [kind, [newest]] of Map.groupBy(history, ({ kind }) => kind))
      reasons.set(newest, `it is the newest of kind ${kind}`)
  }
  let dependents: ReadonlyMap<string, string[]> | undefined
  return (point: PointSummary): string | undefined => {
    dependents ??= listDependents(sorted)
    const dependent = dependents.get(point.id)?.find((id) => !archived.has(id))
    return reasons.get(point) ?? (dependent && `${dependent} needs it`)
  }
}

/**
 * Returns the archive storage class, such as GLACIER, of a recovery point or one of its direct dependencies. Returns
 * undefined if all the data is readable without retrieval.
 */
export function findArchiveClass(
  { storageClasses = [], parents }: PointSummary,
  points: readonly PointSummary[],
): string | undefined {
  const needed = parents.flatMap((id) => indexPoints(points).get(id)?.storageClasses ?? [])
  return [...storageClasses, ...needed].find(isArchiveClass)
}
