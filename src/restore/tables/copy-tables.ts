/**
 * Copies tables from a restored instance into the live database, and reports the rows and objects that are still
 * missing.
 */
import pg from 'pg'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { formatRestoreLoginHint } from '../../core/shell.ts'
import { toWarnings } from '../../core/warnings.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'
import { NO_EVENT_TRIGGERS } from '../../postgres/connection/session-settings.ts'
import { findChanges, includesTree, isDestructive } from '../changes/change-set.ts'
import { planChangedTable } from '../changes/plan-repair.ts'
import { requireSameParents } from '../changes/replaced-parents.ts'
import { stageChanges } from '../changes/run-decisions.ts'
import { planRepair } from '../changes/stage-repair.ts'
import { analyzeTables } from './analyze.ts'
import { requireSameCatalog } from './catalog-digest.ts'
import { addForeignKeys, validateCheckConstraints } from './constraints.ts'
import { buildTableDdl } from './ddl.ts'
import { type CreationPlan, INTO_HINT, type NewTableNaming, requireOwnerPrivileges } from './choose-strategy.ts'
import { createDependents } from './create-dependents.ts'
import { describeDependents, findLostDependents } from './find-dependents.ts'
import { planLargeObjects } from './find-large-objects.ts'
import { findOrphanedRows } from './referrers.ts'
import type { SavedRevert } from './revert.ts'
import {
  createEmptySelection,
  planSelectedTable,
  type RowSelection,
  selectRows,
  type TableRestoreScope,
} from './select-rows.ts'
import { planSequenceAdvances } from './sequences.ts'
import {
  hasRestoredRows,
  type TableRestoreSessions,
  toSuperuserConnection,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { requireLiveDiskSpace, selectRowsToCopy, stageRows } from './stage-rows.ts'
import { findTable, type TableInfo } from './table-info.ts'
import {
  type CopiedTables,
  findCommittedResult,
  type PreparedTable,
  type TransactionOptions,
  writeTables,
} from './transaction.ts'
import { findUnlinkedObjects } from './unlinked-large-objects.ts'
import { requireFittingTypes, withoutViolatedTypes } from './violations.ts'

export interface CopyTablesOptions extends TableRestoreScope, NewTableNaming, TransactionOptions {
  /** Table names as the user typed them. */
  tables: readonly string[]
  /**
   * Whether to recreate the objects that were dropped with the tables. With `only`, the tables themselves are not
   * copied.
   */
  dependents?: 'with' | 'only'
  /** Set if `changeSet` comes from two dumps. */
  revert?: SavedRevert
  /** True if the user has confirmed the copy-back, and a safety backup exists. */
  mayChangeRows?: boolean
  /** The result of `digestInstanceCatalog` right after the restore. */
  catalogDigest?: string
}

/**
 * Copies the rows of all given tables into the live database in one transaction. A retry after a commit does not insert
 * them again. The result has a warning if related rows or dependent objects are still lost. If live rows would
 * be changed or removed without `mayChangeRows`, it does nothing, and has `needsConfirmation`.
 *
 * @throws NOT_FOUND if a table was not restored.
 * @throws SOURCE_LOCKED if a lock is unavailable or an earlier attempt is still running.
 * @throws SOURCE_UNFIT if the live database rejects the change.
 * @throws SPACE_SHORT if the live server has too little disk space.
 */
export async function copyTablesBack(input: CopyTablesOptions): Promise<CopiedTables> {
  const options = { ...input, restored: await toSuperuserConnection(input.restored) }
  return withSessions(options, (sessions) => copyTables(sessions, options))
}

async function copyTables(sessions: TableRestoreSessions, options: CopyTablesOptions): Promise<CopiedTables> {
  const { restored, live } = sessions
  const tables = await resolveTables(restored, options)
  if (options.dependents) await requireSameCatalog(restored, options, tables)
  const committed =
    options.dependents === 'only' ? { tables: [], warnings: [] } : await findCommittedResult(live, options.receipt)
  const copied: CopiedTables =
    committed ?? (await planAndWrite(sessions, tables, options).catch((error) => rethrowDatabaseError(error, options)))
  if (copied.needsConfirmation) return copied
  const recreated = tables.filter(({ name }) =>
    copied.tables.some((result) => result.name === name && result.method === 'recreate'),
  )
  for (const table of recreated) {
    const failures = [...(await addForeignKeys(sessions, table)), ...(await validateCheckConstraints(live, table))]
    copied.warnings.push(...toWarnings('restored-differently', ...failures))
  }
  const filled = copied.tables
    .filter(({ method, rows }) => rows > 0 || (method !== 'merge' && method !== 'undo'))
    .map(({ target }) => target)
  // ANALYZE includes the partitions of a table, but before PostgreSQL 18 not its inheritance children.
  const children = recreated.flatMap(({ isPartitioned, tree }) => (isPartitioned ? [] : tree))
  copied.warnings.push(...toWarnings('statistics', ...(await analyzeTables(live, [...filled, ...children]))))

  let lost = await findLostDependents(sessions, options.dependents ? tables : recreated, options).catch(
    (error: unknown) => {
      // The rows are committed, so a failure of pg_dump must not fail the run.
      if (!hasErrorCode(error, 'PROCESS_FAILED')) throw error
      copied.warnings.push({
        id: 'not-checked',
        message: `cannot list the objects that were dropped with the tables: ${error.message}`,
      })
      return []
    },
  )
  if (options.dependents) {
    await options.beforeCommit()
    const { created, remaining, warnings } = await createDependents(live, lost)
    copied.createdDependents = created
    copied.warnings.push(...warnings)
    lost = remaining
  }
  if (lost.length > 0)
    copied.warnings.push({
      id: 'not-restored',
      message: `these dependent objects are not restored: ${lost.map(({ name }) => name).join(', ')}`,
    })
  return { ...copied, ...describeDependents(lost, options) }
}

/** Builds the error for a table whose rows are not in the restored instance. */
export const notRestoredError = (name: string) =>
  errors.notFound(`Cannot copy ${name} back: this instance does not have its rows`, {
    object: name,
    next: 'choose a table that the restore listed, or restore this table with --table',
  })

/** Resolves the table names, removes duplicates, and sorts each table after the tables that it references. */
export async function resolveTables(
  restored: Client,
  options: TableRestoreScope & Pick<CopyTablesOptions, 'tables'>,
): Promise<TableInfo[]> {
  const found = new Map<string, TableInfo>()
  for (const name of options.tables) {
    const table = await findTable(restored, name)
    if (!table || !hasRestoredRows(options, table.name)) throw notRestoredError(name)
    found.set(table.name, table)
  }
  for (const table of [...found.values()])
    if (includesTree(options.changeSet, table)) for (const part of table.tree.slice(1)) found.delete(part)
  const take = (name: string): TableInfo[] => {
    const table = found.get(name)
    found.delete(name)
    return table ? [...table.references.flatMap(take), table] : []
  }
  return [...found.keys()].flatMap(take)
}

async function planAndWrite(
  sessions: TableRestoreSessions,
  tables: readonly TableInfo[],
  options: CopyTablesOptions,
): Promise<CopiedTables> {
  const { live } = sessions
  const { triggers, changeSet, into } = options
  const isSuperuser = (await queryValue(live, 'show is_superuser')) === 'on'

  // The related rows are found through the missing rows, so the selection must precede the copy.
  const selection = changeSet || into !== undefined ? createEmptySelection() : await selectRows(options, tables)
  const plans = await Array.fromAsync(tables, (table) => planTable(sessions, options, selection, table))
  const merged = plans.filter((plan) => plan.way === 'merge')
  if (!options.mayChangeRows && merged.some(({ target }) => isDestructive(changeSet && findChanges(changeSet, target))))
    return { tables: [], warnings: [], needsConfirmation: true }

  // The rows of a live table are decided one by one. The other tables are created.
  const { repair, rows, remainder, sequences } = await planRepair(sessions, { ...options, selection, tables }, merged)
  const created = await Array.fromAsync(
    plans.filter((plan) => plan.way !== 'merge'),
    (plan) => planCreation(sessions, options, plan),
  )
  const allRows = [...created.flatMap(({ selections }) => selections), ...rows]
  const largeObjects = await planLargeObjects(
    sessions,
    allRows.flatMap(({ written }) => written),
    await findUnlinkedObjects(sessions, options, plans),
  )
  if (largeObjects.missing.length + created.length > 0) await requireSameCatalog(sessions.restored, options, tables)
  if (isSuperuser) await requireLiveDiskSpace(sessions, allRows, largeObjects.missing)

  // Up to this line, the live database was only read.
  if (isSuperuser) await live.query(NO_EVENT_TRIGGERS)
  const altersTriggers =
    !isSuperuser && !triggers && (await live.query(NO_EVENT_TRIGGERS).then(() => false, isPermissionDenied))
  const all: PreparedTable[] = []
  for (const { selections, ...table } of created)
    all.push({ ...table, inserts: await Array.fromAsync(selections, (some) => stageRows(sessions, some)) })
  for (const table of repair.tables) await stageChanges(live, table)
  for (const { plan, warnings } of all)
    for (const advance of await planSequenceAdvances(sessions, plan)) {
      sequences.push(advance.sql)
      warnings.push(...advance.warnings)
    }
  for (const sql of sequences) await live.query(`begin; ${sql}; commit`)

  const losses = into === undefined ? remainder : { warnings: [] }
  return writeTables(sessions, all, { ...options, isSuperuser, altersTriggers, losses, largeObjects, repair })
}

/** Builds the definition of a table that the copy-back creates, and selects its rows. */
async function planCreation(sessions: TableRestoreSessions, options: CopyTablesOptions, plan: CreationPlan) {
  const ddl = await buildTableDdl(sessions, plan, options)
  const selections = await selectRowsToCopy(sessions, options, plan)
  const warnings = [...ddl.warnings]
  const from = selections[0]?.from
  if (from && plan.way === 'recreate') {
    await requireFittingTypes(sessions, plan, from)
    await requireSameParents(sessions, options, plan.table, from)
    warnings.push(...(await findOrphanedRows(sessions, plan.table, from)))
  }
  return { plan, ...ddl, warnings, selections }
}

/** Chooses the strategy for one table. Unless a script will write the rows, checks that the session can do that. */
export async function planTable(
  sessions: TableRestoreSessions,
  options: Omit<CopyTablesOptions, 'receipt' | 'beforeCommit'>,
  selection: RowSelection,
  table: TableInfo,
  { isScript = false } = {},
) {
  const { changeSet, triggers } = options
  const chosen = changeSet
    ? await planChangedTable(sessions.live, table, { ...options, changeSet })
    : await planSelectedTable(sessions, options, selection, table)
  const plan = await withoutViolatedTypes(sessions, chosen)
  if (!isScript) await requireOwnerPrivileges(sessions.live, plan)
  if (triggers || plan.way !== 'merge' || !plan.existing.hasReplicaTriggers) return plan
  throw errors.sourceUnfit(`Cannot disable the triggers of ${table.name}: some are ENABLE ALWAYS or ENABLE REPLICA`, {
    object: table.name,
    next: `omit --no-triggers. ${INTO_HINT}`,
  })
}

function isPermissionDenied(error: pg.DatabaseError): true {
  if (error.code !== '42501') throw error
  return true
}

/** The next step to suggest if the live database rejects the restored rows, keyed by SQLSTATE. */
const HINTS_BY_SQLSTATE: Record<string, string> = {
  '23502': `restored rows violate a NOT NULL constraint. Drop it, copy back, and add it again. ${INTO_HINT}`,
  '23503': `restore the table that has the parents too, and copy both back in one command. ${INTO_HINT}`,
  '23505': `a live row has the same value in that index. Remove it, or restore again with a --where that excludes the old row. ${INTO_HINT}`,
  '23514': `restored rows violate a check constraint or the bounds of a partition, or a default partition has rows within those bounds. ${INTO_HINT}`,
  '57014':
    'attaching a large partition would block other tables for too long. Add --into NAME, and attach that table at a quiet time',
  '42P07': 'choose an unused table name: --into NAME',
  '42501': `grant the missing privilege to the table's owner. If a superuser is required, ${formatRestoreLoginHint('a superuser')}`,
}

const OLD_VALUES_HINT =
  'some old values violate that constraint now. Remove the conflict, or restore again with a --where that excludes them'

/** Converts an error of either database, so that it has a next step and quotes no value. */
export function rethrowDatabaseError(
  error: unknown,
  { tables, changeSet }: Pick<CopyTablesOptions, 'tables' | 'changeSet'>,
): never {
  // After a lost connection, the commit may have succeeded. The next attempt checks the receipt.
  if (!(error instanceof pg.DatabaseError) || /^(?:08|57P)/.test(error.code ?? '')) throw error
  const { code = '' } = error
  const object = tables.join(', ')
  // The message of a data exception can quote a value, which must not reach the history of the run.
  const reason = code.startsWith('22') ? messageOf(error).replace(/".*"/s, '"…"') : messageOf(error)
  const message = `Cannot copy ${object} back, and no row was written: ${reason}`
  if (['55P03', '40P01'].includes(code)) throw errors.sourceLocked(message, { object })
  const hint = changeSet && code.startsWith('23') ? OLD_VALUES_HINT : HINTS_BY_SQLSTATE[code]
  throw errors.sourceUnfit(message, {
    object,
    next: hint ?? `fix the cause in the live database. ${INTO_HINT}`,
    details: { needsLogin: code === '42501' },
  })
}
