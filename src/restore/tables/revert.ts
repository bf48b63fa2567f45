/** Finds the values that differ between two states of a table, by key, and turns them into a change set. */
import { errors } from '../../core/errors.ts'
import { parseQualifiedName, unquoteIdentifier, unquoteKeywords } from '../../core/sql-lexer.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { buildRowTextSql, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { buildFieldsSql } from '../changes/captured-changes.ts'
import { CHANGE_COLUMNS, type ChangeSet, summarizeChanges } from '../changes/change-set.ts'
import { findMergeProblem, type MergePlan } from './choose-strategy.ts'
import { buildDigestSql, readLiveRows } from './compare-rows.ts'
import { listIncomingKeys } from './related-tables.ts'
import { createTempTable, loadRows, saveRows } from './row-files.ts'
import { formatColumnDefinitions } from './stage-rows.ts'
import { findTable, pickColumns, type TableColumn, type TableInfo } from './table-info.ts'

/** The SQL names of the columns to revert, and of the key that identifies their rows. */
export interface RevertedColumns {
  key: string[]
  columns: string[]
}

/** The values that differ between two states of a table. */
export interface SavedRevert extends RevertedColumns {
  table: string
  /** The file with the key of each row, followed by the old and the wrong value of each column. */
  path: string
  /** The recovery point with the wrong values. Undefined if they were read from the live table. */
  after?: string
  /** The number of rows that only the second state has. Their old values are unknown. */
  newRows?: number
}

/** The name of the column that holds the wrong value for the reverted column with this index. */
const getWrongName = (index: number): string => `holdfast_wrong_${index}`

/** Returns the columns of the saved file. They have no domains, because a newer constraint may refuse a wrong value. */
function listSavedColumns(table: TableInfo, { key, columns }: RevertedColumns): TableColumn[] {
  const pairs = pickColumns(table, columns).flatMap((column, index) => [
    column,
    { ...column, name: getWrongName(index) },
  ])
  return [...pickColumns(table, key), ...pairs].map((column) => ({
    ...column,
    type: column.domain?.baseType ?? column.type,
  }))
}

const INTO_ADVICE = 'get the old rows in a new table: replace --revert with --into NAME'

const refuse = (table: TableInfo, reason: string, next = INTO_ADVICE) =>
  errors.inputInvalid(`Cannot revert values of ${table.name}: ${reason}`, { object: table.name, next })

/**
 * Resolves column names as a user types them.
 *
 * @throws INPUT_INVALID if the table has no key, or a column is unknown, generated, part of the key or referenced.
 */
export async function resolveRevertedColumns(
  client: Client,
  table: TableInfo,
  typedNames: readonly string[],
  advice = INTO_ADVICE,
): Promise<RevertedColumns> {
  const [key] = table.keys
  if (!key)
    throw refuse(table, 'it has no unique key to match rows by, or has a deferrable key or inheriting tables', advice)
  const incoming = await listIncomingKeys(client, table.name)
  const identitySql = `select quote_ident(attname) from pg_attribute where attrelid = $1::regclass and attidentity = 'a'`
  const identities = await queryColumn(client, identitySql, table.name)

  const columns = typedNames.map((typed) => {
    const column = table.columns.find(({ name }) => unquoteIdentifier(name) === parseQualifiedName(typed).join('\0'))
    if (!column)
      throw refuse(table, `it has no column ${typed}`, `use one of ${table.columns.map(({ name }) => name).join(', ')}`)
    const { name, isGenerated } = column
    const reference = incoming.find(({ referencedColumns }) => referencedColumns.includes(name))
    if (key.includes(name)) throw refuse(table, `${name} is part of the key that identifies its rows`, advice)
    if (reference) throw refuse(table, `a foreign key of ${reference.child} refers to ${name}`, advice)
    if (isGenerated || identities.includes(name)) throw refuse(table, `${name} is generated`, advice)
    return name
  })
  return { key, columns: [...new Set(columns)] }
}

/**
 * Saves the values that differ between the same rows in two states.
 *
 * @param states - FROM clauses with the alias `t`.
 */
export async function saveRevert(
  restored: Client,
  { key, columns }: RevertedColumns,
  states: { before: string; after: string },
  dir: string,
): Promise<string> {
  const select = (from: string) => `(select ${[...key, ...columns].map((name) => `t.${name}`).join(', ')} from ${from})`
  const values = [...key.map((name) => `t.${name}`), ...columns.map((name) => `t.${name}, w.${name}`)]
  const query = `select ${values.join(', ')} from ${select(states.before)} t join ${select(states.after)} w
    on ${buildRowTextSql(key)} = ${buildRowTextSql(key, 'w')} where ${buildRowTextSql(columns)} <> ${buildRowTextSql(columns, 'w')}`
  return saveRows(restored, `(${query})`, dir)
}

