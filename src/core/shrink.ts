/**
 * Protects backups after a possible data loss. If a source's size drops sharply between backups (a shrink), one backup from before the drop
 * is protected from deletion until an operator accepts the drop as intended.
 *
 * This state is stored in each backup's manifest (metadata file), so it is saved and replicated together with the backup. Every new
 * manifest copies the state from earlier ones, so deleting old backups does not lose it.
 */
import { type PointSelection, isFutureDated, newestFirst, selectDefaultPoint } from './select-point.ts'
import { describeVerificationFailure } from './verification-failures.ts'
import { formatBytes } from './format.ts'
import type { Manifest, PointSummary, Shrink } from './records.ts'

const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** A new backup's size is compared with a backup from the previous day. That earlier backup must be between 24 hours and this age. */
const MAX_REFERENCE_AGE_MS = 36 * HOUR_MS
/**
 * A backup counts as complete if it has at least this fraction of the largest recent backup's size. After a large drop in a source's size,
 * the newest complete backup is protected from deletion.
 */
const NEARLY_COMPLETE = 0.9
/**
 * The smallest decrease in a source's size, as a fraction, that is not ignored as normal fluctuation. After a larger decrease, retention
 * keeps an earlier backup for later size comparisons.
 */
const MIN_DECLINE = 0.01

type MeasuredPoint = Pick<PointSummary, 'id' | 'kind' | 'driver' | 'label' | 'createdAt' | 'sizeBytes' | 'counts'>
type Loss = Pick<Shrink, 'unit' | 'before' | 'after'> & { reference: PointSummary; fraction: number }

/** Converts the setting `shrinkThreshold`, such as `50%`, to a fraction. Returns undefined for `off`. */
export const parseShrinkThreshold = (setting: string): number | undefined =>
  setting === 'off' ? undefined : Number.parseInt(setting, 10) / 100

/**
 * Checks whether a new recovery point is much smaller than earlier ones (a shrink), and returns the manifest fields that record the result.
 *
 * @param points - The published recovery points of the same source, in any order.
 * @param threshold - A loss of more than this fraction (0 to 1) is a shrink. If undefined, no new shrink is detected.
 */
export function checkShrink(
  point: MeasuredPoint,
  points: readonly PointSummary[],
  threshold: number | undefined,
): Pick<Manifest, 'shrink' | 'shrinkAcceptedUpTo'> {
  // Do not check the safety backup before a restore: the user is about to replace that data, often because it was deleted.
  const isChecked = threshold !== undefined && point.kind !== 'pre_restore'
  const shrink = findUnacceptedShrink(points) ?? (isChecked ? detectShrink(point, points, threshold) : undefined)
  return { shrink, shrinkAcceptedUpTo: findLastAcceptance(points) }
}

/**
 * Returns the oldest shrink (a large drop in a source's size) that no person has accepted yet, if any. `points` are the recovery points of
 * one source, in any order.
 */
export function findUnacceptedShrink(points: readonly PointSummary[]): Shrink | undefined {
  const accepted = findLastAcceptance(points)
  return points
    .flatMap(({ shrink }) => (shrink && (accepted === undefined || Date.parse(shrink.at) > Date.parse(accepted)) ? [shrink] : []))
    .sort((a, b) => Date.parse(a.at) - Date.parse(b.at))[0]
}

/**
 * Returns the backup that is protected from deletion after a large drop in a source's size, until an operator accepts the drop. `points`
 * are the backups of one source in one repository. If the protected backup was never copied to that repository, returns the newest backup
 * from before the drop instead.
 */
export function findShrinkHold(points: readonly PointSummary[]): PointSummary | undefined {
  const shrink = findUnacceptedShrink(points)
  if (!shrink) return undefined
  const earlier = withoutSafetyBackups(points).filter(({ createdAt }) => Date.parse(createdAt) < Date.parse(shrink.at))
  return points.find(({ id }) => id === shrink.heldId) ?? earlier[0]
}

/**
 * Returns the largest backup of about the last day, or undefined if the newest backup is nearly as large. Retention keeps the returned
 * backup for later size comparisons, because a gradual data loss is too small to detect between consecutive backups.
 *
 * While a large drop in size awaits an operator's acceptance, searches all backups since the drop instead of the last day.
 */
