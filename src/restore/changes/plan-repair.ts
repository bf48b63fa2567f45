/** Decides how each changed table is repaired, and finds what its rows need besides the statements that write them. */
import { errors } from '../../core/errors.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import { findPartitionChanges } from '../tables/changed-partitions.ts'
import {
  findMergeProblem,
  type MergePlan,
  type NewTableNaming,
  planSideTable,
  planTableRestore,
  type TableRestorePlan,
} from '../tables/choose-strategy.ts'
import type { WrittenValues } from '../tables/find-large-objects.ts'
import { planRevert, type RevertedColumns } from '../tables/revert.ts'
import { findTable, pickColumns, type TableInfo, type TriggerEvent } from '../tables/table-info.ts'
import { type ChangeSet, findChanges, type TableChanges } from './change-set.ts'
import { describeRepairedTable, findSide, type RepairedTable } from './decide-changes.ts'

/** The change set of an instance. `revert` is set if it comes from dumps. */
export interface RepairScope extends NewTableNaming {
  changeSet: ChangeSet
  revert?: RevertedColumns
}

const listEvents = ({ counts }: TableChanges): TriggerEvent[] => [
  ...(counts.deleted > 0 ? ['insert' as const] : []),
  ...(counts.updated > 0 ? ['update' as const] : []),
  ...(counts.inserted > 0 ? ['delete' as const] : []),
]

/**
 * Chooses the strategy for one changed table. `merge` means that its changes are undone row by row.
 *
 * @throws SOURCE_UNFIT if the table must be created, and the instance lacks the rows for that.
 * @throws INPUT_INVALID if the live table no longer allows a revert.
 */
export async function planChangedTable(live: Client, table: TableInfo, scope: RepairScope): Promise<TableRestorePlan> {
  const { changeSet, revert, into, suffix } = scope
  if (revert) return planRevert(live, table, revert)
  const changes = findChanges(changeSet, table.name)
  const refuse = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot copy ${table.name} back: ${reason}`, { object: table.name, next })
  const lacksRows = 'this instance has only the rows that the mistake changed'
  if (into !== undefined) {
    if (changes?.loaded !== 'all' && !changeSet.wholeTables?.includes(unquoteKeywords(table.name)))
      throw refuse(lacksRows, 'repeat the restore with --all-rows')
    return planTableRestore(live, table, scope)
  }

  const existing = await findTable(live, table.name, changes ? listEvents(changes) : [])
  const isDropped = table.tree.some((name) => findChanges(changeSet, name)?.ddl === 'dropped')
  if (!existing && isDropped) return { way: 'recreate', table, target: table.name }
  if (!existing) throw refuse('it was dropped or renamed after the mistake', 'undo that change, then copy back again')
  if (!changes) throw refuse('the mistake did not change it', 'name only the tables that the restore listed')

  const columns = pickColumns(table, changes.columns)
  const isGenerated = pickColumns(existing, changes.columns).some((column) => column.isGenerated)
  const problem = isGenerated ? 'one of its columns is generated now' : findMergeProblem({ columns }, existing)
  if (!problem) return { way: 'merge', table: { ...table, columns }, target: table.name, existing, key: changes.key }
  if (!changes.loaded) throw refuse(problem, 'repeat the restore, which then prepares a new table for the old rows')
  return planSideTable(
    live,
    table,
    suffix,
    changes.loaded === 'all' ? problem : `${problem}. It gets only the changed rows`,
  )
}

/** Describes the tables to repair, and the changed tables that are left out although the repaired ones refer to them. */
export async function describeRepairedTables(live: Client, changeSet: ChangeSet, plans: readonly MergePlan[]) {
  const tables: RepairedTable[] = []
  for (const changes of changeSet.tables) {
    const plan = plans.find(({ target }) => findChanges(changeSet, target) === changes)
    if (plan) tables.push(await describeRepairedTable(live, { changes, existing: plan.existing, isIncluded: true }))
  }
  for (const { other: existing } of tables.flatMap(({ parents }) => parents)) {
    const changes = findChanges(changeSet, existing.name)
    const isComparable = changes && pickColumns(existing, changes.columns).length === changes.columns.length
    if (isComparable && !findSide(tables, existing))
      tables.push(await describeRepairedTable(live, { changes, existing, isIncluded: false }))
  }
  return tables
}

/**
 * Returns a FROM clause with the alias `t` for an array of each row of `from`. Columns have their old type if it is built
 * in, and are text otherwise.
 */
export function selectOldValues(changes: TableChanges, old: TableInfo, row: string, from: string): string {
  const values = changes.columns.map((name, index) => {
    const [column] = pickColumns(old, [name])
    const type = column?.domain?.baseType ?? column?.type ?? 'text'
    return `(${row}[${index + 1}] collate "default")::${type.includes('.') ? 'text' : type} as ${name}`
  })
  return `(select ${['0::oid as tableoid', ...values].join(', ')} from ${from}) t`
}

/** Returns a FROM clause with the alias `t` for the selected old rows. The table must be staged in the restored session. */
export const selectOldRows = ({ changes, staged }: RepairedTable, old: TableInfo): string =>
  changes.from ?? selectOldValues(changes, old, 's.before', `${staged} s where s.is_selected and s.before is not null`)

/** Lists the values that a repair writes. The rows must have been decided in the restored session. */
export function listWrittenValues({ changes, decided }: RepairedTable, old: TableInfo): WrittenValues[] {
  return changes.columns.flatMap((column, index) => {
    if (changes.counts.deleted === 0 && !changes.changed.includes(column)) return []
    const isWritten = `s.action = 'insert' or s.action = 'update' and s.target[${index + 1}] is distinct from s.current[${index + 1}]`
    return {
      table: old.name,
      column,
      from: selectOldValues(changes, old, 's.target', `${decided} s where ${isWritten}`),
    }
  })
}

/** Finds the partitions that old rows came from, and that the live table no longer has. */
export function findLostPartitions(sessions: TableRestoreSessions, { changes }: RepairedTable, plan: MergePlan) {
  const from = changes.from ?? (changes.loaded && `${plan.table.name} t`)
  return from && changes.counts.deleted > 0 ? findPartitionChanges(sessions, plan, from) : undefined
}
