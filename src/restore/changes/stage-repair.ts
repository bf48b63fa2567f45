/** Prepares the copy-back of a change set, up to the start of its transaction. */
import { join } from 'node:path'
import { formatShortList } from '../../core/format.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { Warning } from '../../core/warnings.ts'
import { generateTempName, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { PartitionChanges } from '../tables/changed-partitions.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import { advanceSequences } from '../tables/sequences.ts'
import type { RowsToCopy } from '../tables/stage-rows.ts'
import type { TableInfo } from '../tables/table-info.ts'
import { requireFittingTypes } from '../tables/violations.ts'
import { type ChangeSet, includesTree } from './change-set.ts'
import type { RepairedTable } from './decide-changes.ts'
import {
  describeRepairedTables,
  findLostPartitions,
  listWrittenValues,
  type RepairScope,
  selectOldValues,
} from './plan-repair.ts'
import { stageChanges } from './run-decisions.ts'
import type { StagedRepair } from './write-changes.ts'

/**
 * Checks the old values against the live tables, which it only reads.
 *
 * @returns The old rows, for the checks of disk space and large objects. `stage` loads the changes into temporary tables
 *   of the live database, and advances the sequences that were restarted.
 * @throws SOURCE_UNFIT if a live type refuses an old value.
 */
export async function planRepair(
  sessions: TableRestoreSessions,
  { changeSet, revert, dir }: RepairScope & { dir: string },
  plans: readonly MergePlan[],
) {
  const { restored, live } = sessions
  const tables = await describeRepairedTables(live, changeSet, plans)
  const rows: (RowsToCopy & { plan: MergePlan; table: RepairedTable })[] = []
  const partitionChanges: PartitionChanges[] = []
  await restored.query('begin')
  for (const plan of plans) {
    const table = tables.find(({ existing }) => existing === plan.existing) as RepairedTable
    await stageChanges(restored, table)
    const from = selectOldValues(table, 's.before', `${table.staged} s where s.is_selected and s.before is not null`)
    await requireFittingTypes(sessions, plan, from)
    rows.push({ from, to: plan.table, written: listWrittenValues(table, plan.table), plan, table })
    const lost = await findLostPartitions(sessions, table, plan)
    if (lost) partitionChanges.push(lost)
  }

  const hasAllEffects =
    !changeSet.isPartial &&
    listLeftOut(
      changeSet,
      plans.map(({ table }) => table),
    ).every(({ isLeftOut, ddl }) => isLeftOut || ddl)
  const stage = async (): Promise<{ repair?: StagedRepair; warnings: Warning[] }> => {
    const warnings: Warning[] = []
    for (const table of tables) await stageChanges(live, table)
    for (const { plan, table, from } of rows)
      if (!revert && table.changes.counts.deleted + table.changes.counts.updated > 0)
        warnings.push(...(await advanceSequences(sessions, plan, from)))
    const repair = { tables, hasAllEffects, partitionChanges, dir: join(dir, generateTempName()) }
    return { repair: plans.length > 0 ? repair : undefined, warnings }
  }
  return { rows, stage, tables, hasAllEffects, partitionChanges }
}

/** Lists the changed tables that a copy-back of `tables` does not repair. */
function listLeftOut(changeSet: ChangeSet, tables: readonly TableInfo[]) {
  const copied = tables
    .flatMap((table) => (includesTree(changeSet, table) ? table.tree : table.name))
    .map(unquoteKeywords)
  return changeSet.tables.filter(({ name, isUntouched }) => !isUntouched && !copied.includes(unquoteKeywords(name)))
}

/** Says what remains of a mistake after a copy-back of `tables`. The tables that the user left out give no warning. */
export function describeRemainder(changeSet: ChangeSet, tables: readonly TableInfo[], warnings: readonly Warning[]) {
  const leftOut = listLeftOut(changeSet, tables).map(({ name }) => name)
  return {
    warnings: [...warnings, ...changeSet.warnings],
    notes:
      leftOut.length > 0 ? [`Left out, and still as the mistake left them: ${formatShortList(leftOut)}`] : undefined,
  }
}
