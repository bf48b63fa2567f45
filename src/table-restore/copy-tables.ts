/** Entry points that preview and perform the copy of tables from a restored instance into the live database. */
import pg from 'pg'
import { errors, hasErrorCode, messageOf } from '../core/errors.ts'
import { plural } from '../core/format.ts'
import { doubleQuote, formatRestoreLoginHint } from '../core/shell.ts'
import { type Client, queryValue } from '../postgres/client.ts'
import { NO_EVENT_TRIGGERS } from '../postgres/session-settings.ts'
import { addForeignKeys, validateCheckConstraints } from './constraints.ts'
import { buildTableDdl, type SchemaDumpOptions } from './ddl.ts'
import { compareRows, type NewTableNaming, planTableRestore, requireOwnerPrivileges, type TableRestorePlan } from './choose-strategy.ts'
import { advanceSequences, requireNoReusedKeys } from './sequences.ts'
import { countRows, type TableRestoreSessions, toSuperuserConnection, withLiveSession, withRestoredSession } from './sessions.ts'
import { requireLiveDiskSpace, type RowsToCopy, selectRowsToCopy, stageRows } from './stage-rows.ts'
import { findTable, listUserTables, type TableInfo } from './table-info.ts'
import {
  type CopiedTables,
  findCommittedResult,
  INTO_HINT,
  type PreparedTable,
  type TransactionOptions,
  writeTables,
} from './transaction.ts'

export interface CopyTablesOptions extends TableRestoreDatabases, NewTableNaming, SchemaDumpOptions, TransactionOptions {
  /** Table names as the user typed them. */
  tables: readonly string[]
  /**
   * The tables whose rows were restored, if the restore was limited to some tables. All other tables are empty in the restored instance.
   */
  restoredTables?: readonly string[] | undefined
}

/**
 * Copies the rows of all given tables into the live database in one transaction. A retry after a commit does not insert them again.
 *
 * @throws NOT_FOUND if a table was not restored.
 * @throws SOURCE_LOCKED if a lock is unavailable or an earlier attempt is still running.
 * @throws SOURCE_UNFIT if the live database rejects the change.
 * @throws SPACE_SHORT if the live server has too little disk space.
 */
export async function copyTablesBack(input: CopyTablesOptions): Promise<CopiedTables> {
  const options = { ...input, restored: await toSuperuserConnection(input.restored) }
  return withRestoredSession(options.restored, options.signal, async (restored) =>
    withLiveSession(await options.live(), options.signal, (live) => copyTables({ restored, live }, options)),
  )
}

async function copyTables(sessions: TableRestoreSessions, options: CopyTablesOptions): Promise<CopiedTables> {
  const { restored, live } = sessions
  const tables = await resolveTables(restored, options)
  const committed = await findCommittedResult(live, options.receipt)
  const copied = committed ?? (await planAndWrite(sessions, tables, options).catch((error) => rethrowDatabaseError(error, options.tables)))
  const recreated = tables.filter(({ name }) => copied.tables.some((result) => result.name === name && result.method === 'recreate'))
  for (const table of recreated)
    copied.warnings.push(...(await addForeignKeys(sessions, table)), ...(await validateCheckConstraints(live, table)))
  for (const table of recreated) copied.warnings.push(...(await warnAboutLostDependents(live, table, options.restored)))
  return copied
}

/** Resolves the table names, removes duplicates, and sorts each table after the tables that it references. */
async function resolveTables(restored: Client, { tables: names, restoredTables }: CopyTablesOptions): Promise<TableInfo[]> {
  const found = new Map<string, TableInfo>()
  for (const name of names) {
    const table = await findTable(restored, name)
    if (!table || restoredTables?.includes(table.name) === false)
      throw errors.notFound(`Cannot copy ${name} back: this instance does not have its rows`, {
        object: name,
        next: 'choose a table that the restore listed, or restore this table with --table',
      })
    found.set(table.name, table)
  }
  for (const { tree } of [...found.values()]) for (const part of tree.slice(1)) found.delete(part)
  const take = (name: string): TableInfo[] => {
    const table = found.get(name)
    found.delete(name)
    return table ? [...table.references.flatMap(take), table] : []
  }
  return [...found.keys()].flatMap(take)
}

async function planAndWrite(sessions: TableRestoreSessions, tables: readonly TableInfo[], options: CopyTablesOptions) {
  const { live } = sessions
  const { triggers } = options
  const isSuperuser = (await queryValue(live, 'show is_superuser')) === 'on'
  const planned: (Omit<PreparedTable, 'rows'> & { selections: RowsToCopy[] })[] = []
  for (const table of tables) {
    const plan = await planTableRestore(live, table, options)
    await requireOwnerPrivileges(live, plan)
    if (!triggers && plan.way === 'merge' && plan.existing.hasReplicaTriggers)
      throw errors.sourceUnfit(`Cannot disable the triggers of ${table.name}: some are ENABLE ALWAYS or ENABLE REPLICA`, {
        object: table.name,
        next: `omit --no-triggers. ${INTO_HINT}`,
      })
    planned.push({ plan, ...(await buildTableDdl(sessions, plan, options)), selections: await selectRowsToCopy(sessions, plan) })
  }
  const allRows = planned.flatMap(({ selections }) => selections)
  if (isSuperuser) await requireLiveDiskSpace(sessions, allRows)
  // Up to this line, the live database was only read.
  if (isSuperuser || !triggers) await live.query(NO_EVENT_TRIGGERS)
  const all: PreparedTable[] = []
  for (const { selections, ...table } of planned)
    all.push({ ...table, rows: await Array.fromAsync(selections, (rows) => stageRows(sessions, rows)) })
  for (const { plan } of all) await advanceSequences(sessions, plan)
  return writeTables(live, all, { ...options, isSuperuser })
}

