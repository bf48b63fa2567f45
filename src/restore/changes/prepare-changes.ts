/** Turns the row versions of a replay into the change set that a request selects. */
import { createReadStream } from 'node:fs'
import { rm } from 'node:fs/promises'
import { errors } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import {
  type TableRestoreDatabases,
  withLiveSession,
  withRestoredSession,
} from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { copyIntoRestored } from '../../postgres/restore/write-restored.ts'
import { findMergeProblem } from '../tables/choose-strategy.ts'
import { matchCondition } from '../tables/condition.ts'
import { listDependentObjects } from '../tables/find-dependents.ts'
import { listOutgoingKeys } from '../tables/related-tables.ts'
import { resolveRevertedColumns } from '../tables/revert.ts'
import { createTempTable, saveRows } from '../tables/row-files.ts'
import { findTable, pickColumns, type TableInfo } from '../tables/table-info.ts'
import { describeDrop } from '../undo/changed-definitions.ts'
import { IMPORT_FACTOR } from '../undo/searched-tables.ts'
import type { CapturedChanges, CapturedTable } from './captured-changes.ts'
import {
  type ChangeSet,
  combineVersions,
  expandFieldsSql,
  listPositions,
  summarizeChanges,
  type TableChanges,
} from './change-set.ts'
import { describeReference } from './references.ts'

/** The instance with the definitions from before the mistake, and the part of the mistake to undo. */
export interface ChangeRequest extends Pick<TableRestoreDatabases, 'restored' | 'live' | 'signal'> {
  /** A private folder that lives as long as the instance. */
  dir: string
  /** The tables as the user typed them. `where` and `revert` apply to them. */
  tables: readonly string[]
  where?: string
  revert?: readonly string[]
  /** If false, the other tables are left out. */
  relatedTables?: boolean
}

/** A captured table while its rows are selected. */
interface Entry {
  captured: CapturedTable
  table: TableInfo
  /** The temporary table with its changes. */
  rows: string
  summary: Pick<TableChanges, 'counts' | 'changed'>
  isNamed: boolean
  /** The foreign keys to changed tables. */
  parents: ({ parent: Entry } & ReturnType<typeof describeReference>)[]
}

/**
 * Builds the change set, and loads the old rows of those tables into the instance that may have to be created.
 *
 * @returns Also the columns that the whole mistake has changed, and the qualified names of the requested tables.
 * @throws NOT_FOUND if a requested table did not exist before the mistake, or if it has changed none of them.
 * @throws INPUT_INVALID if the condition is invalid, or a column cannot be reverted.
 */
export async function prepareChanges(request: ChangeRequest, captured: CapturedChanges & { dir: string }) {
  const { signal, where, revert, relatedTables } = request
  const isPartial = where !== undefined || revert !== undefined || relatedTables === false
  const { loads, ...prepared } = await withRestoredSession(request.restored, signal, async (restored) => {
    const named = await Array.fromAsync(request.tables, (typed) => requireTable(restored, typed))
    const entries = await readEntries(restored, captured, named)
    if (named.length > 0 && !entries.some(({ isNamed }) => isNamed))
      throw errors.notFound(`These transactions did not change ${formatShortList(request.tables)}`, {
        object: request.tables[0],
        next: `leave out --table to undo their changes of ${formatShortList(captured.tables.map(({ name }) => name))}`,
      })

    // The description of the mistake names all its columns, also if the request selects only some.
    const changed = entries.flatMap(({ captured, summary }) =>
      summary.changed.length > 0 ? { table: captured.name, columns: summary.changed } : [],
    )
    if (isPartial) {
      await narrowChanges(restored, request, entries)
      for (const entry of entries) entry.summary = await summarizeChanges(restored, entry.captured, entry.rows)
    }

    const { wholeTables } = captured
    const unmergeable = await listUnmergeable(request, entries)
    const saved = await Array.fromAsync(entries, (entry) =>
      saveEntry(restored, entry, { entries, unmergeable, wholeTables, isPartial, dir: request.dir }),
    )
    const tables = saved.map(({ table }) => table)
    markTables(entries, tables)
    const warnings = await warnOfRemainder(
      restored,
      request,
      isPartial ? { ...captured, definitions: [] } : captured,
      entries,
    )
    const changeSet: ChangeSet = { tables, isPartial, wholeTables, warnings }
    return { changeSet, changed, named: named.flatMap(({ tree }) => tree.map(unquoteKeywords)), loads: saved }
  })

  // The session above never commits, because its temporary tables are large.
  await withRestoredSession(request.restored, signal, async (restored) => {
    for (const { table, oldRows } of loads) {
      if (!oldRows) continue
      const { name } = await requireTable(restored, table.name)
      const text = createReadStream(oldRows)
      await restored.query('begin')
      await copyIntoRestored(restored, { table: name, ownerOf: name, columns: table.columns, text })
      await restored.query('commit').finally(() => rm(oldRows))
    }
  })
  return prepared
}

