/**
 * Protects backups after a possible data loss. If a source's size drops sharply between backups (a shrink), one backup
 * from before the drop is protected from deletion until an operator accepts the drop as intended.
 *
 * This state is stored in each backup's manifest (metadata file), so it is saved and replicated together with the
 * backup. Every new manifest copies the state from earlier ones, so deleting old backups does not lose it.
 */
import { type PointSelection, isFutureDated, newestFirst, selectDefaultPoint } from '../points/selection-rules.ts'
import { describeVerificationFailure } from '../points/verification-failures.ts'
import { formatBytes, formatList } from '../format.ts'
import { isAbandonedPoint } from '../points/forked-history.ts'
import type { Manifest, PointSummary, Shrink, TableShrink } from '../records/schemas.ts'
import { listRepairs, warnIfLacksRepair } from '../points/repairs.ts'
import { formatTableRestoreCommand } from '../shell.ts'
import type { RowCounts } from '../points/table-history.ts'
import {
  describeTableLoss,
  listTableShrinks,
  NEARLY_COMPLETE,
  selectHoldingShrinks,
  TABLE_HOLDS,
} from './table-shrinks.ts'
import { toWarnings, type Warning } from '../warnings.ts'
import { listHoldingChanges } from './table-changes.ts'
import { isRegularBackup } from '../points/ids.ts'

const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/**
 * A new backup's size is compared with a backup from the previous day. That earlier backup must be between 24 hours and
 * this age.
 */
const MAX_REFERENCE_AGE_MS = 36 * HOUR_MS
/**
 * The smallest decrease in a source's size, as a fraction, that is not ignored as normal fluctuation. After a larger
 * decrease, retention keeps an earlier backup for later size comparisons.
 */
const MIN_DECLINE = 0.01

export type MeasuredPoint = Pick<
  PointSummary,
  'id' | 'kind' | 'driver' | 'label' | 'createdAt' | 'sizeBytes' | 'counts'
>
type Loss = Pick<Shrink, 'unit' | 'before' | 'after'> & { reference: PointSummary; fraction: number }

/** Converts the setting `shrinkThreshold`, such as `50%`, to a fraction. Returns undefined for `off`. */
export const parseShrinkThreshold = (setting: string): number | undefined =>
  setting === 'off' ? undefined : Number.parseInt(setting, 10) / 100

/**
 * Checks whether a new recovery point is much smaller than earlier ones (a shrink), and returns the manifest fields
 * that record the result.
 *
 * @param points - The published recovery points of the same source, in any order.
 * @param threshold - A loss of more than this fraction (0 to 1) is a shrink. If undefined, no new shrink is detected.
 */
export function checkShrink(
  point: MeasuredPoint,
  points: readonly PointSummary[],
  threshold: number | undefined,
  tables?: TableFindings,
): Pick<Manifest, 'shrink' | 'shrinkAcceptedUpTo'> {
  const open = findUnacceptedShrink(points)
  if (open && !isRepaired(open, point, points, tables))
    return { shrink: open, shrinkAcceptedUpTo: findLastAcceptance(points) }

  // Do not check the safety backup before a restore: the user is about to replace that data, often because it was
  // deleted.
  const isChecked = threshold !== undefined && isRegularBackup(point)
  const ofSource = isChecked && !open ? detectShrink(point, points, threshold) : undefined

  // A table that shrank during an earlier alarm raises its own when that one ends.
  const table = selectHoldingShrinks(tables?.shrinks ?? []).find(({ verdict }) => verdict === 'unusual')
  const shrink = ofSource ?? (table && { ...toShrink(table), at: point.createdAt })
  return {
    shrink: shrink && { ...shrink, tables: listTablesToRestore(shrink, tables) },
    shrinkAcceptedUpTo: open?.at ?? findLastAcceptance(points),
  }
}

/** The tables of a new backup, and the result of `watchTables`. */
export interface TableFindings {
  rows: RowCounts
  shrinks: readonly TableShrink[]
}

/** Lists the tables that shrank in the same backup. A cascade empties several, and a copy-back needs them all. */
function listTablesToRestore({ id }: Shrink, findings: TableFindings | undefined): string[] | undefined {
  const tables = findings?.shrinks.flatMap((shrink) =>
    shrink.id === id && !shrink.isClosed && shrink.verdict !== 'repeated' ? shrink.table : [],
  )
  // A database that was created again has lost more than its tables.
  return tables?.length && tables.length <= TABLE_HOLDS.tables && findings?.rows.size ? tables : undefined
}

