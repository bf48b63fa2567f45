/**
 * The shrink guard: detects that a source lost much of its data, and protects one earlier recovery point until a person accepts it.
 *
 * The state is part of the manifests, so it is published atomically with a backup and reaches replicas with it. Each new manifest
 * repeats the unaccepted shrink and the last acceptance, so pruning older recovery points changes neither.
 */
import { type PointSelection, isFutureDated, newestFirst, describeVerificationFailure, selectDefaultPoint } from './select-point.ts'
import { formatBytes } from './format.ts'
import type { Manifest, PointSummary, Shrink } from './records.ts'

const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** A recovery point that is older than this is not used as the reference from one day earlier. */
const MAX_REFERENCE_AGE_MS = 36 * HOUR_MS
/** A recovery point with this fraction of the day's largest size is complete enough to be held instead of the largest. */
const NEARLY_COMPLETE = 0.9
/** A smaller loss is noise, for which retention keeps no additional recovery point. */
const MIN_DECLINE = 0.01

type MeasuredPoint = Pick<PointSummary, 'id' | 'kind' | 'driver' | 'label' | 'createdAt' | 'sizeBytes' | 'counts'>
type Loss = Pick<Shrink, 'measure' | 'before' | 'after'> & { reference: PointSummary; fraction: number }

/** Converts the setting `shrinkThreshold` (`50%` or `off`) to a fraction. Returns undefined if the guard is disabled. */
export const parseShrinkThreshold = (setting: string): number | undefined =>
  setting === 'off' ? undefined : Number.parseInt(setting, 10) / 100

/**
 * Returns the shrink guard's fields for the manifest of a new recovery point.
 *
 * @param points - The published recovery points of the same source, in any order.
 * @param threshold - A loss of more than this fraction (0 to 1) is a shrink. If undefined, no new shrink is detected.
 */
export function checkShrink(
  point: MeasuredPoint,
  points: readonly PointSummary[],
  threshold: number | undefined,
): Pick<Manifest, 'shrink' | 'shrinkAcceptedUpTo'> {
  // A safety backup contains the state that a person is about to replace, often because it was emptied.
  const isChecked = threshold !== undefined && point.kind !== 'pre_restore'
  const shrink = findUnacceptedShrink(points) ?? (isChecked ? detectShrink(point, points, threshold) : undefined)
  return { shrink, shrinkAcceptedUpTo: findLastAcceptance(points) }
}

/** Returns the oldest unaccepted shrink, if any. `points` are the recovery points of one source, in any order. */
export function findUnacceptedShrink(points: readonly PointSummary[]): Shrink | undefined {
  const accepted = findLastAcceptance(points)
  return points
    .flatMap(({ shrink }) => (shrink && (accepted === undefined || Date.parse(shrink.at) > Date.parse(accepted)) ? [shrink] : []))
    .sort((a, b) => Date.parse(a.at) - Date.parse(b.at))[0]
}

/**
 * Returns the recovery point that an unaccepted shrink holds. `points` belong to one source in one repository. If a replica repository
 * lacks the recovery point that the shrink names, its newest recovery point from before the shrink is held.
 */
export function findShrinkHold(points: readonly PointSummary[]): PointSummary | undefined {
  const shrink = findUnacceptedShrink(points)
  if (!shrink) return undefined
  const earlier = withoutSafetyBackups(points).filter(({ createdAt }) => Date.parse(createdAt) < Date.parse(shrink.at))
  return points.find(({ id }) => id === shrink.heldId) ?? earlier[0]
}

/**
 * Returns the largest recovery point of the last day if the source is smaller now. Retention keeps it: with frequent backups and a
 * small `keepLast`, a gradual loss would otherwise delete its own reference before it reaches the threshold.
 *
 * While a shrink is unaccepted, no second one is detected. All recovery points since that shrink are then compared, whatever their age.
 */
export function findDeclineReference(points: readonly PointSummary[]): PointSummary | undefined {
  const [newest, ...earlier] = withoutSafetyBackups(points)
  if (!newest) return undefined
  const shrink = findUnacceptedShrink(points)
  const references = shrink
    ? earlier.filter((other) => isComparable(other, newest) && Date.parse(other.createdAt) >= Date.parse(shrink.at))
    : selectReferences(newest, points).filter((other) => ageMs(other, newest) <= MAX_REFERENCE_AGE_MS)
  // If the source is empty, every loss is total, and only the amount tells the references apart.
  return listLosses(newest, references)
    .filter(({ fraction }) => fraction > MIN_DECLINE)
    .sort((a, b) => b.fraction - a.fraction || b.before - a.before)[0]?.reference
}

/**
 * Returns a further loss of more than `threshold` (0 to 1) between an unaccepted shrink and the newest backup. It raised no incident
 * of its own, so the person who accepts the first shrink may not know of it. `heldId` is the largest backup before that loss.
 */
export function findSecondShrink(points: readonly PointSummary[], threshold: number): Shrink | undefined {
  const [newest] = withoutSafetyBackups(points)
  const reference = findUnacceptedShrink(points) && findDeclineReference(points)
  const [loss] = newest && reference ? listLosses(newest, [reference]) : []
  if (!newest || !loss || loss.fraction <= threshold) return undefined
  const { measure, before, after } = loss
  return { id: newest.id, at: newest.createdAt, heldId: loss.reference.id, measure, before, after }
}