/** Writes the selected changes of a table to a file. `oldRows` is the file of the rows to load into the instance, if any. */
async function saveEntry(
  restored: Client,
  entry: Entry,
  scope: { entries: Entry[]; unmergeable: Entry[]; wholeTables: string[]; isPartial: boolean; dir: string },
): Promise<{ table: TableChanges; oldRows?: string }> {
  const { entries, isPartial, dir } = scope
  const { captured, summary, rows, isNamed } = entry
  const { name, columns, key, ddl } = captured
  const kept = ['s.is_selected', ...listNeededParents(entry, entries, isPartial)].join(' or ')
  const path = await saveRows(restored, `(select * from ${rows} s where ${kept})`, dir)
  const isUntouched = Object.values(summary.counts).every((count) => count === 0) && (isPartial || !ddl)
  const table = { name, columns, key, ddl, ...summary, path, isUntouched, isReferring: isPartial && !isNamed }
  if (scope.wholeTables.includes(name)) return { table: { ...table, loaded: 'all' } }
  if (isUntouched || !(ddl || scope.unmergeable.includes(entry))) return { table }

  const oldRows = expandFieldsSql(table, 's.before', `${rows} s where s.before is not null`)
  return {
    table: { ...table, loaded: ddl === 'dropped' || ddl === 'altered' ? 'all' : 'changed' },
    oldRows: await saveRows(restored, `(select * from ${oldRows})`, dir),
  }
}

/** Returns the warnings about the parts of a mistake that a repair cannot undo, or cannot know. */
async function warnOfRemainder(
  restored: Client,
  request: ChangeRequest,
  captured: CapturedChanges,
  entries: readonly Entry[],
) {
  // The copy-back of a missing table recreates its dependent objects, or else warns of them itself.
  const missing = await listMissingTables(request, entries)
  const dependents = missing.length > 0 ? (await listDependentObjects(restored, missing)).map(describeDrop) : []
  const definitions = captured.definitions.filter((phrase) => !dependents.includes(phrase))
  const excluded = captured.tables.filter((table) => !entries.some((entry) => entry.captured === table))
  const parents = entries.filter(({ summary }) => summary.counts.deleted > 0)
  return [
    ...captured.warnings.filter(isRemainder),
    ...toWarnings(
      'not-restored',
      definitions.length > 0
        ? `a repair does not undo these changes of definitions: ${formatShortList(definitions)}`
        : undefined,
      ...excluded.map(({ name }) => `the mistake also changed ${name}, which the settings of the source exclude`),
    ),
    ...(await warnOfUnloggedChildren(restored, parents)),
  ]
}

/** Returns true for a warning of the replay that the copy-back repeats, because a part of the mistake may remain. */
export const isRemainder = ({ id }: Warning): boolean => id === 'not-restored' || id === 'not-checked'

/** Warns about the unlogged tables that refer to deleted rows. The WAL does not show what a cascade did to them. */
async function warnOfUnloggedChildren(restored: Client, parents: readonly Entry[]): Promise<Warning[]> {
  const sql = `select distinct c.oid::regclass::text from pg_constraint k join pg_class c on c.oid = k.conrelid
    where k.contype = 'f' and c.relpersistence = 'u' and k.confrelid = any($1::regclass[]) order by 1`
  const names = await queryColumn(
    restored,
    sql,
    parents.flatMap(({ table }) => table.tree),
  )
  const message = `the WAL has no rows of unlogged tables, so ${formatShortList(names)} may have lost rows too. To check, restore them from a dump`
  return toWarnings('not-checked', names.length > 0 ? message : undefined)
}

