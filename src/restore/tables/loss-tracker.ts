/** Tracks, within one session, the rows that each live table lacks, and which of them are to come back. */
import { countRows, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { type MergePlan, planTableRestore } from './choose-strategy.ts'
import { compareRows } from './compare-rows.ts'
import { isMarkedSql } from './condition.ts'
import { createTempTable } from './row-files.ts'
import type { TableInfo } from './table-info.ts'

/** The restored rows that a live table lacks. The FROM clauses have the alias `t`, and end in a WHERE condition. */
export interface MissingRows {
  plan: MergePlan
  missing: string
  count: number
  /** The missing rows that are to come back. */
  selected: string
  selectedCount: number
  /** The rows that the live table has with other values. */
  changed: string
  /** True if the live table has none of the rows of the backup. */
  isEmptied: boolean
  /** Selects or deselects the missing rows that match an SQL condition. Returns the number of rows that this changes. */
  mark(isSelected: boolean, condition: string): Promise<number>
}

export type LossTracker = ReturnType<typeof createLossTracker>

/**
 * Creates a tracker. The restored session must have hidden the user-defined code of its tables.
 *
 * @param countOmitted - Returns the number of rows of a table that the restore has not loaded.
 */
export function createLossTracker(sessions: TableRestoreSessions, countOmitted: (table: TableInfo) => number) {
  const { restored, live } = sessions
  const compared = new Map<string, MissingRows>()

  async function findMissingRows(plan: MergePlan): Promise<MissingRows> {
    const { name } = plan.table
    const { missing, changed } = await compareRows(sessions, plan, `${name} t where true`)
    const marks = await createTempTable(
      restored,
      `(relation, address, is_selected) as select t.tableoid, t.ctid, false from ${missing}`,
    )
    await restored.query(`analyze ${marks}`)
    const count = await countRows(restored, marks)
    return {
      plan,
      changed,
      count,
      missing: `${name} t where ${isMarkedSql(marks)}`,
      selected: `${name} t where ${isMarkedSql(`${marks} where is_selected`)}`,
      selectedCount: 0,
      isEmptied: count === countOmitted(plan.table) + (await countRows(restored, name)),
      async mark(this: MissingRows, isSelected, condition) {
        const { rowCount } = await restored.query(`update ${marks} m set is_selected = ${isSelected} from ${name} t
          where (t.tableoid, t.ctid) = (m.relation, m.address) and m.is_selected <> ${isSelected} and ${condition}`)
        if (!rowCount) return 0
        await restored.query(`analyze ${marks}`)
        this.selectedCount += isSelected ? rowCount : -rowCount
        return rowCount
      },
    }
  }

  return {
    list: (): MissingRows[] => [...compared.values()],

    /** Returns the result for a table that was compared, or for the compared table that it is a partition of. */
    find: (name: string) =>
      compared.get(name) ?? [...compared.values()].find(({ plan }) => plan.table.tree.includes(name)),

    /** Compares a table once. Returns undefined if its rows cannot be merged into the live table. */
    async compare(table: TableInfo, { allowsNoKey }: { allowsNoKey: boolean }): Promise<MissingRows | undefined> {
      const known = this.find(table.name)
      if (known) return known
      const plan = await planTableRestore(live, table, { suffix: '', allowsNoKey })
      if (plan.way === 'merge') compared.set(table.name, await findMissingRows(plan))
      return compared.get(table.name)
    },
  }
}
