/** Completes the preview of an undo with the tables and changes that it leaves alone. Performs no I/O. */
import type { RestoredTable } from '../../contract/results.ts'
import { listTablesToCopyBack } from '../../contract/table-preview.ts'
import { plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings } from '../../core/warnings.ts'
import { type ChangeSet, findChanges } from './change-set.ts'

type TablePreview = Omit<RestoredTable, 'copyBack'>

/** Returns the tables that a copy-back repairs, unless the user chooses others. */
export const listTablesToPreview = ({ tables }: ChangeSet): string[] =>
  tables.flatMap(({ name, isUntouched, isLeftOut }) => (isUntouched || isLeftOut ? [] : name))

/**
 * Marks the compared tables, and adds those that only got inserts. Conflicts give a warning only if no copy-back
 * can follow.
 */
export function describeUndo(changeSet: ChangeSet, compared: readonly TablePreview[]) {
  const tables = compared.map(
    (table): TablePreview => ({
      ...table,
      isUnconnected: findChanges(changeSet, table.name)?.isUnconnected || undefined,
    }),
  )
  for (const { name, counts } of changeSet.tables.filter(({ isLeftOut }) => isLeftOut)) {
    const remark = `It only got ${plural(counts.inserted, 'new row')}, like a log, and stays as it is. To remove them too, add --table ${quoteShellArg(name)} to the copy-back`
    tables.push({ name, rows: 0, isLeftOut: true, changes: [remark] })
  }
  const [first] = changeSet.tables
  const nothing = { returned: 0, reverted: 0, removed: 0, conflicts: 0 }
  if (first && tables.length === 0) tables.push({ name: first.name, rows: 0, rowChanges: nothing, isUnchanged: true })

  const conflicts = tables.reduce((sum, { rowChanges }) => sum + (rowChanges?.conflicts ?? 0), 0)
  const isFinal = listTablesToCopyBack(tables).length === 0
  const remains =
    isFinal && conflicts > 0 ? `the mistake remains in ${plural(conflicts, 'row')} with a conflict` : undefined
  return {
    tables,
    partialTables: changeSet.tables.flatMap(({ name, loaded, isUntouched }) =>
      loaded === 'all' || isUntouched ? [] : name,
    ),
    warnings: [...changeSet.warnings, ...toWarnings('conflicts', remains)],
  }
}
