/**
 * Notices a table that has lost most of its rows, and decides from the table's own history whether that is routine, as
 * in a job queue. Each manifest carries that history forward, so it survives retention.
 */
import { isAbandonedPoint } from '../points/forked-history.ts'
import { formatRowCount, printable } from '../format.ts'
import type { PointSummary, TableShrink, TableWatch } from '../records/schemas.ts'
import { isFutureDated, newestFirst } from '../points/selection-rules.ts'
import type { RowCounts } from '../points/table-history.ts'
import type { TableCounters } from '../points/table-activity.ts'
import { isRegularBackup } from '../points/ids.ts'

const DAY_MS = 86_400_000
/** A shrink can count as unusual only after this many backups, which span at least this time. */
export const MIN_HISTORY = { backups: 6, ms: DAY_MS / 2 }
/** A table with fewer rows may be a lock or a cursor, and never raises an alarm. */
export const MIN_ROWS = 10
/** The fraction of its largest recent size at which a table counts as complete. */
export const NEARLY_COMPLETE = 0.9
/** How long a table counts as volatile after its rows went down and up again. Covers a weekly cleanup. */
const VOLATILE_MS = 8 * DAY_MS
/** How long a shrink is remembered. Covers two runs of a monthly cleanup. */
export const MEMORY_MS = 70 * DAY_MS
/** The most shrinks, and the most unusual changes, in one manifest. */
export const MAX_REMEMBERED = 500

/** The limits of the holds that shrunken tables and unusual changes cause without an alarm. */
export const TABLE_HOLDS = { days: 14, points: 3, tables: 10 }

/**
 * The row counts of one backup. Partitions are added to their root table, so that dropping an old partition is a small
 * loss.
 */
export interface CountedPoint {
  id: string
  at: string
  rows: RowCounts
  counters?: ReadonlyMap<string, TableCounters>
}

/** A new backup, and the history to compare it with. */
export interface WatchInput {
  current: CountedPoint
  previous: CountedPoint & { watch?: TableWatch }
  /** Reads the backup that `selectBaseline` chose. Called only if a table has shrunk. */
  readBaseline(): Promise<CountedPoint | undefined>
  /** A loss of more than this fraction (0 to 1) is a shrink. */
  threshold: number
  /** The times (ISO 8601) of the last repair, and of the newest backup whose size an operator has accepted. */
  repairedAt?: string
  acceptedUpTo?: string
}

/** Returns the milliseconds between two times in ISO 8601. */
export const elapsedMs = (from: string, to: string): number => Date.parse(to) - Date.parse(from)
const countLost = ({ before, after }: TableShrink): number => before - after

/**
 * Selects the backup that shows the usual size of the tables: one from a day and several backups ago. `earlier` is
 * newest first.
 */
export const selectBaseline = (earlier: readonly PointSummary[], at: string): PointSummary | undefined =>
  earlier.slice(MIN_HISTORY.backups - 1).find(({ createdAt }) => elapsedMs(createdAt, at) >= DAY_MS) ?? earlier.at(-1)

/** Returns true if a shrink or an unusual change has expired, or an operator has accepted it. */
export const isHoldOver = (
  { at }: { at: string },
  { current, acceptedUpTo }: Pick<WatchInput, 'current' | 'acceptedUpTo'>,
): boolean =>
  elapsedMs(at, current.at) > TABLE_HOLDS.days * DAY_MS ||
  (acceptedUpTo !== undefined && elapsedMs(at, acceptedUpTo) >= 0)

/** Compares the tables of a new backup with their history, and returns the history for its manifest. */
export async function watchTables(input: WatchInput): Promise<TableWatch> {
  const { current, previous, repairedAt } = input
  const { backups = 1, shrinks: remembered = [] } = previous.watch ?? {}

  // A repaired loss was a mistake, so it says nothing about the habits of its table.
  const isRepaired = ({ table, at, before }: TableShrink) =>
    repairedAt !== undefined &&
    elapsedMs(at, repairedAt) > 0 &&
    (current.rows.get(table) ?? 0) >= before * NEARLY_COMPLETE
  let shrinks = remembered
    .filter((shrink) => elapsedMs(shrink.at, current.at) <= MEMORY_MS && !isRepaired(shrink))
    .map((shrink): TableShrink => (isHoldOver(shrink, input) ? { ...shrink, isClosed: true } : shrink))

  const { losses, peaks, volatile } = compareWithPeaks(input)
  const baseline = losses.length > 0 ? await input.readBaseline() : undefined
  const history = { backups, volatile, baseline }
  for (const loss of losses) shrinks = addShrink(shrinks, loss, (earlier) => judge(loss, earlier, history, input))

  // A schema that was dropped as a whole must not fill every later manifest.
  shrinks.sort((a, b) => Number(a.isClosed ?? false) - Number(b.isClosed ?? false) || countLost(b) - countLost(a))
  return { backups: backups + 1, peaks, volatile, shrinks: shrinks.slice(0, MAX_REMEMBERED) }
}