const toShrink = ({ verdict: _verdict, isClosed: _isClosed, ...shrink }: TableShrink): Shrink => ({
  ...shrink,
  unit: 'rows',
})

/**
 * Returns true if the data is back after a repair. The size alone does not show that, because new data may have
 * replaced the lost data.
 */
function isRepaired(
  { at, table, unit, before }: Shrink,
  point: MeasuredPoint,
  points: readonly PointSummary[],
  tables?: TableFindings,
) {
  const followsRepair =
    point.kind === 'post_restore' || listRepairs(points).some((repair) => Date.parse(repair.at) > Date.parse(at))
  const size = table === undefined ? getSizesByUnit(point)[unit] : tables?.rows.get(table)
  return followsRepair && isRegularBackup(point) && size !== undefined && size >= before * NEARLY_COMPLETE
}

/**
 * Returns the oldest shrink (a large drop in a source's size) that no person has accepted yet, if any. `points` are the
 * recovery points of one source, in any order. A restore in place of an earlier backup ends a shrink.
 */
export function findUnacceptedShrink(points: readonly PointSummary[]): Shrink | undefined {
  const accepted = findLastAcceptance(points)
  return listCurrentBackups(points)
    .flatMap(({ shrink }) =>
      shrink && (accepted === undefined || Date.parse(shrink.at) > Date.parse(accepted)) ? [shrink] : [],
    )
    .sort((a, b) => Date.parse(a.at) - Date.parse(b.at))[0]
}

/**
 * Returns the backup that is protected from deletion after a large drop in a source's size, until an operator accepts
 * the drop. `points` are the backups of one source in one repository. If the protected backup was never copied to that
 * repository, returns the newest backup from before the drop instead.
 */
export function findShrinkHold(points: readonly PointSummary[]): PointSummary | undefined {
  const shrink = findUnacceptedShrink(points)
  if (!shrink) return undefined
  const earlier = listCurrentBackups(points).filter(({ createdAt }) => Date.parse(createdAt) < Date.parse(shrink.at))
  return points.find(({ id }) => id === shrink.heldId) ?? earlier[0]
}

/** Returns the backups of one source in one repository that are held for a shrink or an unusual change. */
export function listShrinkHolds(points: readonly PointSummary[]): PointSummary[] {
  const marks = [...listTableShrinks(points), ...listHoldingChanges(points)]
  const ids = [findShrinkHold(points)?.id, ...marks.map(({ heldId }) => heldId)]
  return points.filter(({ id }) => ids.includes(id))
}

/** Returns the shrunken tables that hold a backup, except for the table that is the subject of the alarm. */
export function listOtherTableShrinks(points: readonly PointSummary[]): TableShrink[] {
  const alarm = findUnacceptedShrink(points)
  return listTableShrinks(points).filter(({ table, id }) => table !== alarm?.table || id !== alarm.id)
}

/**
 * Returns the largest backup of about the last day, or undefined if the newest backup is nearly as large. Retention
 * keeps the returned backup for later size comparisons, because a gradual data loss is too small to detect between
 * consecutive backups.
 *
 * While a large drop in size awaits an operator's acceptance, searches all backups since the drop instead of the last
 * day.
 */
export function findDeclineReference(points: readonly PointSummary[]): PointSummary | undefined {
  const [newest, ...earlier] = listCurrentBackups(points)
  if (!newest) return undefined
  const shrink = findUnacceptedShrink(points)
  const references = shrink
    ? earlier.filter((other) => isComparable(other, newest) && Date.parse(other.createdAt) >= Date.parse(shrink.at))
    : selectReferences(newest, points).filter((other) => ageMs(other, newest) <= MAX_REFERENCE_AGE_MS)
  // If the source is now empty, it lost 100% relative to every earlier backup, so the largest earlier size breaks the
  // tie.
  return listLosses(newest, references)
    .filter(({ fraction }) => fraction > MIN_DECLINE)
    .sort((a, b) => b.fraction - a.fraction || b.before - a.before)[0]?.reference
}

/**
 * Detects a second large drop in a source's size while an operator has not yet accepted the first drop as intended. A
 * second drop raises no alert, so the operator must be told about it when accepting the first.
 *
 * @param threshold - The fraction (0 to 1) of the size that must be lost to count as a drop.
 * @returns The second drop, if any. Its `heldId` identifies the largest backup between the two drops.
 */
