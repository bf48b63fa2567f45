import type { Client } from '../postgres-common/connect.ts'
import { type Entry, hasInserts, isLoadedDirectly, sqlNameOf, targetOf } from './archive-head.ts'
import { deleteRows, isEmpty, type Place, withLoadSession } from './load-session.ts'
import type { Refused } from './refused.ts'
import { lookUp } from './reload-rows.ts'
import type { Lacking } from './second-pass.ts'

/**
 * Determines which data entries must be loaded again. The database is queried, because pg_restore names tables without their schema, and a
 * quoted row can imitate any name.
 *
 * On return, the tables in `again` have no loaded rows. `unknown` has the errors that a retry cannot fix.
 */
export async function prepareReload(
  place: Place,
  entries: readonly Entry[],
  refused: readonly Refused[],
): Promise<{ again: Entry[]; unknown: Lacking[] }> {
  const { TABLE: tables = [], 'TABLE DATA': data = [] } = Object.groupBy(entries, ({ kind }) => kind)
  // A missing table has already been reported.
  const said = new Set(tables.map(({ schema, name }) => `relation "${schema}.${name}" does not exist`))
  const ofRows = refused.filter(({ statement, error }) => statement === undefined && !said.has(error))
  const again = new Set<Entry>()
  const unknown: Lacking[] = []
  for (const [table, refusals] of Map.groupBy(ofRows, (one) => one.table)) {
    const called = data.filter(({ name }) => name === table)
    const found = await withLoadSession(place, (client) => withoutRows(client, called, data))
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
async function withoutRows(client: Client, called: readonly Entry[], data: readonly Entry[]): Promise<Entry[]> {
  const parents = new Set(called.filter((entry) => !isLoadedDirectly(entry)).map(targetOf))
  const empty: Entry[] = []
  for (const entry of new Set([...called, ...data.filter((one) => parents.has(targetOf(one)))])) {
    if ((await lookUp(client, 'select where to_regclass($1) is not null', [sqlNameOf(entry)])).length === 0) continue
    if (hasInserts(entry) || !isLoadedDirectly(entry)) await deleteRows(client, entry)
    if (await isEmpty(client, entry)) empty.push(entry)
  }
  return empty
}
