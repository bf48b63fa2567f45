/** Searches the dumps of a source for the interval in which the requested rows or values were lost. */
import pg from 'pg'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { formatRowCount, plural, printable } from '../../core/format.ts'
import type { TableState } from '../../core/points/table-history.ts'
import type { ReadablePoint } from '../../postgres/dump/stored-rows.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import {
  buildRowTextSql,
  countRows,
  withLiveSession,
  withRestoredSession,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { planTableRestore } from './choose-strategy.ts'
import { buildSurplusSql, compareRows } from './compare-rows.ts'
import { matchCondition } from './condition.ts'
import { notRestoredError } from './copy-tables.ts'
import { diffTableStates } from './diff-backups.ts'
import {
  buildUndoesSql,
  compareRevert,
  loadRevert,
  planRevert,
  resolveRevertedColumns,
  type SavedRevert,
  saveRevert,
  toChangeSet,
} from './revert.ts'
import type { TableRestoreScope } from './select-rows.ts'
import { findTable, listRowIdentity, type TableInfo } from './table-info.ts'

/** A request for the rows or values of one table. The instance needs only the definition of that table. */
export interface LossQuery extends TableRestoreScope {
  table: string
  /** The columns to revert, as the user typed them. If undefined, the request is for missing rows. */
  columns?: readonly string[]
  openPoint(id: string): Promise<ReadablePoint>
}

/** Two consecutive states of a table. Without `to`, the second is the live table. */
interface Interval<State = TableState> {
  from: State
  to?: State
}

/** The number of the newest intervals that are searched, and of the older ones in which the most rows changed. */
const SEARCHED = { newest: 6, older: 6 }

/** Chooses the intervals to search, oldest first. Skips those in which the counters show no such change. */
export function chooseIntervals(states: readonly TableState[], change: 'updated' | 'deleted'): Interval[] {
  const estimate = ({ from, to }: Interval) =>
    Math.max(to?.activity?.[change] ?? 0, change === 'deleted' ? (from.rows ?? 0) - (to?.rows ?? 0) : 0)
  const all = states.map((from, index) => ({ from, to: states[index + 1] })).filter(({ from }) => from.rows)
  const older = all
    .slice(0, -SEARCHED.newest)
    .filter((interval) => estimate(interval) > 0 || !interval.to?.activity)
    .sort((a, b) => estimate(a) - estimate(b))
  const chosen = new Set([...older.slice(-SEARCHED.older), ...all.slice(-SEARCHED.newest)])
  return all.filter((interval) => chosen.has(interval))
}

async function requireTable(restored: Client, name: string): Promise<TableInfo> {
  const table = await findTable(restored, name)
  if (!table) throw notRestoredError(name)
  return table
}

/** Returns FROM clauses for the matching rows that an interval removed or changed, and for their replacements. */
async function diffInterval(
  restored: Client,
  query: LossQuery,
  table: TableInfo,
  { from, to }: Interval<{ id: string }>,
) {
  const points = [await query.openPoint(from.id), to && (await query.openPoint(to.id))] as const
  const { before, after } = await diffTableStates(restored, query, table, points)
  return {
    before: `${before} t where ${await matchCondition(restored, table, query, `${before} t`)}`,
    after: `${after} t`,
    unfiltered: `${before} t`,
  }
}

/** Returns a FROM clause for the rows of `from` whose key is not in `other`. */
const subtractKeys = (from: string, key: readonly string[], other: string): string =>
  buildSurplusSql(from, key, `(select ${buildRowTextSql(key)} as key from ${other})`)

/** The server's message can quote a row, which must not reach the history of the run. */
const describeFailure = (error: unknown): string =>
  error instanceof pg.DatabaseError && !/^(?:42|5)/.test(error.code ?? '')
    ? `the rows do not fit the definition of the table (SQLSTATE ${error.code})`
    : messageOf(error)

/**
 * Saves the values of the requested columns that changed in an interval.
 *
 * @throws INPUT_INVALID if the condition is invalid, or a column cannot be reverted.
 * @throws SOURCE_UNFIT if the two states cannot be compared.
 */
function prepareRevert(query: LossQuery, interval: Interval<{ id: string }>): Promise<SavedRevert> {
  const after = interval.to?.id
  return withRestoredSession(query.restored, query.signal, async (restored) => {
    const table = await requireTable(restored, query.table)
    const names = await resolveRevertedColumns(restored, table, query.columns ?? [])
    const states = await diffInterval(restored, query, table, interval)
    const path = await saveRevert(restored, names, states, query.dir)
    const newRows = await countRows(restored, subtractKeys(`${states.after} where true`, names.key, states.unfiltered))
    return { ...names, table: table.name, path, after, newRows }
  }).catch((error: unknown) => {
    if (!(error instanceof pg.DatabaseError)) throw error
    throw errors.sourceUnfit(
      `Cannot compare ${query.table} in ${interval.from.id} with ${after ?? 'the live table'}: ${describeFailure(error)}`,
      { object: query.table, next: 'get the old rows in a new table: replace --revert with --into NAME' },
    )
  })
}

/** Like {@link prepareRevert}, and also returns the change set that a copy-back undoes. */
export async function prepareRevertedChanges(query: LossQuery, interval: Interval<{ id: string }>) {
  const revert = await prepareRevert(query, interval)
  const changeSet = await withRestoredSession(query.restored, query.signal, async (restored) =>
    toChangeSet(restored, await requireTable(restored, query.table), revert, query.dir),
  )
  return { revert, changeSet }
}

