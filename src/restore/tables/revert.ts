/**
 * Puts old values back into live rows, by key. A value changes only if it differs between two states of the table, and
 * the live value still equals the second.
 */
import { errors } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import { parseQualifiedName, unquoteIdentifier, unquoteKeywords } from '../../core/sql-lexer.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { buildRowTextSql, countRows, type TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { findMergeProblem, type MergePlan } from './choose-strategy.ts'
import { buildDigestSql, listSearchableColumns, readLiveRows } from './compare-rows.ts'
import type { WrittenValues } from './find-large-objects.ts'
import { listIncomingKeys } from './related-tables.ts'
import { loadRows, saveRows } from './row-files.ts'
import { readSampleRows } from './sample-rows.ts'
import { createStagingTable, formatColumnDefinitions, type RowsToCopy, type StagedRows } from './stage-rows.ts'
import { findTable, pickColumns, type TableColumn, type TableInfo } from './table-info.ts'
import { describeRefusal, describeUnchecked, findViolations, requireFittingTypes } from './violations.ts'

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
  /** The ID of the transaction between the two states, if exactly one transaction separates them. */
  xid?: number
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

const refuse = (
  table: TableInfo,
  reason: string,
  next = 'get the old rows in a new table: replace --revert with --into NAME',
) => errors.inputInvalid(`Cannot revert values of ${table.name}: ${reason}`, { object: table.name, next })

/**
 * Resolves column names as a user types them.
 *
 * @throws INPUT_INVALID if the table has no key, or a column is unknown, generated, part of the key or referenced.
 */