export function findSecondShrink(points: readonly PointSummary[], threshold: number): Shrink | undefined {
  const first = findUnacceptedShrink(points)
  const isSecond = ({ verdict, at }: TableShrink) =>
    first && verdict === 'unusual' && Date.parse(at) > Date.parse(first.at)
  const table = listTableShrinks(points).find(isSecond)
  if (table) return toShrink(table)

  const [newest] = listCurrentBackups(points)
  const reference = first && findDeclineReference(points)
  const [loss] = newest && reference ? listLosses(newest, [reference]) : []
  if (!newest || !loss || loss.fraction <= threshold) return undefined
  const { unit, before, after } = loss
  return { id: newest.id, at: newest.createdAt, heldId: loss.reference.id, unit, before, after }
}

/**
 * Returns a message that states how much a source shrank, and which earlier backup is protected from deletion until an
 * operator accepts the change. The message has no final period.
 */
export function describeShrink(shrink: Shrink): string {
  const { table, unit, before, after, id, heldId } = shrink
  const amounts = unit === 'bytes' ? `${formatBytes(before)} to ${formatBytes(after)}` : `${before} to ${after} ${unit}`
  const loss =
    table === undefined ? `The source shrank from ${amounts}` : `The table ${describeTableLoss({ ...shrink, table })}`
  return `${loss} in ${id}. ${heldId} is held until you accept the change`
}

/**
 * Returns the CLI command with which an operator confirms that a large drop in a source's size was intended. Until
 * then, a backup from before the drop is protected from deletion.
 */
export const acceptShrinkCommand = (source: string, { heldId }: Pick<Shrink, 'heldId'>): string =>
  `holdfast accept shrink ${source} --point ${heldId} --reason "…"`

/**
 * Returns the warning that a source shrank, including the commands to accept the change and to restore the earlier
 * data.
 */
export const shrinkWarning = (source: string, shrink: Shrink, hasWal = false): string =>
  `${describeShrink(shrink)}. If the loss was an accident: ${formatUndoCommand(source, shrink, hasWal)}. If it was intended: ${acceptShrinkCommand(source, shrink)}`

/**
 * Returns the command that begins the repair of a shrink. It shows a preview, and changes nothing without a further
 * step. With `hasWal`, it names no dump for tables, because the WAL has the exact rows.
 */
export function formatUndoCommand(
  source: string,
  { table, tables, heldId }: Pick<Shrink, 'table' | 'tables' | 'heldId'>,
  hasWal = false,
): string {
  const names = tables ?? (table === undefined ? [] : [table])
  return names.length > 0
    ? formatTableRestoreCommand(source, hasWal ? undefined : heldId, ...names)
    : `holdfast restore ${source} ${heldId} --in-place`
}

/**
 * Describes shrunken tables that raise no alarm, in one sentence for each backup, with the command that restores them
 * together.
 */
export function describeTableShrinks(source: string, shrinks: readonly TableShrink[], hasWal = false): string[] {
  // The rows of a queue must not be copied back with the rows of an ordinary table.
  const groups = Map.groupBy(shrinks, ({ id, heldId, verdict }) => `${id} ${heldId} ${verdict === 'repeated'}`)
  return [...groups.values()].map((group) => {
    const { id, heldId } = group[0] as TableShrink
    const undo = formatUndoCommand(source, { heldId, tables: group.map(({ table }) => table) }, hasWal)
    return `${formatList(group.map(describeTableLoss))} in ${id}, so ${heldId} is held. If that was an accident: ${undo}`
  })
}

/**
 * Selects the recovery point to restore if the user names none. Adds a warning if that backup was taken after a large
 * drop in the source's size that no operator has confirmed as intended, because the backup may lack data. `now` is in
 * epoch milliseconds.
 */
export function chooseForRestore(points: readonly PointSummary[], now: number): PointSelection | undefined {
  const shrink = findUnacceptedShrink(points)
  const choice = shrink ? selectNonEmptyPoint(points, now, shrink) : selectDefaultPoint(points, now)
  const chosen = points.find(({ id }) => id === choice?.id)
  if (!choice || !chosen) return choice
  return {
    ...choice,
    warnings: [...choice.warnings, ...warnIfLacksRepair(chosen, points), ...warnIfAfterShrink(chosen, points)],
  }
}