async function requireTable(restored: Client, typed: string): Promise<TableInfo> {
  const table = await findTable(restored, typed)
  if (table) return table
  throw errors.notFound(`Before the mistake, the database had no table ${typed} whose rows are in the WAL`, {
    object: typed,
    next: 'use the name that it had then. For an unlogged table, leave out --undo',
  })
}

/** Combines the versions of each table, and sorts each table after the tables that it refers to. */
async function readEntries(restored: Client, captured: CapturedChanges & { dir: string }, named: readonly TableInfo[]) {
  const entries: Entry[] = []
  for (const each of captured.tables) {
    const table = await findTable(restored, each.name)
    if (!table) continue
    const isNamed = named.some(
      ({ name, tree }) => tree.includes(table.name) || (table.isPartitioned && table.tree.includes(name)),
    )
    const rows = await combineVersions(restored, each, captured.dir)
    const summary = await summarizeChanges(restored, each, rows)
    entries.push({ captured: each, table, isNamed, rows, summary, parents: [] })
  }
  for (const entry of entries)
    for (const key of await listOutgoingKeys(restored, entry.table.name)) {
      const parent = entries.find(({ table }) => (table.isPartitioned ? table.tree : [table.name]).includes(key.parent))
      const toSide = ({ table, captured }: Entry) => ({ table, changes: captured })
      if (parent) entry.parents.push({ parent, ...describeReference(key, toSide(entry), toSide(parent)) })
    }

  const pending = new Set(entries.toSorted((a, b) => Number(b.isNamed) - Number(a.isNamed)))
  const take = (entry: Entry): Entry[] =>
    pending.delete(entry) ? [...entry.parents.flatMap(({ parent }) => take(parent)), entry] : []
  return [...pending].flatMap(take)
}

/** Selects the requested rows and columns of the named tables, and the changed rows that refer to those rows. */
async function narrowChanges(restored: Client, request: ChangeRequest, entries: readonly Entry[]): Promise<void> {
  const { where, revert, relatedTables } = request
  for (const entry of entries) {
    const { captured, table, rows, isNamed } = entry
    if (!isNamed) await restored.query(`update ${rows} set is_selected = false`)
    if (isNamed && where !== undefined) await deselectOthers(restored, request, entry)
    if (!isNamed || !revert) continue
    const { columns } = await resolveRevertedColumns(restored, table, revert, 'leave out --revert to undo all changes')
    const reverted = listPositions(captured, columns)
    const values = listPositions(captured, captured.columns).map(
      (at) => `${reverted.includes(at) ? 'before' : 'after'}[${at}]`,
    )
    await restored.query(`update ${rows} set before = array[${values.join(', ')}] where num_nulls(before, after) = 0;
      update ${rows} set is_selected = false where (before <> after) is not true`)
  }
  if (revert || relatedTables === false) return

  const statements = entries.flatMap(({ rows, parents }) =>
    parents.flatMap(({ parent, ofChild, ofParent }) =>
      ['before', 'after'].map(
        (
          row,
        ) => `update ${rows} s set is_selected = true where not s.is_selected and s.before is distinct from s.after and s.${row} is not null
          and ${ofChild(`s.${row}`)} in (
            select ${ofParent(`p.${row}`)} from ${parent.rows} p
            where p.is_selected and p.${row} is not null)`,
      ),
    ),
  )
  const addsRows = async (sql: string) => Boolean((await restored.query(sql)).rowCount)
  while ((await Array.fromAsync(statements, addsRows)).includes(true));
}

/** Tests the condition on the old rows, and on the rows that the mistake inserted. */
async function deselectOthers(restored: Client, request: ChangeRequest, { captured, table, rows }: Entry) {
  const typed = await createTempTable(restored, `(like ${table.name} including generated, holdfast_id int8)`)
  const values = listPositions(captured, captured.columns).map((at) => `(coalesce(before, after))[${at}]`)
  const path = await saveRows(
    restored,
    `(select ${[...values, 'id'].join(', ')} from ${rows} where is_selected)`,
    request.dir,
  )
  const columns = [...captured.columns, 'holdfast_id']
  await copyIntoRestored(restored, { table: typed, ownerOf: table.name, columns, text: createReadStream(path) })
  await rm(path)
  const matches = await matchCondition(restored, table, request, `${typed} t`)
  await restored.query(
    `update ${rows} s set is_selected = false where not exists (select from ${typed} t where t.holdfast_id = s.id and ${matches})`,
  )
}

