/**
 * Extends the history of table-shrinks.ts to deletions and updates that leave most rows of a table in place. A change
 * that is far outside the table's own history holds the earlier backup. It never raises an alarm.
 */
import { formatRowCount, printable } from '../format.ts'
import { computeActivity, hasSameRows } from '../points/table-activity.ts'
import type { Repair } from '../records/repair.ts'
import type { PointSummary, TableShrink, TableWatch } from '../records/schemas.ts'
import type { ListedTableChange, TableChange, WriteHistory, WriteSample } from '../records/table-activity.ts'
import { formatRevertCommand, formatTableRestoreCommand } from '../shell.ts'
import {
  describeTableLoss,
  elapsedMs,
  isHoldOver,
  listOpenMarks,
  MAX_REMEMBERED,
  MEMORY_MS,
  MIN_HISTORY,
  MIN_ROWS,
  TABLE_HOLDS,
  type WatchInput,
} from './table-shrinks.ts'
import type { TableDrop } from '../points/table-history.ts'

/** A change is unusual if it is more than this many times as large as the usual ones. */
const UNUSUAL_FACTOR = 5
/** The smallest fraction of a table that an unusual change affects. */
const MIN_FRACTION = { deleted: 0.01, updated: 0.25 }
/** Once the history is long enough, this many deleted rows can be unusual in a table of any size. */
const MIN_DELETED_ROWS = 50
/** A shorter time between two backups says little about the rate of writes. */
const MIN_INTERVAL_MS = 15 * 60_000

interface ChangeInput extends Pick<WatchInput, 'current' | 'previous' | 'acceptedUpTo'> {
  /** The shrinks that `watchTables` returned for the new backup. */
  shrinks: readonly TableShrink[]
  /** The repairs since the previous backup. Their `tables` are named as in `current.rows`. */
  repairs: readonly Repair[]
}

const getKey = ({ kind, table }: WriteSample): string => `${kind} ${table}`
const getInterval = ({ since, at }: WriteSample): number => Math.max(MIN_INTERVAL_MS, elapsedMs(since, at))
const coversTable = ({ tables }: Repair, table: string): boolean => tables?.includes(table) ?? true

/** Compares the writes since the previous backup with their history, and returns the history for the new manifest. */
export function watchWrites(input: ChangeInput): WriteHistory {
  const { current, previous, shrinks, repairs } = input
  const { since = previous.at, samples: remembered = [], changes: open = [] } = previous.watch?.writes ?? {}
  const hasHistoryAt = (at: string) => elapsedMs(since, at) >= MIN_HISTORY.ms

  // Neither a repair nor the mistake that it corrected says anything about the usual writes of a table.
  const repaired = open.filter((change) => isRepaired(change, input))
  const repairedShrinks = previous.watch?.shrinks.filter(({ table }) =>
    repairs.some((repair) => coversTable(repair, table)),
  )
  const mistakes = new Set([...repaired, ...(repairedShrinks ?? [])].map(({ table, at }) => `${at} ${table}`))
  const earlier = remembered.filter(({ table, at }) => !mistakes.has(`${at} ${table}`))
  const samples = measureWrites(input).filter(({ table }) => !repairs.some((repair) => coversTable(repair, table)))

  const earlierByKey = Map.groupBy(earlier, getKey)
  const { usual = [], unusual = [] } = Object.groupBy(samples, (sample) =>
    isUsual(sample, earlierByKey.get(getKey(sample)) ?? []) ? 'usual' : 'unusual',
  )
  const added = unusual
    .map((sample) => ({ ...sample, id: current.id, heldId: previous.id, before: previous.rows.get(sample.table) ?? 0 }))
    .filter((change) => isSignificant(change, hasHistoryAt(previous.at)))

  // In a table with a history, repetitions within hours may be the batches of one mistake.
  const usualRows = new Map(usual.map((sample) => [getKey(sample), sample.rows]))
  const hasBecomeRoutine = (change: TableChange) =>
    (usualRows.get(getKey(change)) ?? 0) * 2 >= change.rows &&
    (!hasHistoryAt(change.since) || elapsedMs(change.at, current.at) >= MIN_HISTORY.ms)
  const kept = open.filter(
    (change) => !repaired.includes(change) && !isHoldOver(change, input) && !hasBecomeRoutine(change),
  )

  // The IDs of recovery points sort by time. A shrink that continues keeps its ID, and gets the new row count.
  const isPartOfShrink = ({ kind, table, heldId }: TableChange) =>
    kind === 'deleted' &&
    shrinks.some(
      (shrink) =>
        shrink.table === table &&
        shrink.heldId <= heldId &&
        (shrink.id === current.id || (!shrink.isClosed && shrink.after === current.rows.get(table))),
    )
  const changes = [...kept, ...added]
    .filter((change) => !isPartOfShrink(change))
    .sort((a, b) => Number(b.kind === 'deleted') - Number(a.kind === 'deleted') || b.rows - a.rows)
  return {
    since,
    samples: selectSamples([...earlier, ...samples], current.at),
    changes: changes.slice(0, MAX_REMEMBERED),
  }
}