/**
 * Checks that the live table still allows a revert.
 *
 * @throws INPUT_INVALID if it does not.
 */
export async function planRevert(live: Client, table: TableInfo, revert: RevertedColumns): Promise<MergePlan> {
  const existing = await findTable(live, table.name, ['update'])
  if (!existing) throw refuse(table, 'the live database lacks this table', 'restore it without --revert')
  const problem = findMergeProblem({ columns: pickColumns(table, [...revert.key, ...revert.columns]) }, existing)
  if (problem) throw refuse(table, problem)
  await resolveRevertedColumns(live, existing, revert.columns)
  const key = existing.keys.find((names) => unquoteKeywords(names.join()) === unquoteKeywords(revert.key.join()))
  if (!key) throw refuse(table, `the live table no longer has the key (${revert.key.join(', ')})`)
  const columns = pickColumns(table, [...revert.key, ...revert.columns])
  return { way: 'merge', table: { ...table, columns }, target: table.name, existing, key }
}

/** Loads the saved values into the restored session. Returns a FROM clause with the alias `t`. */
export const loadRevert = async (restored: Client, table: TableInfo, revert: SavedRevert): Promise<string> =>
  `${await loadRows(restored, revert.path, formatColumnDefinitions(listSavedColumns(table, revert)), table.name)} t`

/**
 * Compares the saved values with the live table.
 *
 * @returns FROM clauses with the alias `t`: all saved rows, rows that lack an old value (`lost`), and rows that still
 *   have a wrong value (`wrong`).
 */
export async function compareRevert(sessions: TableRestoreSessions, plan: MergePlan, revert: SavedRevert) {
  const all = await loadRevert(sessions.restored, plan.table, revert)
  const names = pickColumns(plan.table, revert.columns).map(({ name }) => name)
  const lookup = { from: all, key: pickColumns(plan.table, plan.key), isUnique: true }
  const liveRows = await readLiveRows(sessions, plan.existing, { ...lookup, digests: names.map((name) => [name]) })

  const whereAny = (test: (live: string, old: string, wrong: string) => string) => {
    const tests = names.map((name, index) => {
      const [old, wrong] = [buildDigestSql([name]), buildDigestSql([getWrongName(index)])]
      return `${old} <> ${wrong} and ${test(`l.digest_${index}`, old, wrong)}`
    })
    return `${all} left join ${liveRows} l on l.key = ${buildRowTextSql(plan.key)} where (${tests.join(' or ')})`
  }
  return {
    all,
    lost: whereAny((live, old) => `${live} is distinct from ${old}`),
    wrong: whereAny((live, _, wrong) => `${live} = ${wrong}`),
  }
}

/**
 * Returns an SQL condition for the saved rows `t` whose change has put back the old values of `earlier`.
 *
 * @param isMistake - If true, the condition holds for every change that has replaced the values that `earlier` wrote.
 */
export async function buildUndoesSql(restored: Client, table: TableInfo, earlier: SavedRevert, isMistake: boolean) {
  const key = pickColumns(table, earlier.key).map(({ name }) => name)
  const old = buildDigestSql([...key, ...pickColumns(table, earlier.columns).map(({ name }) => name)])
  const wrong = buildDigestSql([...key, ...earlier.columns.map((_, index) => getWrongName(index))])
  const rows = `select ${isMistake ? wrong : old} from ${await loadRevert(restored, table, earlier)}`
  return `exists (select from (${rows}) e (digest) where e.digest = ${isMistake ? old : wrong})`
}

/** Writes the saved values as a change set to `dir`. Its rows have only the key and the reverted columns. */
export async function toChangeSet(restored: Client, table: TableInfo, revert: SavedRevert, dir: string) {
  const { key } = revert
  const columns = [...key, ...revert.columns]
  const wrong = [...key, ...revert.columns.map((_, index) => getWrongName(index))]
  const changes = await createTempTable(restored, `(${CHANGE_COLUMNS})`)
  await restored.query(`insert into ${changes} select row_number() over (), ${buildFieldsSql(columns)}, ${buildFieldsSql(wrong)},
    1, 1, false, false, true from ${await loadRevert(restored, table, revert)}`)
  const summary = await summarizeChanges(restored, { columns, key }, changes)
  const path = await saveRows(restored, changes, dir)
  return {
    tables: [{ name: table.name, columns, key, path, ...summary }],
    warnings: [],
    isPartial: true,
  } as ChangeSet
}
