/**
 * Decides once which restored rows come back, and saves their keys. Later previews and the copy-back check only those
 * rows against the live table.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { formatTableRestoreCommand } from '../../core/shell.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { Warning } from '../../core/warnings.ts'
import { HIDE_USER_CODE_SQL } from '../../postgres/privileges/user-code.ts'
import {
  buildRowTextSql,
  countRows,
  type TableRestoreDatabases,
  type TableRestoreSessions,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { readJson, writeDurably } from '../../util/filesystem/durable-files.ts'
import type { ChangeSet } from '../changes/change-set.ts'
import { isLiveTableEmpty, type MergePlan, type NewTableNaming, planTableRestore } from './choose-strategy.ts'
import { compareRows, listIdentifyingColumns } from './compare-rows.ts'
import { matchCondition } from './condition.ts'
import { createLossTracker, type LossTracker } from './loss-tracker.ts'
import { type RelatedTable, selectRelatedRows } from './related-tables.ts'
import { loadRows, saveRows } from './row-files.ts'
import { hasRestartedSequence, requireNoReusedKeys } from './sequences.ts'
import { rereadTables, type TableInfo } from './table-info.ts'
import { excludeRenumberedRows, type Renumbering } from './renumbered-rows.ts'

/** The databases of a table restore, and the rows that it is about. Table names are normalized by `unquoteKeywords`. */
export interface TableRestoreScope extends TableRestoreDatabases {
  /** A private folder that lives as long as the instance. */
  dir: string
  /** Identifies the run of a copy-back. Undefined for the preview of the restore itself. */
  runId?: string
  /** The user's SQL condition. It applies to `conditionTables`, or by default to the requested tables. */
  where?: string
  conditionTables?: readonly string[]
  /** The number of rows that the restore has not loaded, by table or partition. */
  omittedRows?: Record<string, number>
  /** Set if the repair undoes these changes, instead of inserting the rows that the live tables lack. */
  changeSet?: ChangeSet
  /** The origin of the instance, for the commands in messages. */
  source?: string
  recoveryPoint?: string
}

/** The rows of one table that come back. */
interface SelectedRows {
  /** The columns that identify a row, and the file with their text for each selected row. */
  columns: string[]
  path: string
  /** The number of rows that the live table lacks, and that are not selected. */
  unselected: number
  /** The number of requested rows that the live table has with other values. */
  changed: number
  renumbering?: Renumbering
}

type TableChanges = Pick<SelectedRows, 'changed' | 'renumbering'>

/** The result of comparing the requested tables, and the tables that refer to them, with the live database. */
export interface RowSelection {
  requested: string[]
  related: RelatedTable[]
  /** Has no entry for a table whose rows cannot be merged. */
  rows: Record<string, SelectedRows>
  /** The losses that a copy-back cannot repair, or that could not be checked. */
  warnings: Warning[]
  /** False if the tables must be compared again, after the user has removed an obstacle. */
  isFinal: boolean
}

/** Returns a selection that leaves each comparison to its caller. */
export const createEmptySelection = (): RowSelection => ({
  requested: [],
  related: [],
  rows: {},
  warnings: [],
  isFinal: false,
})

const toKey = ({ name }: { name: string }): string => unquoteKeywords(name)

/** Returns the condition for the rows of a table, in the form that `matchCondition` takes. */
export const getCondition = ({ dir, where, conditionTables }: TableRestoreScope, table: TableInfo) => ({
  dir,
  where: conditionTables?.includes(toKey(table)) === false ? undefined : where,
})

/** Returns the number of rows of a table that are in the backup, but not in the instance. */
export const countOmittedRows = ({ omittedRows = {} }: TableRestoreScope, { tree }: TableInfo): number =>
  tree.reduce((sum, name) => sum + (omittedRows[unquoteKeywords(name)] ?? 0), 0)

/** Returns the saved selection that covers `tables`, or makes and saves a new one. Only reads the live database. */
export async function selectRows(scope: TableRestoreScope, tables: readonly TableInfo[]): Promise<RowSelection> {
  const getPath = (runId = 'restore') => join(scope.dir, `selection-${runId}.json`)
  const saved = (await readJson<RowSelection>(getPath(scope.runId))) ?? (await readJson<RowSelection>(getPath()))
  const isRelated = (table: TableInfo) =>
    saved?.related.some((related) => related.rows > 0 && toKey(related) === toKey(table))
  if (saved?.isFinal && tables.every((table) => isRelated(table) || saved.requested.includes(toKey(table))))
    return saved

  // A table that was offered because of its parent must not get all of its missing rows in a second comparison.
  const requested = tables.every(isRelated) ? tables : tables.filter((table) => !isRelated(table))
  const selection = await withSessions(scope, async (sessions) =>
    compareTables(sessions, scope, await rereadTables(sessions.restored, requested)),
  )
  for (const table of tables.filter(isRelated)) {
    const rows = saved?.rows[toKey(table)]
    if (rows && (requested === tables || !selection.rows[toKey(table)])) selection.rows[toKey(table)] = rows
  }
  await mkdir(scope.dir, { recursive: true, mode: 0o700 })
  await writeDurably(getPath(scope.runId), JSON.stringify(selection))
  return selection
}

