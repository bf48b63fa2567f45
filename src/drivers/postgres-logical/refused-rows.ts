/** Which entries of an archive have to be loaded again: pg_restore names a table without its schema, and a quoted row may name any. */
import type { Client } from '../postgres-common/connect.ts'
import { type Entry, hasInserts, isLoadedDirectly, sqlNameOf, targetOf } from './archive-head.ts'
import { deleteRows, isEmpty, type Place, withLoadSession } from './load-session.ts'
import type { Refused } from './refused.ts'
import { lookUp } from './reload-rows.ts'
import type { Lacking } from './second-pass.ts'

/** None of the rows of `again` is in the database afterwards. `unknown` are refusals that no second try would help. */
export async function prepareReload(
  place: Place,
  entries: readonly Entry[],
  refused: readonly Refused[],
): Promise<{ again: Entry[]; unknown: Lacking[] }> {
  const { TABLE: tables = [], 'TABLE DATA': data = [] } = Object.groupBy(entries, ({ kind }) => kind)
  // That a table itself is missing was said already.
  const said = new Set(tables.map(({ schema, name }) => `relation "${schema}.${name}" does not exist`))
  const ofRows = refused.filter(({ statement, error }) => statement === undefined && !said.has(error))
  const again = new Set<Entry>()
  const unknown: Lacking[] = []
  for (const [table, refusals] of Map.groupBy(ofRows, (one) => one.table)) {
    const called = data.filter(({ name }) => name === table)
    const found = await withLoadSession(place, (client) => withoutRows(client, called, data))
    for (const entry of found) again.add(entry)
    const entry = called.length === 1 ? called[0] : undefined
    // INSERT statements are refused one by one.
    const most = table === undefined ? refusals.length : Math.max(called.length, 1)
    unknown.push(...refusals.slice(found.length, most).map((one) => ({ ...one, entry })))
  }
  return { again: data.filter((entry) => again.has(entry)), unknown }
}

/** Rows that are loaded through a parent land in other partitions than they came from: all of those are emptied. */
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