export async function resolveRevertedColumns(
  client: Client,
  table: TableInfo,
  typedNames: readonly string[],
): Promise<RevertedColumns> {
  const [key] = table.keys
  if (!key) throw refuse(table, 'it has no unique key to match rows by, or has a deferrable key or inheriting tables')
  const incoming = await listIncomingKeys(client, table.name)
  const identitySql = `select quote_ident(attname) from pg_attribute where attrelid = $1::regclass and attidentity = 'a'`
  const identities = await queryColumn(client, identitySql, table.name)

  const columns = typedNames.map((typed) => {
    const column = table.columns.find(({ name }) => unquoteIdentifier(name) === parseQualifiedName(typed).join('\0'))
    if (!column)
      throw refuse(table, `it has no column ${typed}`, `use one of ${table.columns.map(({ name }) => name).join(', ')}`)
    const { name, isGenerated } = column
    const reference = incoming.find(({ referencedColumns }) => referencedColumns.includes(name))
    if (key.includes(name)) throw refuse(table, `${name} is part of the key that identifies its rows`)
    if (reference) throw refuse(table, `a foreign key of ${reference.child} refers to ${name}`)
    if (isGenerated || identities.includes(name)) throw refuse(table, `${name} is generated`)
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
  const existing = await findTable(live, table.name, 'update')
  if (!existing) throw refuse(table, 'the live database lacks this table', 'restore it without --revert')
  const problem = findMergeProblem({ columns: pickColumns(table, [...revert.key, ...revert.columns]) }, existing)
  if (problem) throw refuse(table, problem)
  await resolveRevertedColumns(live, existing, revert.columns)
  const key = existing.keys.find((names) => unquoteKeywords(names.join()) === unquoteKeywords(revert.key.join()))
  if (!key) throw refuse(table, `the live table no longer has the key (${revert.key.join(', ')})`)
  return { way: 'merge', table, target: table.name, existing, key }
}

/** Loads the saved values into the restored session. Returns a FROM clause with the alias `t`. */
export const loadRevert = async (restored: Client, table: TableInfo, revert: SavedRevert): Promise<string> =>
  `${await loadRows(restored, revert.path, formatColumnDefinitions(listSavedColumns(table, revert)), table.name)} t`

/**
 * Compares the saved values with the live table.
 *
 * @returns FROM clauses with the alias `t`: all saved rows, rows that lack an old value (`lost`), rows that still have
 *   a wrong value (`wrong`), and rows that have a third value (`edited`). `written` has the rows of `wrong` by column.
 */
export async function compareRevert(sessions: TableRestoreSessions, plan: MergePlan, revert: SavedRevert) {
  const all = await loadRevert(sessions.restored, plan.table, revert)
  const names = pickColumns(plan.table, revert.columns).map(({ name }) => name)
  const lookup = { from: all, key: pickColumns(plan.table, plan.key), isUnique: true }
  const liveRows = await readLiveRows(sessions, plan.existing, { ...lookup, digests: names.map((name) => [name]) })

  const whereAny = (test: (live: string, old: string, wrong: string) => string, only?: string) => {
    const tests = names.flatMap((name, index) => {
      if (name !== (only ?? name)) return []
      const [old, wrong] = [buildDigestSql([name]), buildDigestSql([getWrongName(index)])]
      return `${old} <> ${wrong} and ${test(`l.digest_${index}`, old, wrong)}`
    })
    return `${all} left join ${liveRows} l on l.key = ${buildRowTextSql(plan.key)} where (${tests.join(' or ')})`
  }
  const isWrong = (live: string, _: string, wrong: string) => `${live} = ${wrong}`
  const written: WrittenValues[] = names.map((column) => ({
    table: plan.table.name,
    column,
    from: whereAny(isWrong, column),
  }))
  return {
    all,
    written,
    lost: whereAny((live, old) => `${live} is distinct from ${old}`),
    wrong: whereAny(isWrong),
    edited: whereAny((live, old, wrong) => `${live} not in (${old}, ${wrong})`),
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

/** Limits a plan to the columns that a revert writes. */
const toRevertedColumns = (plan: MergePlan, { columns }: RevertedColumns): MergePlan => ({
  ...plan,
  table: { ...plan.table, columns: pickColumns(plan.table, columns) },
})

/** Query for the constraints and unique indexes on the columns `$2` of the tables `$1`, except for NOT NULL. */
const COLUMN_CONSTRAINTS_SQL = `select distinct coalesce('the constraint ' || quote_ident(conname), 'the index ' || indexrelid::regclass::text)
  from pg_attribute join pg_depend on (refclassid, refobjid, refobjsubid) = ('pg_class'::regclass, attrelid, attnum)
    left join pg_constraint k on (classid, objid) = ('pg_constraint'::regclass, k.oid) and contype <> 'n'
    left join pg_index on (classid, objid) = ('pg_class'::regclass, indexrelid) and (indisunique or indisexclusion)
  where attrelid = any($1::regclass[]) and quote_ident(attname) = any($2) and num_nonnulls(conname, indexrelid) > 0 order by 1`

/** Counts the rows that a revert would change and leave, and reads a sample. */
export async function previewRevert(sessions: TableRestoreSessions, plan: MergePlan, revert: SavedRevert) {
  const count = (from: string) => countRows(sessions.restored, from)
  const { lost, wrong, edited, written } = await compareRevert(sessions, plan, revert)
  const counts = { lost: await count(lost), restored: await count(wrong), edited: await count(edited) }
  const { newRows = 0, xid } = revert
  const remark = xid
    ? `The transaction also inserted ${plural(newRows, 'row')}, or changed their keys. They stay as they are. Do not revert if it gave the key of one row to another`
    : `The backup lacks ${plural(newRows, 'newer row')}, which may have wrong values too`
  const changes = newRows > 0 ? [remark] : []
  if (counts.restored === 0) return { counts, changes, isUnchanged: true as const }

  // The constraints of the table may need the other columns of the live rows, so they are only named.
  const reverted = toRevertedColumns(plan, revert)
  const violations = await findViolations(sessions, reverted, wrong, { isRevert: true })
  const refusal = describeRefusal(violations)
  if (refusal)
    return {
      counts: { ...counts, restored: 0 },
      changes: [`The revert would be refused: ${refusal.reason}. ${refusal.next}`],
    }
  const names = reverted.table.columns.map(({ name }) => name)
  const constraints = await queryColumn(sessions.live, COLUMN_CONSTRAINTS_SQL, plan.existing.tree, names)
  changes.push(...describeUnchecked([...violations, ...constraints.map((name) => ({ name, rows: undefined }))]))

  const columns = listSavedColumns(plan.table, revert)
  const sample = await readSampleRows(sessions.restored, { name: plan.target, columns }, wrong)
  const labels = [...revert.key, ...revert.columns.flatMap((name) => [`${name} to restore`, `${name} to replace`])]
  return {
    counts,
    changes,
    written,
    sample: { ...sample, columns: labels.slice(0, sample.columns.length).map(printable) },
  }
}

/** Returns the rows of a revert for the transaction of a copy-back. */
export async function selectRevertedRows(
  sessions: TableRestoreSessions,
  plan: MergePlan,
  revert: SavedRevert,
): Promise<RowsToCopy> {
  const { lost: from, wrong, written } = await compareRevert(sessions, plan, revert)
  await requireFittingTypes(sessions, toRevertedColumns(plan, revert), wrong)
  const rows = { from, written, to: { ...plan.existing, columns: listSavedColumns(plan.existing, revert) } }
  return { ...rows, stage: () => stageRevert(sessions, plan, revert, rows) }
}

async function stageRevert(
  sessions: TableRestoreSessions,
  { existing, key, target }: MergePlan,
  revert: SavedRevert,
  { from, to }: RowsToCopy,
): Promise<StagedRows> {
  const names = pickColumns(existing, revert.columns).map(({ name }) => name)
  const saved = await createStagingTable(sessions, to)
  const result = await createStagingTable(sessions, { ...existing, columns: pickColumns(existing, [...key, ...names]) })
  const count = await saved.fill(from)
  await sessions.live.query(`analyze ${saved.lines}`)

  // Values are compared as text, because many types have no equality, and `=` ignores the case of a citext.
  const searchable = await listSearchableColumns(sessions.restored, pickColumns(existing, key), from)
  const sameKey = key
    .map((name) =>
      searchable.some((column) => column.name === name)
        ? `t.${name} operator(pg_catalog.=) s.${name}`
        : `${buildRowTextSql([name])} = ${buildRowTextSql([name], 's')}`,
    )
    .join(' and ')
  const tests = names.map((name, index) => {
    const wrong = buildRowTextSql([getWrongName(index)], 's')
    return `${buildRowTextSql([name])} = ${wrong} and ${buildRowTextSql([name], 's')} <> ${wrong}`
  })
  const values = names.map((name, index) => `case when ${tests[index]} then s.${name} else t.${name} end as ${name}`)

  // If another transaction changes a row before it is locked, PostgreSQL tests the new version of the row.
  const locked = `select ${[...key.map((name) => `t.${name}`), ...values].join(', ')}
    from ${target} t join (${saved.values}) s on ${sameKey} where ${tests.join(' or ')} for no key update of t`
  const statements = [
    `insert into ${result.lines} select ${buildRowTextSql([...key, ...names])} from (${locked}) t`,
    `update ${target} t set ${names.map((name) => `${name} = s.${name}`).join(', ')} from (${result.values}) s where ${sameKey}`,
  ]
  return { count, statements, findDifferences: result.buildDifferencesSql(searchable) }
}
