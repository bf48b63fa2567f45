/** Prepares the copy-back of a change set, up to the start of its transaction. */
import { join } from 'node:path'
import { formatShortList } from '../../core/format.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { toWarnings } from '../../core/warnings.ts'
import { generateTempName, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { PartitionChanges } from '../tables/changed-partitions.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import { hasLargeObjects } from '../tables/find-large-objects.ts'
import { describeRelatedLoss } from '../tables/related-tables.ts'
import {
  getRenumbering,
  listOmittedRelatedTables,
  type RowSelection,
  type TableRestoreScope,
} from '../tables/select-rows.ts'
import { planSequenceAdvances } from '../tables/sequences.ts'
import type { RowsToCopy } from '../tables/stage-rows.ts'
import { pickColumns, type TableInfo } from '../tables/table-info.ts'
import { requireFittingTypes } from '../tables/violations.ts'
import { type ChangeSet, includesTree } from './change-set.ts'
import { buildDecisionSteps, type RepairedTable } from './decide-changes.ts'
import { saveMissingRows } from './missing-rows.ts'
import { describeRepairedTables, findLostPartitions, listWrittenValues, selectOldRows } from './plan-repair.ts'
import { lookUpRemotely, runSteps, stageChanges } from './run-decisions.ts'
import type { StagedRepair } from './write-changes.ts'

/** The instance of a repair. Without `changeSet`, the repair inserts the missing rows of `selection`. */
type RepairRequest = TableRestoreScope & { revert?: object; selection: RowSelection; tables: readonly TableInfo[] }

/**
 * Checks the old values against the live tables, which it only reads.
 *
 * @param plans - The plans of those of `request.tables` whose live tables take the rows.
 * @returns The repair, whose tables are not staged yet. `rows` has its old rows, for the checks of disk space and large
 *   objects, `sequences` the statements that advance restarted sequences, and `remainder` what the repair leaves undone.
 * @throws SOURCE_UNFIT if a live type refuses an old value, or if the live table has reused the keys of missing rows.
 */
export async function planRepair(sessions: TableRestoreSessions, request: RepairRequest, plans: readonly MergePlan[]) {
  const { restored, live } = sessions
  const { revert, selection, dir } = request
  const changeSet = request.changeSet ?? (await describeMissingRows(sessions, request, plans))
  const tables = await describeRepairedTables(live, changeSet, plans)
  const rows: RowsToCopy[] = []
  const partitionChanges: PartitionChanges[] = []
  const sequences: Awaited<ReturnType<typeof planSequenceAdvances>> = []

  const findRepaired = (plan: MergePlan) => tables.find(({ existing }) => existing === plan.existing) as RepairedTable

  // Large objects return before the rows are locked, so only a prediction can tell which of them are needed.
  const isPredicted = plans.length > 0 && (await hasLargeObjects(restored))
  await restored.query('begin')
  for (const table of tables) if (isPredicted || !table.changes.from) await stageChanges(restored, table)
  for (const plan of plans) await requireFittingTypes(sessions, plan, selectOldRows(findRepaired(plan), plan.table))
  if (isPredicted) await runSteps(restored, buildDecisionSteps(tables).steps, lookUpRemotely(sessions))

  for (const plan of plans) {
    const table = findRepaired(plan)
    const { changes } = table
    const from = selectOldRows(table, plan.table)
    const to = { ...plan.table, columns: pickColumns(plan.table, changes.columns) }
    const columns = changes.counts.deleted > 0 ? changes.columns : changes.changed
    const all = columns.map((column) => ({ table: plan.table.name, column, from }))
    rows.push({ from, to, written: isPredicted ? listWrittenValues(table, plan.table) : all })

    const lost = await findLostPartitions(sessions, table, plan)
    if (lost) partitionChanges.push(lost)
    if (changes.from || (!revert && changes.counts.deleted + changes.counts.updated > 0))
      sequences.push(...(await planSequenceAdvances(sessions, plan, changes.from ? undefined : from)))
  }

  // The rows of related tables are lost only together with rows that return.
  const hasRows = plans.length < request.tables.length || tables.some(({ changes }) => changes.counts.deleted > 0)
  const related = hasRows ? listOmittedRelatedTables(selection, request.tables) : []
  const leftOut = request.changeSet ? listLeftOut(changeSet, request.tables) : []
  const remainder = {
    warnings: [
      ...toWarnings(
        'not-restored',
        ...related.map((table) => `${describeRelatedLoss(table)}, and was not copied back`),
      ),
      ...(hasRows ? selection.warnings : []),
      ...changeSet.warnings,
      ...sequences.flatMap(({ warnings }) => warnings),
    ],
    relatedTables: related.length > 0 ? related.map(({ name }) => name) : undefined,
    notes:
      leftOut.length > 0
        ? [`Left out of this copy-back: ${formatShortList(leftOut.map(({ name }) => name))}`]
        : undefined,
  }
  const repair: StagedRepair = {
    ...{ tables, partitionChanges, lostTables: remainder.relatedTables ?? [], dir: join(dir, generateTempName()) },
    hasAllEffects: !changeSet.isPartial && leftOut.every(({ isLeftOut }) => isLeftOut),
  }
  return { repair, rows, remainder, sequences: sequences.map(({ sql }) => sql) }
}

async function describeMissingRows(
  sessions: TableRestoreSessions,
  request: RepairRequest,
  plans: readonly MergePlan[],
) {
  const { selection } = request
  const tables = await Array.fromAsync(
    plans,
    async (plan) => (await saveMissingRows(sessions, request, selection, plan)).changes,
  )
  const renumbered = plans.map(({ table }) => getRenumbering(selection, table).excluded)
  return { tables, warnings: toWarnings('not-restored', ...renumbered), isPartial: true }
}

/** Lists the changed tables that a copy-back of `tables` does not repair. */
function listLeftOut(changeSet: ChangeSet, tables: readonly TableInfo[]) {
  const copied = tables
    .flatMap((table) => (includesTree(changeSet, table) ? table.tree : table.name))
    .map(unquoteKeywords)
  return changeSet.tables.filter(({ name, isUntouched }) => !isUntouched && !copied.includes(unquoteKeywords(name)))
}
