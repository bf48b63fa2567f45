/** What a copy-back would change, in sentences. The live database is only read. */
import { HoldfastError, messageOf } from '../core/errors.ts'
import { plural } from '../core/readable.ts'
import { compareRows, type TableRestorePlan, planTableRestore, requireOwnerPrivileges } from './plan.ts'
import { requireNoReusedKeys } from './sequences.ts'
import { toSuperuserConnection, countRows, type TableRestoreSessions, withLiveSession, withRestoredSession } from './sessions.ts'
import { findTable, type TableInfo, listUserTables } from './tables.ts'

export interface TableRestoreDatabases {
  /** Connection string of the restored instance. `live()` resolves to the connection string of the live database. */
  restored: string
  live(): Promise<string>
  /** Suffix for generated table names. */
  suffix: string
  signal: AbortSignal
}

export interface TablePreview {
  name: string
  rows: number
  changes: string[]
}

/**
 * Describes what copying the tables would change, without writing to the live database. If `names` is empty, it only counts the rows of all
 * tables.
 *
 * @returns The previews, and in `unknown` the names that match no restored table.
 */
export async function previewTables(
  given: TableRestoreDatabases,
  names: readonly string[],
): Promise<{ tables: TablePreview[]; unknown: string[] }> {
  const databases = { ...given, restored: await toSuperuserConnection(given.restored) }
  return withRestoredSession(databases.restored, given.signal, async (restored) => {
    const tables: TablePreview[] = []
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

/** Returns errors as messages instead of throwing, because a restore must succeed while the live database is down. */
async function previewChanges({ signal, suffix, ...connections }: TableRestoreDatabases, table: TableInfo): Promise<string[]> {
  const changes: string[] = []
  try {
    await withLiveSession(await connections.live(), signal, async (live) => {
      const plan = await planTableRestore(live, table, { suffix })
      changes.push(...(await withRestoredSession(connections.restored, signal, (restored) => describePlan({ restored, live }, plan))))
      await requireOwnerPrivileges(live, plan)
    })
  } catch (error) {
    if (signal.aborted) throw error
    const isRefusal = error instanceof HoldfastError && error.code === 'SOURCE_UNFIT'
    changes.push(isRefusal ? `${error.message}. First ${error.next}` : `Cannot compare it with the live table: ${messageOf(error)}`)
  }
  return changes
}

async function describePlan(sessions: TableRestoreSessions, plan: TableRestorePlan): Promise<string[]> {
  if (plan.way === 'new table') return [`Copying it back creates ${plan.target} and leaves the live table alone, because ${plan.why}`]
  if (plan.way === 'recreate') {
    const { dependents } = plan.table
    return [
      'The live database does not have it. Copying it back creates it, with its indexes, triggers, rights and policies',
      ...(dependents.length > 0 ? [`It does not bring back: ${dependents.join(', ')}`] : []),
    ]
  }
  const rows = await compareRows(sessions, plan)
  await requireNoReusedKeys(sessions, plan, rows.changed)
  const [missing, changed] = [await countRows(sessions.restored, rows.missing), await countRows(sessions.restored, rows.changed)]
  const { triggers } = plan.existing
  return [
    `Copying it back inserts ${plural(missing, 'row')} that the live table lacks, by the key (${plan.key.join(', ')})`,
    ...(changed > 0 ? [`It leaves ${plural(changed, 'changed row')} alone. For the old values in a new table, add --into NAME`] : []),
    ...(triggers.length > 0 ? [`These triggers fire, unless you add --no-triggers: ${triggers.join(', ')}`] : []),
  ]
}