/** Returns one warning if the backup was taken after the source shrank, or after a table shrank for the first time. */
export function warnIfAfterShrink({ source, id, createdAt }: PointSummary, points: readonly PointSummary[]): Warning[] {
  const alarm = findUnacceptedShrink(points)
  const tables = listTableShrinks(points)
  const isFirst = ({ table }: TableShrink) =>
    !tables.some((other) => other.table === table && other.verdict === 'repeated')
  const candidates = [
    ...(alarm ? [{ ...alarm, heldId: findShrinkHold(points)?.id ?? alarm.heldId }] : []),
    ...tables.filter(isFirst),
  ]
  const shrink = candidates.find(({ at }) => Date.parse(createdAt) >= Date.parse(at))
  if (!shrink) return []
  const loss = shrink.table === undefined ? 'the source shrank' : describeTableLoss({ ...shrink, table: shrink.table })
  return toWarnings(
    'source-shrank',
    `${id} was taken after ${loss}. If that loss was an accident, restore the earlier backup: holdfast restore ${source} ${shrink.heldId}`,
  )
}

/**
 * Like `selectDefaultPoint`, but skips the backups without tables since a shrink: the database was dropped and created
 * again.
 */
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
 * Lists the decreases in size from the earlier backups `references` to the backup `point`, largest relative decrease
 * first. Each entry compares one earlier backup in one unit, such as bytes or rows.
 */
function listLosses(point: MeasuredPoint, references: readonly PointSummary[]): Loss[] {
  const current = getSizesByUnit(point)
  return references
    .flatMap((reference) =>
      Object.entries(getSizesByUnit(reference)).flatMap(([unit, before]) => {
        const after = current[unit]
        return after !== undefined && after < before
          ? [{ reference, unit, before, after, fraction: (before - after) / before }]
          : []
      }),
    )
    .sort((a, b) => b.fraction - a.fraction)
}

/**
 * Selects the backups to compare a new backup's size with, newest first: the previous backup, the backup from one day
 * earlier, and all backups between them. Ignores backups from before a person last accepted a smaller size.
 */
function selectReferences(point: MeasuredPoint, points: readonly PointSummary[]): PointSummary[] {
  const since = findLastAcceptance(points)
  const earlier = listComparableBackups(point, points).filter(
    ({ createdAt }) => since === undefined || Date.parse(createdAt) >= Date.parse(since),
  )
  const dayAgo = earlier.find((other) => ageMs(other, point) >= DAY_MS && ageMs(other, point) <= MAX_REFERENCE_AGE_MS)
  return earlier.filter((other, index) => index === 0 || other === dayAgo || ageMs(other, point) < DAY_MS)
}

/**
 * Returns the other backups of the current history whose sizes are comparable with the size of `point`, newest first.
 */
export const listComparableBackups = (point: MeasuredPoint, points: readonly PointSummary[]): PointSummary[] =>
  listCurrentBackups(points).filter(
    (other) =>
      other.id !== point.id && isComparable(other, point) && !isFutureDated(other, Date.parse(point.createdAt)),
  )

/**
 * Returns true if two backups were made by the same driver and tool, so that their sizes are comparable. `label`
 * distinguishes the tools: only pgBackRest backups have a label.
 */
const isComparable = (a: MeasuredPoint, b: MeasuredPoint): boolean =>
  a.driver === b.driver && (a.label === undefined) === (b.label === undefined)

const ageMs = (earlier: MeasuredPoint, later: MeasuredPoint): number =>
  Date.parse(later.createdAt) - Date.parse(earlier.createdAt)

const getSizesByUnit = ({ counts, sizeBytes }: MeasuredPoint): Record<string, number> => ({
  ...counts,
  bytes: sizeBytes,
})

/** Returns the regular backups of the current history, newest first. */
const listCurrentBackups = (points: readonly PointSummary[]): PointSummary[] =>
  points.filter((point) => isRegularBackup(point) && !isAbandonedPoint(point)).sort(newestFirst)

function findLastAcceptance(points: readonly PointSummary[]): string | undefined {
  return points
    .flatMap(({ shrinkAcceptedUpTo }) => shrinkAcceptedUpTo ?? [])
    .sort((a, b) => Date.parse(b) - Date.parse(a))[0]
}