export function findDeclineReference(points: readonly PointSummary[]): PointSummary | undefined {
  const [newest, ...earlier] = withoutSafetyBackups(points)
  if (!newest) return undefined
  const shrink = findUnacceptedShrink(points)
  const references = shrink
    ? earlier.filter((other) => isComparable(other, newest) && Date.parse(other.createdAt) >= Date.parse(shrink.at))
    : selectReferences(newest, points).filter((other) => ageMs(other, newest) <= MAX_REFERENCE_AGE_MS)
  // If the source is now empty, it lost 100% relative to every earlier backup, so the largest earlier size breaks the tie.
  return listLosses(newest, references)
    .filter(({ fraction }) => fraction > MIN_DECLINE)
    .sort((a, b) => b.fraction - a.fraction || b.before - a.before)[0]?.reference
}

/**
 * Detects a second large drop in a source's size while an operator has not yet accepted the first drop as intended. A second drop raises no
 * alert, so the operator must be told about it when accepting the first.
 *
 * @param threshold - The fraction (0 to 1) of the size that must be lost to count as a drop.
 * @returns The second drop, if any. Its `heldId` identifies the largest backup between the two drops.
 */
export function findSecondShrink(points: readonly PointSummary[], threshold: number): Shrink | undefined {
  const [newest] = withoutSafetyBackups(points)
  const reference = findUnacceptedShrink(points) && findDeclineReference(points)
  const [loss] = newest && reference ? listLosses(newest, [reference]) : []
  if (!newest || !loss || loss.fraction <= threshold) return undefined
  const { unit, before, after } = loss
  return { id: newest.id, at: newest.createdAt, heldId: loss.reference.id, unit, before, after }
}

/**
 * Returns a message that states how much a source shrank, and which earlier backup is protected from deletion until an operator accepts the
 * change. The message has no final period.
 */
export function describeShrink({ unit, before, after, id, heldId }: Shrink): string {
  const amounts = unit === 'bytes' ? `${formatBytes(before)} to ${formatBytes(after)}` : `${before} to ${after} ${unit}`
  return `The source shrank from ${amounts} in ${id}. ${heldId} is held until you accept the change`
}

/**
 * Returns the CLI command with which an operator confirms that a large drop in a source's size was intended. Until then, a backup from
 * before the drop is protected from deletion.
 */
export const acceptShrinkCommand = (source: string, { heldId }: Shrink): string =>
  `holdfast point accept-shrink ${source} ${heldId} --reason "…"`

/** Returns the warning that a source shrank, including the commands to accept the change and to restore the earlier data. */
export const shrinkWarning = (source: string, shrink: Shrink): string =>
  `${describeShrink(shrink)}: ${acceptShrinkCommand(source, shrink)}. If the loss was an accident: holdfast restore ${source} ${shrink.heldId}`

/**
 * Selects the recovery point to restore if the user names none. Adds a warning if that backup was taken after a large drop in the source's
 * size that no operator has confirmed as intended, because the backup may lack data. `now` is in epoch milliseconds.
 */
export function chooseForRestore(points: readonly PointSummary[], now: number): PointSelection | undefined {
  const shrink = findUnacceptedShrink(points)
  const choice = shrink ? selectNonEmptyPoint(points, now, shrink) : selectDefaultPoint(points, now)
  const chosen = points.find(({ id }) => id === choice?.id)
  if (!choice || !shrink || !chosen || Date.parse(chosen.createdAt) < Date.parse(shrink.at)) return choice
  const { id: heldId = shrink.heldId } = findShrinkHold(points) ?? {}
  const message = `${choice.id} was taken after the source shrank. If that loss was an accident: holdfast restore ${chosen.source} ${heldId}`
  return { ...choice, warnings: [...choice.warnings, { id: 'source-shrank', message }] }
}