type Loss = Omit<TableShrink, 'verdict'>

/** Compares each table with its largest size of the last day, because a DELETE in batches can span several backups. */
function compareWithPeaks({ current, previous, threshold }: WatchInput) {
  const earlierPeaks = new Map(Object.entries(previous.watch?.peaks ?? {}))
  const volatile = Object.fromEntries(
    Object.entries(previous.watch?.volatile ?? {}).filter(([, at]) => elapsedMs(at, current.at) <= VOLATILE_MS),
  )
  const peaks: TableWatch['peaks'] = {}
  const losses: Loss[] = []
  for (const [table, rows] of previous.rows) {
    const recorded = earlierPeaks.get(table)
    const peak =
      recorded && elapsedMs(recorded.at, current.at) <= DAY_MS ? recorded : { id: previous.id, at: previous.at, rows }
    const isComplete = rows >= peak.rows * NEARLY_COMPLETE
    const heldId = isComplete ? previous.id : peak.id
    const after = current.rows.get(table) ?? 0
    if (recorded && rows < recorded.rows * NEARLY_COMPLETE && after * NEARLY_COMPLETE > rows)
      volatile[table] = current.at

    const lost = peak.rows - after
    if (lost > peak.rows * threshold && (lost >= MIN_ROWS || after === 0)) {
      const isDropped = current.rows.has(table) ? undefined : true
      losses.push({ table, id: current.id, at: current.at, heldId, before: peak.rows, after, isDropped })
    } else if (lost > 0) peaks[table] = { ...peak, id: heldId }
  }
  return { losses, peaks, volatile }
}

/**
 * Tables whose names differ only in numbers form a series, like the chunks of TimescaleDB or the children of a
 * partitioned log.
 */
const getSeries = (table: string): string => table.replace(/\d+/g, '0')

/**
 * Returns the shrinks with a new loss. `getVerdict` receives the earlier shrinks from which the table, or its series,
 * has grown again.
 */
function addShrink(
  shrinks: TableShrink[],
  loss: Loss,
  getVerdict: (earlier: TableShrink[]) => TableShrink['verdict'],
): TableShrink[] {
  const own = shrinks.filter(({ table }) => table === loss.table)
  const hasRegrown = ({ after }: TableShrink) => loss.before > after * 1.5

  // If the table has only kept shrinking, the first loss names the backup that has the rows.
  const continued = own.find((shrink) => !shrink.isClosed && !hasRegrown(shrink))
  if (continued)
    return shrinks.map((shrink) =>
      shrink === continued ? { ...shrink, after: loss.after, isDropped: loss.isDropped } : shrink,
    )

  const isEarlierOfSeries = ({ table, id, isDropped }: TableShrink) =>
    isDropped && id !== loss.id && getSeries(table) === getSeries(loss.table)
  const earlier = loss.isDropped ? shrinks.filter(isEarlierOfSeries) : own.filter(hasRegrown)
  const verdict = getVerdict(earlier)
  if (verdict !== 'routine') return [...shrinks, { ...loss, verdict }]

  // The earlier shrinks were routine too, apart from a much larger one. The last of them remains as evidence.
  const settled = earlier.filter(
    (shrink) => shrink.isClosed || (shrink.verdict !== 'unusual' && shrink.before <= loss.before * 10),
  )
  const last = settled.toSorted((a, b) => elapsedMs(a.at, b.at)).slice(0, 1)
  const closed = [...last, { ...loss, verdict }].map((shrink): TableShrink => ({ ...shrink, isClosed: true }))
  return [...shrinks.filter((shrink) => !settled.includes(shrink)), ...closed]
}

function judge(
  { table, at, before, after, isDropped }: Loss,
  earlier: readonly TableShrink[],
  { backups, volatile, baseline }: Pick<TableWatch, 'backups' | 'volatile'> & { baseline?: CountedPoint },
  { current, previous, threshold }: WatchInput,
): TableShrink['verdict'] {
  if (earlier.length >= 2) return 'routine'
  if (earlier.some((shrink) => shrink.verdict !== 'unusual' && elapsedMs(shrink.at, at) <= VOLATILE_MS))
    return 'repeated'

  // No queue is dropped in the normal course of its work, but a table may be renamed, or be the oldest of a series.
  const usual = baseline?.rows.get(table)
  const isSuccessor = ([name, rows]: [string, number]) =>
    getSeries(name) === getSeries(table) || (!previous.rows.has(name) && rows >= before * NEARLY_COMPLETE)
  if (isDropped && [...current.rows].some(isSuccessor)) return 'unknown'
  if (!isDropped && (Object.hasOwn(volatile, table) || (usual !== undefined && after >= usual * (1 - threshold))))
    return 'volatile'

  const hasHistory =
    baseline && usual !== undefined && backups >= MIN_HISTORY.backups && elapsedMs(baseline.at, at) >= MIN_HISTORY.ms
  return hasHistory && before >= MIN_ROWS ? 'unusual' : 'unknown'
}