async function compareTables(sessions: TableRestoreSessions, scope: TableRestoreScope, tables: readonly TableInfo[]) {
  const { restored } = sessions
  await restored.query(`begin; ${HIDE_USER_CODE_SQL}`)
  const tracker = createLossTracker(sessions, (table) => countOmittedRows(scope, table))
  const selection = { ...createEmptySelection(), requested: tables.map(toKey), isFinal: true }

  // The requested tables get the missing rows that match the condition.
  const changes = new Map<string, TableChanges>()
  for (const table of tables) {
    const condition = getCondition(scope, table)
    const isSelected = condition.where !== undefined
    const allowsNoKey = isSelected || (table.keys.length === 0 && (await isLiveTableEmpty(sessions.live, table)))
    const loss = await tracker.compare(table, { allowsNoKey })
    if (!loss) continue
    const matches = await matchCondition(restored, table, condition, `${table.name} t`)
    await loss.mark(true, matches)
    const changed = await countRows(restored, `${loss.changed} and ${matches}`)
    const renumbering = await excludeRenumberedRows(sessions, loss, countOmittedRows(scope, table))
    changes.set(table.name, { changed, renumbering })
    if (changed > 0 && (await hasRestartedSequence(sessions, loss.plan))) selection.isFinal = false
  }
  selection.rows = await saveKeys(sessions, scope, tracker, changes)

  // An unreadable related table must not prevent the copy-back.
  try {
    const found = await selectRelatedRows(sessions, scope, tracker, tables)
    return { ...selection, ...found, rows: await saveKeys(sessions, scope, tracker, changes) }
  } catch (error) {
    if (scope.signal.aborted) throw error
    const message = `cannot check whether related tables lost rows too: ${messageOf(error)}`
    return { ...selection, isFinal: false, warnings: [{ id: 'not-checked', message } as const] }
  }
}

async function saveKeys(
  { restored }: TableRestoreSessions,
  { dir }: TableRestoreScope,
  tracker: LossTracker,
  changes: ReadonlyMap<string, TableChanges>,
) {
  const rows: RowSelection['rows'] = {}
  for (const { plan, selected, count, selectedCount } of tracker.list()) {
    const columns = listIdentifyingColumns(plan)
    const path = await saveRows(restored, `(select ${buildRowTextSql(columns)} from ${selected})`, dir)
    rows[toKey(plan.table)] = {
      columns,
      path,
      unselected: count - selectedCount,
      changed: 0,
      ...changes.get(plan.table.name),
    }
  }
  return rows
}

/** Returns what the selection has found out about renumbered rows of a table. */
export const getRenumbering = ({ rows }: RowSelection, table: TableInfo): Renumbering =>
  rows[toKey(table)]?.renumbering ?? {}

/** Returns the related tables that refer to `tables`, directly or indirectly, and are not among them. */
export function listOmittedRelatedTables({ related }: RowSelection, tables: readonly TableInfo[]): RelatedTable[] {
  const copied = new Set(tables.flatMap(({ tree }) => tree).map(unquoteKeywords))
  const reached = new Set(copied)
  for (const table of related) if (reached.has(unquoteKeywords(table.parent))) reached.add(toKey(table))
  return related.filter((table) => table.rows > 0 && reached.has(toKey(table)) && !copied.has(toKey(table)))
}

/**
 * Plans the copy of one table.
 *
 * @throws SOURCE_UNFIT if the plan needs rows that the restore has not loaded.
 */
export async function planSelectedTable(
  { live }: TableRestoreSessions,
  scope: TableRestoreScope & NewTableNaming,
  selection: RowSelection,
  table: TableInfo,
) {
  const plan = await planTableRestore(live, table, { ...scope, allowsNoKey: toKey(table) in selection.rows })
  if (plan.way === 'merge' || countOmittedRows(scope, table) === 0) return plan
  const { source = '', recoveryPoint = '' } = scope
  const command = formatTableRestoreCommand(source, recoveryPoint, table.name)
  throw errors.sourceUnfit(
    `Cannot create ${plan.target}: this instance has only the rows of ${table.name} that a repair needed`,
    {
      object: table.name,
      next: `restore the whole table: ${command} --all-rows`,
    },
  )
}

/**
 * Checks the selected rows of a table against the live table.
 *
 * @returns In `missing`, a FROM clause with the alias `t` for the rows to insert. `changed` and `unselected` count the
 *   rows that the copy-back leaves alone.
 * @throws SOURCE_UNFIT if the live table has reused their keys.
 */
export async function findRowsToMerge(
  sessions: TableRestoreSessions,
  scope: TableRestoreScope,
  selection: RowSelection,
  plan: MergePlan,
) {
  const { restored } = sessions
  const { table } = plan
  const saved = selection.rows[toKey(table)]
  const filter = saved
    ? `${buildRowTextSql(saved.columns)} in (table ${await loadRows(restored, saved.path, 'key text collate "C"')})`
    : await matchCondition(restored, table, getCondition(scope, table), `${table.name} t`)
  const rows = await compareRows(sessions, plan, `${table.name} t where ${filter}`)
  const changed = (saved?.changed ?? 0) + (await countRows(restored, rows.changed))
  await requireNoReusedKeys(sessions, plan, changed)
  return { missing: rows.missing, changed, unselected: saved?.unselected ?? 0 }
}
