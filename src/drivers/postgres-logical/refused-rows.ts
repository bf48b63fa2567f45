import type { Client } from '../postgres-common/connect.ts'
import { type TocEntry, hasInserts, isLoadedDirectly, qualifiedEntryName, loadTargetName } from './archive-head.ts'
import { deleteLoadedRows, hasNoLoadedRows, type LoadTarget, withLoadSession } from './load-session.ts'
import type { RestoreRejection } from './refused.ts'
import { queryByName } from './reload-rows.ts'
import type { MissingObject } from './second-pass.ts'

/**
 * Determines which data entries must be loaded again. The database is queried, because pg_restore names tables without their schema, and a
 * quoted row can imitate any name.
 *
 * On return, the tables in `again` have no loaded rows. `unknown` has the errors that a retry cannot fix.
 */
export async function prepareReload(
  target: LoadTarget,
  entries: readonly TocEntry[],
  refused: readonly RestoreRejection[],
): Promise<{ again: TocEntry[]; unknown: MissingObject[] }> {
  const { TABLE: tables = [], 'TABLE DATA': data = [] } = Object.groupBy(entries, ({ kind }) => kind)
  // A missing table has already been reported.
  const alreadyReported = new Set(tables.map(({ schema, name }) => `relation "${schema}.${name}" does not exist`))
  const ofRows = refused.filter(({ statement, error }) => statement === undefined && !alreadyReported.has(error))
  const again = new Set<TocEntry>()
  const unknown: MissingObject[] = []
  for (const [table, refusals] of Map.groupBy(ofRows, (one) => one.table)) {
    const called = data.filter(({ name }) => name === table)
    const found = await withLoadSession(target, (client) => resetFailedTables(client, called, data))
    for (const entry of found) again.add(entry)
    const entry = called.length === 1 ? called[0] : undefined
    // Rejected INSERT statements produce one error each, so report at most one error per table.
    const most = table === undefined ? refusals.length : Math.max(called.length, 1)
    unknown.push(...refusals.slice(found.length, most).map((one) => ({ ...one, entry })))
  }
  return { again: data.filter((entry) => again.has(entry)), unknown }
}

/**
 * Returns the entries whose tables have no loaded rows, after deleting partial loads. Rows that are loaded through a parent may land in any
 * partition, so all its partitions are emptied.
 */
async function resetFailedTables(client: Client, called: readonly TocEntry[], data: readonly TocEntry[]): Promise<TocEntry[]> {
  const parents = new Set(called.filter((entry) => !isLoadedDirectly(entry)).map(loadTargetName))
  const empty: TocEntry[] = []
  for (const entry of new Set([...called, ...data.filter((one) => parents.has(loadTargetName(one)))])) {
    if ((await queryByName(client, 'select where to_regclass($1) is not null', [qualifiedEntryName(entry)])).length === 0) continue
    if (hasInserts(entry) || !isLoadedDirectly(entry)) await deleteLoadedRows(client, entry)
    if (await hasNoLoadedRows(client, entry)) empty.push(entry)
  }
  return empty
}
