/**
 * Describes what copying tables back would change, and what else was lost with them, without writing to the live
 * database.
 */
import type { LostDependents, RestoredTable } from '../../contract/results.ts'
import { hasErrorCode, messageOf } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { formatWarning } from '../../core/warnings.ts'
import { findPartitionChanges } from './changed-partitions.ts'
import { compareRows, planTableRestore, requireOwnerPrivileges, type TableRestorePlan } from './choose-strategy.ts'
import type { CopyTablesOptions } from './copy-tables.ts'
import { describeDependents, findLostDependents } from './find-dependents.ts'
import { describePublications, planPublications } from './publications.ts'
import { findRelatedLosses } from './related-tables.ts'
import { requireNoReusedKeys } from './sequences.ts'
import {
  countRows,
  type TableRestoreDatabases,
  type TableRestoreSessions,
  toSuperuserConnection,
  withRestoredSession,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { findTable, listUserTables, rereadTables, type TableInfo } from './table-info.ts'
import { INTO_HINT } from './transaction.ts'
import { findViolations, type Violation } from './violations.ts'

/** The preview of a copy-back. */
export interface TablesPreview extends LostDependents {
  /** The named tables, followed by the tables that lost rows together with them. */
  tables: (Omit<RestoredTable, 'copyBack'> & { changes: string[] })[]
  /** The names that match no restored table. */
  unknown: string[]
  /** The tables that have rows in the instance, if the restore was limited to some tables. */
  restoredTables?: string[]
}

/**
 * Previews the changes that copying the tables would make. If `names` is empty, only counts the rows of all tables.
 * Errors of the live database are returned as messages and not thrown, because a restore must succeed while the live
 * database is down.
 *
 * @param input - `restoredTables`, if set, lists the tables that were restored in addition to `names`. If `dependents`
 *   is set, the lost objects of all named tables are listed, because the copy recreates them even for a table that
 *   still exists.
 */
export async function previewTables(
  input: TableRestoreDatabases & Pick<CopyTablesOptions, 'dependents'>,
  names: readonly string[],
): Promise<TablesPreview> {
  const connection = await toSuperuserConnection(input.restored)
  return withRestoredSession(connection, input.signal, async (restored) => {
    const named: TableInfo[] = []
    const unknown: string[] = []
    for (const typed of names) {
      const table = await findTable(restored, typed)
      if (!table) unknown.push(typed)
      else if (!named.some(({ name }) => name === table.name)) named.push(table)
    }
    const restoredTables = input.restoredTables && [...named.flatMap(({ tree }) => tree), ...input.restoredTables]
    const databases = { ...input, restored: connection, restoredTables }
    const preview: TablesPreview = { tables: [], unknown, restoredTables }
    const add = async (name: string, changes: string[], isRelated?: true) =>
      preview.tables.push({ name, rows: await countRows(restored, name), changes, isRelated })
    if (names.length === 0) for (const name of await listUserTables(restored)) await add(name, [])

    const ways = new Map<TableInfo, TableRestorePlan['way'] | undefined>()
    for (const table of named) {
      const { way, changes } = await previewChanges(databases, table)
      ways.set(table, way)
      await add(table.name, changes)
    }
    const merged = named.filter((table) => ways.get(table) === 'merge')
    const withDependents = named.filter((table) => input.dependents || ways.get(table) === 'recreate')
    const remarks = preview.tables[0]?.changes ?? []
    if (merged.length > 0) {
      const related = await findRelatedLosses(databases, named)
      remarks.push(...related.warnings.map(formatWarning))
      for (const { table, loss } of related.tables)
        await add(table.name, [loss, ...(await previewChanges(databases, table)).changes], true)
    }
    if (withDependents.length === 0) return preview
    const dependents = await withSessions(databases, async (sessions) =>
      findLostDependents(sessions, await rereadTables(sessions.restored, withDependents), databases),
    ).catch((error) => {
      if (input.signal.aborted) throw error
      remarks.push(`Cannot list the objects that were dropped with the table: ${messageOf(error)}`)
      return []
    })
    return { ...preview, ...describeDependents(dependents, databases) }
  })
}

async function previewChanges(databases: TableRestoreDatabases, table: TableInfo) {
  const preview: { way?: TableRestorePlan['way']; changes: string[] } = { changes: [] }
  try {
    await withSessions(databases, async (sessions) => {
      const [reread = table] = await rereadTables(sessions.restored, [table])
      const plan = await planTableRestore(sessions.live, reread, { suffix: databases.suffix })
      preview.way = plan.way
      const publications = describePublications(await planPublications(sessions, plan))
      preview.changes.push(...(await describePlan(sessions, plan)), ...publications)
      if (!databases.hasRestoreLogin) await requireOwnerPrivileges(sessions.live, plan)
    })
  } catch (error) {
    if (databases.signal.aborted) throw error
    const isUnfit = hasErrorCode(error, 'SOURCE_UNFIT')
    preview.changes.push(
      isUnfit ? `${error.message}. First ${error.next}` : `Cannot compare it with the live table: ${messageOf(error)}`,
    )
  }
  return preview
}

async function describePlan(sessions: TableRestoreSessions, plan: TableRestorePlan): Promise<string[]> {
  if (plan.way === 'new table')
    return [`Copying it back creates ${plan.target} and does not change the live table, because ${plan.reason}`]
  if (plan.way === 'recreate')
    return describeOutcome(
      'The table is missing from the live database. Copying it back recreates it with its indexes, triggers, privileges and policies',
      await findViolations(sessions, plan, `${plan.table.name} t`),
    )
  const rows = await compareRows(sessions, plan)
  await requireNoReusedKeys(sessions, plan, rows.changed)
  const missing = await countRows(sessions.restored, rows.missing)
  const changed = await countRows(sessions.restored, rows.changed)
  const { triggers } = plan.existing
  const partitions = await findPartitionChanges(sessions, plan, rows.missing)
  return [
    ...describeOutcome(
      `Copying it back inserts ${plural(missing, 'row')} that the live table lacks, matched by the key (${plan.key.join(', ')})`,
      missing > 0 ? await findViolations(sessions, plan, rows.missing) : [],
    ),
    ...(changed > 0
      ? [`It skips ${plural(changed, 'changed row')}. To get the old values in a new table, add --into NAME`]
      : []),
    ...(partitions
      ? [`${partitions.description}. The copy-back is refused if these rows fit no partition other than a default`]
      : []),
    ...(triggers.length > 0 ? [`These triggers fire, unless you add --no-triggers: ${triggers.join(', ')}`] : []),
  ]
}

/**
 * Returns the sentence `success` with the constraints that could not be evaluated, or else the reason why the copy-back
 * would fail.
 */
function describeOutcome(success: string, violations: readonly Violation[]): string[] {
  const counted = violations.flatMap(({ name, rows }) =>
    rows ? `${plural(rows, 'row')} ${rows === 1 ? 'violates' : 'violate'} ${name}` : [],
  )
  if (counted.length > 0)
    return [`Copying it back would be refused: ${counted.join(', ')}. Drop such a constraint first. ${INTO_HINT}`]
  return [
    success,
    ...violations.map(
      ({ name }) => `The copy-back is refused if a row violates ${name}, which is NOT VALID and was not checked`,
    ),
  ]
}
