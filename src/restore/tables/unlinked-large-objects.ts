/** Finds the large objects that were unlinked although live rows still refer to them. Only reads the live database. */
import { plural } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { LARGE_OBJECT_COLUMNS_SQL } from '../../postgres/restore/column-types.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { queryColumn } from '../../postgres/restore/session-queries.ts'
import type { MergePlan, TableRestorePlan } from './choose-strategy.ts'
import { matchCondition } from './condition.ts'
import {
  buildObjectIdsSql,
  formatObjectIds,
  hasLargeObjects,
  listAbsentObjects,
  listObjectIds,
} from './find-large-objects.ts'
import { aggregateLiveColumns, openLiveColumns } from './referrers.ts'
import { getCondition, type TableRestoreScope } from './select-rows.ts'

/** The large objects that live rows refer to, and that the live database lacks. */
export interface UnlinkedObjects {
  /** The OIDs of the objects that the backup has. */
  ids: number[]
  /** Says what a copy-back leaves lost, or cannot check. */
  warnings: Warning[]
  /** Like `warnings`, for columns of which no object comes back. Their OIDs may identify something else. */
  remarks: string[]
}

/**
 * Finds the unlinked objects of the live tables that `plans` merge into. With a condition, only the objects of the
 * matching rows of the backup count. Finds none for a revert or an undo, which are limited to their own changes.
 */
export async function findUnlinkedObjects(
  sessions: TableRestoreSessions,
  scope: TableRestoreScope,
  plans: readonly TableRestorePlan[],
): Promise<UnlinkedObjects> {
  const { restored, live } = sessions
  const found: UnlinkedObjects = { ids: [], warnings: [], remarks: [] }
  if (scope.changeSet || !(await hasLargeObjects(restored))) return found

  for (const plan of plans.filter((plan) => plan.way === 'merge')) {
    const liveColumns = await queryColumn(live, LARGE_OBJECT_COLUMNS_SQL, [plan.target])
    const columns = await queryColumn(restored, LARGE_OBJECT_COLUMNS_SQL, [plan.table.name])
    for (const column of columns.filter((name) => liveColumns.includes(name))) {
      const label = `${plan.target}.${column}`
      const { ids, problem } = await listDanglingIds(sessions, plan, column)
      if (problem)
        found.warnings.push({
          id: 'not-checked',
          message: `cannot check whether the large objects of ${label} exist, because ${problem}`,
        })

      // Objects that are newer than the backup, or were lost before it, cannot come back.
      const selected = await selectMatchingIds(sessions, scope, plan, column, ids)
      const unknown = await listAbsentObjects(restored, selected)
      found.ids = [...new Set(selected).difference(new Set(unknown)).union(new Set(found.ids))]
      if (unknown.length === 0) continue
      const message = `the live rows refer in ${label} to ${plural(unknown.length, 'large object')} that neither the live database nor the backup has: ${formatObjectIds(unknown)}. If that column refers to large objects, try a later or an earlier recovery point`
      if (unknown.length < selected.length) found.warnings.push({ id: 'not-restored', message })
      else found.remarks.push(message)
    }
  }
  return found
}

/** Returns the OIDs in a live column that identify no large object, and the reason if some rows cannot be read. */
async function listDanglingIds(sessions: TableRestoreSessions, { existing }: MergePlan, column: string) {
  const { restored, live } = sessions
  let ids: number[] = []
  for (const name of existing.isPartitioned ? [existing.name] : existing.tree) {
    const opened = await openLiveColumns(sessions, name, [column])
    if (opened.problem !== undefined) return { ids, problem: opened.problem }

    // The query runs in the restored instance if the live table has user-defined code.
    const build = (from: string, isCopied: boolean) =>
      `select o.id from (${buildObjectIdsSql(column, from)}) o
        where ${isCopied} or not exists (select from pg_catalog.pg_largeobject_metadata m where m.oid = o.id)`
    const result = await aggregateLiveColumns(sessions, opened, { columns: [column], result: 'id oid', build })
    const candidates = await queryColumn<number>(restored, `select r.id from ${result} r order by 1`)
    await restored.query(`drop table ${result}`)
    ids = [...new Set([...ids, ...(await listAbsentObjects(live, candidates))])]
  }
  return { ids }
}

/** Limits `ids` to the objects of the restored rows that match the condition, if there is one. */
async function selectMatchingIds(
  { restored }: TableRestoreSessions,
  scope: TableRestoreScope,
  { table }: MergePlan,
  column: string,
  ids: number[],
): Promise<number[]> {
  const condition = getCondition(scope, table)
  if (ids.length === 0 || condition.where === undefined) return ids
  const all = `${table.name} t`
  const from = `${all} where ${await matchCondition(restored, table, condition, all)}`
  const matching = new Set(await listObjectIds(restored, column, from))
  return ids.filter((id) => matching.has(id))
}