/**
 * Returns true if tables that are known to fluctuate explain why the source is smaller than in the backup `reference`,
 * while its other tables have most of their rows. Otherwise a large queue would make the whole source seem to shrink.
 */
export function isRoutineDecline(
  reference: RowCounts,
  current: RowCounts,
  { shrinks, volatile }: TableWatch,
  threshold: number,
): boolean {
  const fluctuates = (table: string) => {
    const own = shrinks.filter((shrink) => shrink.table === table)
    const isExpected = ({ verdict }: TableShrink) => verdict !== 'unusual' && verdict !== 'unknown'
    return own.some(isExpected) || (own.length === 0 && Object.hasOwn(volatile, table))
  }
  const hasShrunk = (tables: string[]) => {
    const sum = (counts: RowCounts) => tables.reduce((total, table) => total + (counts.get(table) ?? 0), 0)
    return sum(current) < sum(reference) * (1 - threshold)
  }
  const { queues = [], others = [] } = Object.groupBy(reference.keys(), (table) =>
    fluctuates(table) ? 'queues' : 'others',
  )
  return queues.some((table) => hasShrunk([table])) && !hasShrunk(others) && others.some((table) => current.get(table))
}

/**
 * Selects the shrinks that hold a backup, within {@link TABLE_HOLDS}. The unusual ones come first, and then the
 * largest.
 */
export function selectHoldingShrinks(shrinks: readonly TableShrink[]): TableShrink[] {
  const open = shrinks
    .filter(({ isClosed }) => !isClosed)
    .sort((a, b) => Number(b.verdict === 'unusual') - Number(a.verdict === 'unusual') || countLost(b) - countLost(a))
  const heldIds = [...new Set(open.map(({ heldId }) => heldId))].slice(0, TABLE_HOLDS.points)
  const ofPoints = heldIds.flatMap((id) => open.find(({ heldId }) => heldId === id) ?? [])
  const others = open.filter((shrink) => heldIds.includes(shrink.heldId) && !ofPoints.includes(shrink))
  return [...ofPoints, ...others].slice(0, TABLE_HOLDS.tables)
}

/** Returns the time (ISO 8601) of the newest recovery point whose size an operator has accepted. */
export const findAcceptedSize = (points: readonly PointSummary[]): string | undefined =>
  points.filter(({ shrinkAcceptedUpTo, createdAt }) => shrinkAcceptedUpTo === createdAt).sort(newestFirst)[0]?.createdAt

/**
 * Returns the shrunken tables of one source that are neither accepted nor repaired. `heldId` is a recovery point among
 * `points`.
 */
export const listTableShrinks = (points: readonly PointSummary[], now = Date.now()): TableShrink[] =>
  listOpenMarks(points, ({ tableShrinks }) => tableShrinks, now)

/** Returns the shrinks or changes that `getMarks` finds in the newest regular backup, without the accepted ones. */
export function listOpenMarks<Point extends PointSummary, Mark extends { at: string; heldId: string }>(
  points: readonly Point[],
  getMarks: (point: Point) => Mark[] | undefined,
  now = Date.now(),
): Mark[] {
  if (!points.some(getMarks)) return []
  const current = points.filter((point) => isRegularBackup(point) && !isAbandonedPoint(point)).sort(newestFirst)
  const newest = current.find((point) => !isFutureDated(point, now))
  const accepted = findAcceptedSize(points)
  return ((newest && getMarks(newest)) ?? []).flatMap((mark) => {
    if (accepted !== undefined && elapsedMs(mark.at, accepted) >= 0) return []
    // A replica repository may lack the backup that the mark names.
    const held =
      current.find(({ id }) => id === mark.heldId) ?? current.find(({ createdAt }) => elapsedMs(createdAt, mark.at) > 0)
    return held ? [{ ...mark, heldId: held.id }] : []
  })
}

/** Describes the loss of a table, like `public.orders shrank from 5,069 rows to 15`. */
export const describeTableLoss = ({
  table,
  before,
  after,
  isDropped,
}: Pick<TableShrink, 'table' | 'before' | 'after' | 'isDropped'>) =>
  isDropped
    ? `${printable(table)} vanished with ${formatRowCount(before)}`
    : `${printable(table)} shrank from ${formatRowCount(before)} to ${after.toLocaleString('en')}`