/** Like `selectDefaultPoint`, but skips the backups without tables since a shrink: somebody has dropped and recreated the database. */
function selectNonEmptyPoint(points: readonly PointSummary[], now: number, shrink: Shrink): PointSelection | undefined {
  const usual = selectDefaultPoint(points, now)
  const kept = points.filter(({ isEmpty, createdAt }) => !isEmpty || Date.parse(createdAt) < Date.parse(shrink.at))
  const choice = selectDefaultPoint(kept, now)
  if (!usual || !choice || kept.some(({ id }) => id === usual.id)) return usual
  const message = `${usual.id} is newer, but was not used: it has no tables, and nobody has accepted that the source shrank`
  return { ...choice, warnings: [{ id: 'point-choice', message }, ...choice.warnings] }
}

function detectShrink(point: MeasuredPoint, points: readonly PointSummary[], threshold: number): Shrink | undefined {
  const losses = listLosses(point, selectReferences(point, points)).filter(({ fraction }) => fraction > threshold)
  const [worst] = losses
  if (!worst) return undefined
  const comparable = losses.filter(({ unit }) => unit === worst.unit)
  const largest = Math.max(...comparable.map(({ before }) => before))
  // The previous backup has the latest writes, but it may have been taken while the data was being deleted.
  const complete = comparable
    .filter(({ before }) => before >= largest * NEARLY_COMPLETE)
    .sort((a, b) => newestFirst(a.reference, b.reference))
  const { reference, unit, before, after } =
    complete.find((loss) => describeVerificationFailure(loss.reference, points) === undefined) ?? complete[0] ?? worst
  return { id: point.id, at: point.createdAt, heldId: reference.id, unit, before, after }
}

/**
 * Lists the decreases in size from the earlier backups `references` to the backup `point`, largest relative decrease first. Each entry
 * compares one earlier backup in one unit, such as bytes or rows.
 */
function listLosses(point: MeasuredPoint, references: readonly PointSummary[]): Loss[] {
  const current = getSizesByUnit(point)
  return references
    .flatMap((reference) =>
      Object.entries(getSizesByUnit(reference)).flatMap(([unit, before]) => {
        const after = current[unit]
        return after !== undefined && after < before ? [{ reference, unit, before, after, fraction: (before - after) / before }] : []
      }),
    )
    .sort((a, b) => b.fraction - a.fraction)
}

/**
 * Selects the backups to compare a new backup's size with, newest first: the previous backup, the backup from one day earlier, and all
 * backups between them. Ignores backups from before a person last accepted a smaller size.
 */
function selectReferences(point: MeasuredPoint, points: readonly PointSummary[]): PointSummary[] {
  const since = findLastAcceptance(points)
  const earlier = withoutSafetyBackups(points)
    .filter((other) => other.id !== point.id && isComparable(other, point) && !isFutureDated(other, Date.parse(point.createdAt)))
    .filter(({ createdAt }) => since === undefined || Date.parse(createdAt) >= Date.parse(since))
  const dayAgo = earlier.find((other) => ageMs(other, point) >= DAY_MS && ageMs(other, point) <= MAX_REFERENCE_AGE_MS)
  return earlier.filter((other, index) => index === 0 || other === dayAgo || ageMs(other, point) < DAY_MS)
}

/**
 * Returns true if two backups were made by the same driver and tool, so that their sizes are comparable. `label` distinguishes the tools:
 * only pgBackRest backups have a label.
 */
const isComparable = (a: MeasuredPoint, b: MeasuredPoint): boolean =>
  a.driver === b.driver && (a.label === undefined) === (b.label === undefined)

const ageMs = (earlier: MeasuredPoint, later: MeasuredPoint): number => Date.parse(later.createdAt) - Date.parse(earlier.createdAt)

const getSizesByUnit = ({ counts, sizeBytes }: MeasuredPoint): Record<string, number> => ({ ...counts, bytes: sizeBytes })

const withoutSafetyBackups = (points: readonly PointSummary[]): PointSummary[] =>
  points.filter(({ kind }) => kind !== 'pre_restore').sort(newestFirst)

function findLastAcceptance(points: readonly PointSummary[]): string | undefined {
  return points.flatMap(({ shrinkAcceptedUpTo }) => shrinkAcceptedUpTo ?? []).sort((a, b) => Date.parse(b) - Date.parse(a))[0]
}