/** Returns the deletions and updates of each table. Without counters, a lower row count still shows deletions. */
function measureWrites({ current, previous }: ChangeInput): WriteSample[] {
  return [...current.rows].flatMap(([table, after]) => {
    const before = previous.rows.get(table)
    const from = previous.counters?.get(table)
    const to = current.counters?.get(table)
    // The counters include writes that were rolled back, so they count only as far as the dumps confirm them.
    if (before === undefined || (from && to && hasSameRows(from, to))) return []
    const { inserted = 0, updated = 0, deleted = 0 } = computeActivity(from, to) ?? {}
    const interval = { table, since: previous.at, at: current.at }
    const samples: WriteSample[] = [
      { ...interval, kind: 'deleted', rows: Math.max(before - after, Math.min(deleted, before + inserted - after)) },
      { ...interval, kind: 'updated', rows: updated },
    ]
    return samples.filter(({ rows }) => rows * UNUSUAL_FACTOR >= MIN_ROWS)
  })
}

/**
 * Returns true if the table has had comparable writes twice, because a single precedent may have been a mistake too.
 * A longer time between backups allows for more writes.
 */
function isUsual(sample: WriteSample, earlier: readonly WriteSample[]): boolean {
  const isComparable = (other: WriteSample) =>
    sample.rows <= other.rows * UNUSUAL_FACTOR * Math.max(1, getInterval(sample) / getInterval(other))
  return earlier.filter(isComparable).length >= 2
}

function isSignificant({ kind, rows, before }: TableChange, hasHistory: boolean): boolean {
  if (Math.min(rows, before) < MIN_ROWS) return false
  // Most of these rows passed through a queue, and the earlier backup does not have them.
  if (kind === 'deleted' && rows > before * 2) return false
  return rows >= before * MIN_FRACTION[kind] || (kind === 'deleted' && hasHistory && rows >= MIN_DELETED_ROWS)
}

/** Returns true if a repair from an earlier state has brought back at least half of the rows, or has updated rows. */
function isRepaired({ table, kind, id, at, rows }: TableChange, { current, previous, repairs }: ChangeInput): boolean {
  const isEarlier = ({ from = '', dataTime = at }: Repair) =>
    from < id || (from !== id && Date.parse(dataTime) < Date.parse(at))
  if (!repairs.some((repair) => coversTable(repair, table) && isEarlier(repair))) return false
  const activity = computeActivity(previous.counters?.get(table), current.counters?.get(table))
  if (kind === 'updated') return activity?.updated !== 0
  const growth = (current.rows.get(table) ?? 0) - (previous.rows.get(table) ?? 0)
  return Math.max(growth, activity?.inserted ?? 0) * 2 >= rows
}

/**
 * Keeps the two largest samples of each table and kind, for the current period and for the one before. The history
 * thus has a fixed size, and always covers a whole period.
 */
function selectSamples(samples: readonly WriteSample[], now: string): WriteSample[] {
  const getPeriod = (at: string) => Math.floor(Date.parse(at) / MEMORY_MS)
  const recent = samples.filter(({ at }) => getPeriod(at) >= getPeriod(now) - 1)
  const groups = Map.groupBy(recent, (sample) => `${getPeriod(sample.at)} ${getKey(sample)}`)
  return [...groups.values()].flatMap((group) => group.sort((a, b) => b.rows - a.rows).slice(0, 2))
}

/** Selects the changes for a listing. They get only the part of {@link TABLE_HOLDS} that the `holding` shrinks leave. */
export function selectListedChanges(
  watch: TableWatch | undefined,
  holding: readonly TableShrink[],
): ListedTableChange[] {
  const changes = watch?.writes?.changes ?? []
  const heldIds = [...new Set([...holding, ...changes].map(({ heldId }) => heldId))].slice(0, TABLE_HOLDS.points)
  // A cascade through many tables must not hide the only change that holds another backup.
  const ofPoints = heldIds.flatMap((id) => changes.find(({ heldId }) => heldId === id) ?? [])
  return [...new Set([...ofPoints, ...changes])]
    .slice(0, TABLE_HOLDS.tables)
    .map((change) => ({ ...change, isHeld: heldIds.includes(change.heldId) }))
}

/**
 * Returns the unusual changes of one source that are neither accepted nor repaired. `heldId` is a recovery point among
 * `points`.
 */
export const listTableChanges = (points: readonly PointSummary[]): ListedTableChange[] =>
  listOpenMarks(points, ({ tableChanges }) => tableChanges)

/** Like {@link listTableChanges}, but returns only the changes that hold a backup. */
export const listHoldingChanges = (points: readonly PointSummary[]): ListedTableChange[] =>
  listTableChanges(points).filter(({ isHeld }) => isHeld)

/** Describes a change, like `about 62 rows of public.contacts were deleted`. */
export const describeTableChange = ({ table, kind, rows }: Pick<TableChange, 'table' | 'kind' | 'rows'>): string =>
  `about ${formatRowCount(rows)} of ${printable(table)} were ${kind}`

/** Describes a loss of rows by the unusual deletion if there is one, and otherwise by the row counts. */
export const describeTableDrop = ({ deleted, ...drop }: TableDrop): string =>
  deleted === undefined
    ? describeTableLoss(drop)
    : describeTableChange({ table: drop.table, kind: 'deleted', rows: deleted })

/** Describes a change with the command that begins its repair. With `hasWal`, that command searches the WAL first. */
export function adviseOnTableChange(
  source: string,
  change: TableChange & { isHeld?: boolean },
  hasWal = false,
): string {
  const { table, kind, heldId, isHeld } = change
  const undo =
    kind === 'updated'
      ? formatRevertCommand(source, table)
      : formatTableRestoreCommand(source, hasWal ? undefined : heldId, table)
  return `${describeTableChange(change)} after ${heldId}${isHeld ? ', which is kept on hold' : ''}. If that was an accident: ${undo}`
}