/** Returns conditions for the changed rows `s` that selected rows refer to. A live row with such a key may be another row. */
function listNeededParents(entry: Entry, entries: readonly Entry[], isPartial: boolean): string[] {
  return (isPartial ? entries : []).flatMap((child) =>
    child.parents.flatMap(({ parent, ofChild, ofParent }) =>
      parent === entry
        ? `s.before is distinct from s.after and ${ofParent('s.before')} in (
            select ${ofChild('c.before')} from ${child.rows} c where c.is_selected)`
        : [],
    ),
  )
}

/** Lists the dropped tables that the live database still lacks, with their partitions. None if it is unreachable. */
async function listMissingTables({ live, signal }: ChangeRequest, entries: readonly Entry[]): Promise<string[]> {
  const dropped = entries.filter(({ captured }) => captured.ddl === 'dropped')
  if (dropped.length === 0) return []
  const check = async (client: Client) =>
    (
      await Array.fromAsync(dropped, async ({ table }) => ((await findTable(client, table.name)) ? [] : table.tree))
    ).flat()
  return live()
    .then((connection) => withLiveSession(connection, signal, check))
    .catch(() => [])
}

/** Lists the tables whose live definition cannot take the old rows, or has other partitions. None if it is unreachable. */
async function listUnmergeable({ live, signal }: ChangeRequest, entries: readonly Entry[]): Promise<Entry[]> {
  const check = async (client: Client) => {
    const found = await Array.fromAsync(entries, async (entry) => {
      const { table, captured } = entry
      const existing = await findTable(client, table.name)
      const lacksPartition = table.isPartitioned && table.tree.some((name) => !existing?.tree.includes(name))
      const columns = pickColumns(table, captured.columns)
      return existing && (lacksPartition || findMergeProblem({ columns }, existing)) ? entry : []
    })
    return found.flat()
  }
  return live()
    .then((connection) => withLiveSession(connection, signal, check))
    .catch(() => [])
}

/** Sets `isLeftOut` and `isUnconnected`. `tables` has the order of `entries`. */
function markTables(entries: readonly Entry[], tables: readonly TableChanges[]): void {
  const getChanges = (entry: Entry) => tables[entries.indexOf(entry)] as TableChanges
  const touched = entries.filter((entry) => !getChanges(entry).isUntouched)
  const hasOnlyInserts = ({ counts, ddl }: TableChanges) => !ddl && counts.deleted + counts.updated === 0

  // An import may also update counters. Its other tables need no foreign key, like those of a polymorphic association.
  const sum = (kind: keyof TableChanges['counts']) => tables.reduce((rows, { counts }) => rows + counts[kind], 0)
  const requested = touched.filter(({ isNamed }) => isNamed)
  const isImport =
    requested.length > 0
      ? requested.every((entry) => hasOnlyInserts(getChanges(entry)))
      : sum('deleted') === 0 && sum('updated') * IMPORT_FACTOR < sum('inserted')

  // Rows that refer to removed rows must go with them.
  const losesRows = (entry: Entry) => getChanges(entry).counts.inserted > 0 && !getChanges(entry).isLeftOut
  for (const entry of touched) {
    const isNeeded =
      isImport || entry.isNamed || entry.parents.some(({ parent }) => parent !== entry && losesRows(parent))
    getChanges(entry).isLeftOut = hasOnlyInserts(getChanges(entry)) && !isNeeded
  }

  const connect = (start: readonly Entry[]) => {
    const group = new Set(start)
    const refersTo = (child: Entry, other: Entry) => child.parents.some(({ parent }) => parent === other)
    for (const member of group)
      for (const other of touched) if (refersTo(member, other) || refersTo(other, member)) group.add(other)
    return group
  }
  const included = touched.filter((entry) => !getChanges(entry).isLeftOut)
  const named = included.filter(({ isNamed }) => isNamed)
  const [main] =
    named.length > 0 ? [connect(named)] : included.map((entry) => connect([entry])).sort((a, b) => b.size - a.size)
  for (const entry of included) getChanges(entry).isUnconnected = !main?.has(entry)
}
