/** Describes the selected rows of a backup that a live table lacks as the deleted rows of a change set. */
import { countRows, type TableRestoreSessions, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import type { MergePlan } from '../tables/choose-strategy.ts'
import { listStoredColumns } from '../tables/compare-rows.ts'
import { saveRows } from '../tables/row-files.ts'
import { findRowsToMerge, type RowSelection, type TableRestoreScope } from '../tables/select-rows.ts'
import { buildFieldsSql } from './captured-changes.ts'
import type { TableChanges } from './change-set.ts'

/**
 * Compares the selected rows with the live table, and writes the missing ones to a file in `scope.dir`.
 *
 * @returns The changes, the number of all `lost` rows, and that of the requested rows that were `edited` since.
 * @throws SOURCE_UNFIT if the live table has reused their keys.
 */
export async function saveMissingRows(
  sessions: TableRestoreSessions,
  scope: TableRestoreScope,
  selection: RowSelection,
  plan: MergePlan,
) {
  const { restored } = sessions
  const { missing: from, changed, unselected } = await findRowsToMerge(sessions, scope, selection, plan)
  const columns = listStoredColumns(plan)
  const key = plan.key.every((name) => columns.includes(name)) ? plan.key : []

  // Without a key, the comparison has already counted the equal rows. No live row has the rank 0.
  const rows = `(select row_number() over (), ${buildFieldsSql(columns)}, null, ${key.length > 0 ? 1 : 0}, 1, false, false, true from ${from})`
  const path = await withoutUserCode(restored, () => saveRows(restored, rows, scope.dir))
  const deleted = await countRows(restored, from)
  const counts = { deleted, updated: 0, inserted: 0 }
  const changes: TableChanges = { name: plan.table.name, columns, key, path, from, counts, changed: [] }
  return { changes, lost: deleted + unselected, edited: changed }
}