async function warnAboutLostDependents(live: Client, { name, dependents }: TableInfo, restored: string): Promise<string[]> {
  const present = (await findTable(live, name))?.dependents ?? []
  const lost = dependents.filter((dependent) => !present.includes(dependent))
  if (lost.length === 0) return []
  const print = `pg_dump --schema-only ${doubleQuote(restored)}`
  return [
    `${name} was restored without these dependent objects: ${lost.join(', ')}. Before you discard the instance, print their SQL: ${print}`,
  ]
}

/** The next step to suggest if the live database rejects the restored rows, keyed by SQLSTATE. */
const HINTS_BY_SQLSTATE: Record<string, string> = {
  '23503': `copy the referenced table back in the same command, with another --table. If you already did, a live row in that table conflicts with a restored row on a unique key, or the tables reference each other. ${INTO_HINT}`,
  '23514': `restored rows violate the check constraint, or their partition was dropped. In the latter case, restore the partition by name. ${INTO_HINT}`,
  '57014': 'attaching a large partition would block other tables for too long. Add --into NAME, and attach that table at a quiet time',
  '42P07': 'choose an unused table name: --into NAME',
  '42501': `grant the missing privilege to the table's owner. If a superuser is required, ${formatRestoreLoginHint('a superuser')}`,
}

function rethrowDatabaseError(error: unknown, tables: readonly string[]): never {
  // After a lost connection, the commit may have succeeded. The next attempt checks the receipt.
  if (!(error instanceof pg.DatabaseError) || /^(?:08|57P)/.test(error.code ?? '')) throw error
  const { code = '' } = error
  const object = tables.join(', ')
  const message = `Cannot copy ${object} back, and no row was written: ${messageOf(error)}`
  if (['55P03', '40P01'].includes(code)) throw errors.sourceLocked(message, { object })
  throw errors.sourceUnfit(message, { object, next: HINTS_BY_SQLSTATE[code] ?? `fix the cause in the live database. ${INTO_HINT}` })
}

export interface TableRestoreDatabases {
  /** Connection string of the restored instance. `live()` resolves to the connection string of the live database. */
  restored: string
  live(): Promise<string>
  /** Used in the name `<table>_recovered_<suffix>` if the restored rows are copied into a new table. */
  suffix: string
  /** True if the copy will use another login than `live()`, so that a preview cannot check its privileges. */
  hasRestoreLogin?: boolean
  signal: AbortSignal
}

/**
 * Previews the changes that copying the tables would make, without writing to the live database. If `names` is empty, only counts the rows
 * of all tables.
 *
 * @returns The previews, and in `unknown` the names that match no restored table.
 */
export async function previewTables(input: TableRestoreDatabases, names: readonly string[]) {
  const databases = { ...input, restored: await toSuperuserConnection(input.restored) }
  return withRestoredSession(databases.restored, input.signal, async (restored) => {
    const tables: { name: string; rows: number; changes: string[] }[] = []
    const unknown: string[] = []
    if (names.length === 0)
      for (const name of await listUserTables(restored)) tables.push({ name, rows: await countRows(restored, name), changes: [] })
    for (const typed of names) {
      const table = await findTable(restored, typed)
      if (!table) unknown.push(typed)
      else if (!tables.some(({ name }) => name === table.name))
        tables.push({ name: table.name, rows: await countRows(restored, table.name), changes: await previewChanges(databases, table) })
    }
    return { tables, unknown }
  })
}

/**
 * Describes the changes that copying one table would make in the live database. Errors are returned as messages and not thrown, because a
 * restore must succeed while the live database is down.
 */
async function previewChanges(
  { signal, suffix, hasRestoreLogin, ...connections }: TableRestoreDatabases,
  table: TableInfo,
): Promise<string[]> {
  const changes: string[] = []
  try {
    await withLiveSession(await connections.live(), signal, async (live) => {
      const plan = await planTableRestore(live, table, { suffix })
      changes.push(...(await withRestoredSession(connections.restored, signal, (restored) => describePlan({ restored, live }, plan))))
      if (!hasRestoreLogin) await requireOwnerPrivileges(live, plan)
    })
  } catch (error) {
    if (signal.aborted) throw error
    const isUnfit = hasErrorCode(error, 'SOURCE_UNFIT')
    changes.push(isUnfit ? `${error.message}. First ${error.next}` : `Cannot compare it with the live table: ${messageOf(error)}`)
  }
  return changes
}

async function describePlan(sessions: TableRestoreSessions, plan: TableRestorePlan): Promise<string[]> {
  if (plan.way === 'new table') return [`Copying it back creates ${plan.target} and does not change the live table, because ${plan.reason}`]
  if (plan.way === 'recreate') {
    const { dependents } = plan.table
    return [
      'The table is missing from the live database. Copying it back recreates it with its indexes, triggers, privileges and policies',
      ...(dependents.length > 0 ? [`These dependent objects are not restored: ${dependents.join(', ')}`] : []),
    ]
  }
  const rows = await compareRows(sessions, plan)
  await requireNoReusedKeys(sessions, plan, rows.changed)
  const [missing, changed] = [await countRows(sessions.restored, rows.missing), await countRows(sessions.restored, rows.changed)]
  const { triggers } = plan.existing
  return [
    `Copying it back inserts ${plural(missing, 'row')} that the live table lacks, matched by the key (${plan.key.join(', ')})`,
    ...(changed > 0 ? [`It skips ${plural(changed, 'changed row')}. To get the old values in a new table, add --into NAME`] : []),
    ...(triggers.length > 0 ? [`These triggers fire, unless you add --no-triggers: ${triggers.join(', ')}`] : []),
  ]
}