/** The loss in one interval. `rows` would come back, and `repaired` rows are back already. */
interface MeasuredLoss extends Interval {
  rows: number
  repaired: number
  isMostlyRepaired?: boolean
  /** The number of changed rows that do not count, because they correct an earlier change. */
  corrections?: number
  revert?: SavedRevert
}

/** A number of rows is negligible compared with a number that is this many times as large. */
const NEGLIGIBLE_FACTOR = 10

async function measureLoss(
  { restored, live }: { restored: Client; live?: Client },
  query: LossQuery,
  interval: Interval,
  earlier: readonly MeasuredLoss[],
) {
  const table = await requireTable(restored, query.table)
  const count = (from: string) => countRows(restored, from)
  if (query.columns) {
    const revert = await prepareRevert(query, interval)
    if (!live) return { rows: await count(await loadRevert(restored, table, revert)), repaired: 0 }
    const { all, lost, wrong } = await compareRevert({ restored, live }, await planRevert(live, table, revert), revert)

    // The repair of an earlier mistake has changed many values too, and must not be proposed as a mistake itself.
    const changed = await count(wrong)
    let from = wrong
    for (const { repaired, revert: undone, isMostlyRepaired = false } of earlier)
      if (undone && repaired > 0 && changed > 0)
        from += ` and not ${await buildUndoesSql(restored, table, undone, isMostlyRepaired)}`
    const rows = from === wrong ? changed : await count(from)
    const remaining = await count(lost)
    const repaired = (await count(all)) - remaining
    return { revert, rows, repaired, isMostlyRepaired: repaired > remaining, corrections: changed - rows }
  }

  const { before, after } = await diffInterval(restored, query, table, interval)
  const lost = subtractKeys(before, listRowIdentity(table), after)
  const plan = live && (await planTableRestore(live, table, { suffix: '', allowsNoKey: true }))
  const missing = live && plan?.way === 'merge' ? (await compareRows({ restored, live }, plan, lost)).missing : lost
  const rows = await count(missing)
  return { rows, repaired: (await count(lost)) - rows }
}

/**
 * Proposes the recovery point from just before the largest loss that is not repaired yet. Works while the live database
 * is down.
 *
 * @param states - The history of the table in the recovery points that a restore may choose, oldest first.
 * @returns The ID, unless nothing was lost, a note on the scope of the search, and the intervals that could not be
 *   compared.
 * @throws INPUT_INVALID if the condition is invalid, or a column cannot be reverted.
 */
export async function searchBackups(query: LossQuery, states: readonly TableState[]) {
  const { signal, columns } = query
  await withRestoredSession(query.restored, signal, async (restored) => {
    const table = await requireTable(restored, query.table)
    if (columns) await resolveRevertedColumns(restored, table, columns)
    await matchCondition(restored, table, query, `${table.name} t`)
  })
  const isLiveUp = await query
    .live()
    .then((connection) => withLiveSession(connection, signal, async () => true))
    .catch(() => false)

  // Each interval gets new sessions, because an error leaves them unusable.
  const measured: MeasuredLoss[] = []
  const problems: string[] = []
  for (const interval of chooseIntervals(states, columns ? 'updated' : 'deleted'))
    try {
      const loss = await (isLiveUp
        ? withSessions(query, (sessions) => measureLoss(sessions, query, interval, measured))
        : withRestoredSession(query.restored, signal, (restored) =>
            measureLoss({ restored }, query, interval, measured),
          ))
      measured.push({ ...interval, ...loss })
    } catch (error) {
      if (signal.aborted || hasErrorCode(error, 'STORE_UNREACHABLE', 'SPACE_SHORT')) throw error
      problems.push(`the changes after ${interval.from.id} were not searched: ${describeFailure(error)}`)
    }

  const losses = measured
    .filter(({ rows }) => rows > 0)
    .reverse()
    .sort((a, b) => b.rows - a.rows)
  return { id: losses[0]?.from.id, notes: describeSearch(query, measured, losses), problems }
}

function describeSearch(
  { table, columns }: LossQuery,
  measured: readonly MeasuredLoss[],
  [largest, second]: readonly MeasuredLoss[],
): string[] {
  const subject = `matching rows of ${printable(table)} ${columns ? 'changed' : 'were lost'}`
  const ids = measured.map(({ from, rows }) =>
    rows > 0 ? `${from.id} (${formatRowCount(rows)} ${columns ? 'changed' : 'lost'})` : from.id,
  )
  const searched = `Searched the changes after ${plural(measured.length, 'backup')}: ${ids.join(', ')}`
  const choice = largest
    ? `${largest.from.id} was chosen, because the most ${subject} after it`
    : `No ${subject} after these backups, or they are back`
  const notes = [searched, choice]
  const repair = measured.findLast(({ corrections = 0 }) => corrections > (largest?.rows ?? 0))
  if (repair)
    notes.push(
      `The change after ${repair.from.id} undoes an earlier one, and counts as a repair. If it was the mistake, name that recovery point`,
    )
  if (!largest) return notes

  const larger = measured.find((loss) => loss !== largest && loss.repaired > largest.rows)
  if (larger)
    notes.push(`The larger change after ${larger.from.id} is repaired already. Check that this one was a mistake too`)
  // A statement that runs in batches can span a backup.
  if (second && second.rows * NEGLIGIBLE_FACTOR >= largest.rows)
    notes.push(
      `The change of ${formatRowCount(second.rows)} after ${second.from.id} may be part of the mistake. If so, repeat this restore after the copy-back`,
    )
  return notes
}