/** Returns the loss and the held recovery point as text without a final period. */
export function describeShrink({ measure, before, after, id, heldId }: Shrink): string {
  const amounts = measure === 'bytes' ? `${formatBytes(before)} to ${formatBytes(after)}` : `${before} to ${after} ${measure}`
  return `The source shrank from ${amounts} in ${id}. ${heldId} is held until you accept the change`
}

/** Returns the command that accepts the shrink and releases its hold. */
export const acceptShrinkCommand = (source: string, { heldId }: Shrink): string =>
  `holdfast point accept-shrink ${source} ${heldId} --reason "…"`

/** Returns the description followed by the commands to accept and to restore, for output that has no separate field for a command. */
export const shrinkWarning = (source: string, shrink: Shrink): string =>
  `${describeShrink(shrink)}: ${acceptShrinkCommand(source, shrink)}. If the loss was an accident: holdfast restore ${source} ${shrink.heldId}`

/**
 * Selects the recovery point for a restore that names none, with a warning if it was taken after an unaccepted shrink.
 * `now` is in epoch milliseconds.
 */
export function chooseForRestore(points: readonly PointSummary[], now: number): PointSelection | undefined {
  const choice = selectDefaultPoint(points, now)
  const shrink = findUnacceptedShrink(points)
  const chosen = points.find(({ id }) => id === choice?.id)
  if (!choice || !shrink || !chosen || Date.parse(chosen.createdAt) < Date.parse(shrink.at)) return choice
  const { id: heldId = shrink.heldId } = findShrinkHold(points) ?? {}
  const warning = `${choice.id} was taken after the source shrank. If that loss was an accident: holdfast restore ${chosen.source} ${heldId}`
  return { ...choice, warnings: [...choice.warnings, warning] }
}

function detectShrink(point: MeasuredPoint, points: readonly PointSummary[], threshold: number): Shrink | undefined {
  const losses = listLosses(point, selectReferences(point, points)).filter(({ fraction }) => fraction > threshold)
  const [worst] = losses
  if (!worst) return undefined
  const comparable = losses.filter(({ measure }) => measure === worst.measure)
  const largest = Math.max(...comparable.map(({ before }) => before))
  // The previous backup has the latest writes, but it may have been taken while the data was being deleted.
  const complete = comparable
    .filter(({ before }) => before >= largest * NEARLY_COMPLETE)
    .sort((a, b) => newestFirst(a.reference, b.reference))
  const { reference, measure, before, after } =
    complete.find((loss) => describeVerificationFailure(loss.reference, points) === undefined) ?? complete[0] ?? worst
  return { id: point.id, at: point.createdAt, heldId: reference.id, measure, before, after }
}

/** Compares every measure that both recovery points have. Returns the largest loss first; among equal ones, the newest reference. */
function listLosses(point: MeasuredPoint, references: readonly PointSummary[]): Loss[] {
  const current = measuresOf(point)
  return references
    .flatMap((reference) =>
      Object.entries(measuresOf(reference)).flatMap(([measure, before]) => {
        const after = current[measure]
        return after !== undefined && after < before ? [{ reference, measure, before, after, fraction: (before - after) / before }] : []
      }),
    )
    .sort((a, b) => b.fraction - a.fraction)
}

/** Selects the previous backup, the backup from one day earlier, and all between them, newest first. Ignores those before an acceptance. */
function selectReferences(point: MeasuredPoint, points: readonly PointSummary[]): PointSummary[] {
  const since = findLastAcceptance(points)
  const earlier = withoutSafetyBackups(points)
    .filter((other) => other.id !== point.id && isComparable(other, point) && !isFutureDated(other, Date.parse(point.createdAt)))
    .filter(({ createdAt }) => since === undefined || Date.parse(createdAt) >= Date.parse(since))
  const dayAgo = earlier.find((other) => ageMs(other, point) >= DAY_MS && ageMs(other, point) <= MAX_REFERENCE_AGE_MS)
  return earlier.filter((other, index) => index === 0 || other === dayAgo || ageMs(other, point) < DAY_MS)
}

/** Drivers and engines measure sizes differently. Only the recovery points of pgBackRest have a label. */
const isComparable = (a: MeasuredPoint, b: MeasuredPoint): boolean =>
  a.driver === b.driver && (a.label === undefined) === (b.label === undefined)

const ageMs = (earlier: MeasuredPoint, later: MeasuredPoint): number => Date.parse(later.createdAt) - Date.parse(earlier.createdAt)

const measuresOf = ({ counts, sizeBytes }: MeasuredPoint): Record<string, number> => ({ ...counts, bytes: sizeBytes })

const withoutSafetyBackups = (points: readonly PointSummary[]): PointSummary[] =>
  points.filter(({ kind }) => kind !== 'pre_restore').sort(newestFirst)

function findLastAcceptance(points: readonly PointSummary[]): string | undefined {
  return points.flatMap(({ shrinkAcceptedUpTo }) => shrinkAcceptedUpTo ?? []).sort((a, b) => Date.parse(b) - Date.parse(a))[0]
}
