/** Follows one table through the manifests of a source, and finds the recovery point from before it lost rows. */
import { errors } from '../errors.ts'
import { formatShortList, printable } from '../format.ts'
import type { DatabaseContent, PointSummary } from '../records/schemas.ts'
import { parseQualifiedName, unquoteKeywords } from '../sql-lexer.ts'
import type { RowCounters, TableChange } from '../records/table-activity.ts'
import { computeActivity, groupCounters, type TableActivity, type TableCounters } from './table-activity.ts'

/** The number of rows by table. The keys are qualified SQL names. */
export type RowCounts = ReadonlyMap<string, number>
type Tables = Pick<DatabaseContent, 'tables' | 'partitionParents'>
/** The type of each column, by its SQL name. */
export type Columns = Record<string, string>

/** Returns the rows of each table. A partitioned table has the rows of all its partitions. */
export function countTableRows({ tables, partitionParents = {} }: Tables): Map<string, number> {
  const counts = new Map<string, number>()
  for (const [table, { rows }] of Object.entries(tables))
    for (let name: string | undefined = table; name !== undefined; name = partitionParents[name])
      counts.set(name, (counts.get(name) ?? 0) + rows)
  return counts
}

/** Like {@link countTableRows}, without the partitions, and with normalized names. */
export const countRootRows = (content: Tables): RowCounts =>
  new Map(
    [...countTableRows(content)].flatMap(([name, rows]) =>
      content.partitionParents?.[name] ? [] : [[unquoteKeywords(name), rows]],
    ),
  )

/** Returns a function that looks up a table in a record, however its name is quoted. */
function lookUpTables<T>(entries: Iterable<[string, T]>): (table: string) => T | undefined {
  const byName = new Map([...entries].map(([name, value]) => [unquoteKeywords(name), value]))
  return (table) => byName.get(unquoteKeywords(table))
}

/** Returns the normalized name of the table at the top of a partition's tree, or of the table itself. */
export function findRootTable(table: string, partitionParents: Tables['partitionParents'] = {}): string {
  const parent = lookUpTables(Object.entries(partitionParents))(table)
  return parent === undefined ? unquoteKeywords(table) : findRootTable(parent, partitionParents)
}

/**
 * Describes the differences between two definitions of a table, like `column note (text) removed`. Empty if either is
 * unknown.
 */
function listColumnChanges(from: Columns | undefined, to: Columns | undefined): string[] {
  if (!from || !to) return []
  const normalize = (columns: Columns) =>
    new Map(Object.entries(columns).map(([name, type]) => [unquoteKeywords(name), unquoteKeywords(type)]))
  const before = normalize(from)
  const after = normalize(to)
  const changes = [...new Set([...before.keys(), ...after.keys()])].flatMap((name) => {
    if (!after.has(name)) return `column ${name} (${before.get(name)}) removed`
    if (!before.has(name)) return `column ${name} (${after.get(name)}) added`
    return before.get(name) === after.get(name)
      ? []
      : `column ${name} changed from ${before.get(name)} to ${after.get(name)}`
  })
  return changes.map(printable)
}

/** Lists the tables whose columns differ between two states of a database. */
export function diffColumns(
  from: Record<string, Columns> = {},
  to: Record<string, Columns> = {},
): { table: string; changes: string[] }[] {
  const getEarlier = lookUpTables(Object.entries(from))
  const tables = Object.entries(to).map(([table, columns]) => ({
    table,
    changes: listColumnChanges(getEarlier(table), columns),
  }))
  return tables.filter(({ changes }) => changes.length > 0)
}

/**
 * Returns the tables among `known` that a typed name can mean. A name without a schema means the table in `public`, if
 * there is one.
 */
export function matchTables(typed: string, known: Iterable<string>): string[] {
  const parts = parseQualifiedName(typed)
  const matches = [...known].filter(
    (name) => parts.length > 0 && parseQualifiedName(name).slice(-parts.length).join('\0') === parts.join('\0'),
  )
  const inPublic = matches.filter((name) => parseQualifiedName(name)[0] === 'public')
  return inPublic.length > 0 ? inPublic : matches
}

/** The state of a table in one recovery point. */
export interface TableState extends Pick<PointSummary, 'id' | 'kind' | 'createdAt' | 'fork'> {
  /** Absent if the recovery point does not have the table. */
  rows?: number
  /** The changes of the columns since the previous recovery point. */
  changes: string[]
  /** The writes since the previous state of this history. Absent if they are unknown. */
  activity?: TableActivity
}

/** The history of a table, oldest first. */
export interface TableHistory {
  table: string
  states: TableState[]
  /** The unusual deletions and updates that are neither accepted, repaired nor expired. */
  unusualChanges?: TableChange[]
}

/** The rows, columns and counters in one manifest of each table that matches a typed name. */
export type TableFacts = Map<string, { rows: number; columns?: Columns; counters?: TableCounters }>

/** Extracts the facts about a table from a manifest's content, so that the manifest need not stay in memory. */
export function extractTableFacts(content: DatabaseContent, typed: string, counters?: RowCounters): TableFacts {
  const grouped = groupCounters(content, counters)
  const counts = countTableRows(content)
  const getColumns = lookUpTables(Object.entries(content.columns ?? {}))
  const names = matchTables(typed, counts.keys())
  return new Map(
    names.map((name) => [
      unquoteKeywords(name),
      { rows: counts.get(name) ?? 0, columns: getColumns(name), counters: grouped.get(unquoteKeywords(name)) },
    ]),
  )
}

/**
 * Builds the history of a table. Returns undefined if no recovery point has it.
 *
 * @param points - The recovery points that record their tables, oldest first.
 * @throws INPUT_INVALID if the name has no schema, and several schemas have such a table.
 */
export function buildTableHistory(
  typed: string,
  points: readonly (PointSummary & { facts: TableFacts })[],
): TableHistory | undefined {
  const matches = matchTables(typed, new Set(points.flatMap(({ facts }) => [...facts.keys()])))
  const [table] = matches
  if (table === undefined) return undefined
  if (matches.length > 1)
    throw errors.inputInvalid(`Several schemas have a table ${typed}: ${formatShortList(matches)}`, {
      object: typed,
      next: `add the schema, like ${table}`,
    })

  let earlierColumns: Columns | undefined
  const states = points.map(({ id, kind, createdAt, fork, facts }, index) => {
    const { rows, columns, counters } = facts.get(table) ?? {}
    const changes = listColumnChanges(earlierColumns, columns)
    earlierColumns = columns ?? earlierColumns
    const activity = computeActivity(points[index - 1]?.facts.get(table)?.counters, counters)
    return { id, kind, createdAt, fork, rows, changes, activity }
  })
  return { table, states }
}

/** A loss of rows between two consecutive states of a table. */
export interface TableDrop {
  table: string
  /** The last recovery point with the rows. */
  from: TableState
  /** The first recovery point without them. Absent if only the live table lacks them. */
  to?: TableState
  before: number
  after: number
  isDropped?: true
  /** The rows of an unusual deletion, if new rows hide some of them in the row count. */
  deleted?: number
}

/** Returns the unusual changes that happened between two states of a table. */
export const listChangesBetween = (changes: readonly TableChange[], from: TableState, to: TableState): TableChange[] =>
  changes.filter(({ at }) => Date.parse(at) > Date.parse(from.createdAt) && Date.parse(at) <= Date.parse(to.createdAt))

/** Returns true if most rows were lost, and more than a handful. */
export const isLargeDrop = ({ before, after, isDropped }: TableDrop): boolean =>
  isDropped === true || after === 0 || (after * 2 < before && before - after >= 10)

/**
 * Finds the loss that a person who restores a table most likely wants to undo: the latest loss that is not negligible.
 * An unusual deletion is a loss even if the row count rose. Losses that a repair has undone do not count.
 *
 * @param history - Only the recovery points that a restore may choose.
 * @param live - The state of the live table, if it is known. `rows` is absent if the table is missing.
 * @param now - Epoch milliseconds.
 * @returns That loss, and the largest other one if it matters too. Undefined if no loss is known.
 */
export function findLikelyMistake(
  { table, states, unusualChanges = [] }: TableHistory,
  live: { rows?: number } | undefined,
  now: number,
) {
  const countLost = ({ before, after, deleted }: TableDrop) => deleted ?? before - after
  const deletions = unusualChanges.filter(({ kind }) => kind === 'deleted')
  const drops = states.flatMap((from, index): TableDrop[] => {
    const to = states[index + 1]
    const next = to ?? live
    if (from.rows === undefined || !next) return []
    const drop = {
      table,
      from,
      to,
      before: from.rows,
      after: next.rows ?? 0,
      isDropped: next.rows === undefined || undefined,
    }
    const deleted = to ? listChangesBetween(deletions, from, to).reduce((sum, { rows }) => sum + rows, 0) : 0
    if (deleted > Math.max(0, countLost(drop))) return [{ ...drop, deleted }]
    if ((next.rows ?? -1) >= from.rows) return []

    const isRepaired = ({ kind, rows = -1 }: TableState) =>
      kind === 'post_restore' && rows >= drop.before - countLost(drop) / 10
    return states.slice(index + 1).some(isRepaired) ? [] : [drop]
  })

  // An old loss weighs less, because it was probably intended. Otherwise one cleanup would hide every later mistake.
  const getWeight = (drop: TableDrop) =>
    countLost(drop) / (1 + Math.max(0, now - Date.parse(drop.from.createdAt)) / 86_400_000)
  const heaviest = Math.max(...drops.map(getWeight))
  const drop = drops.findLast((candidate) => isLargeDrop(candidate) || countLost(candidate) * 10 >= heaviest)
  if (!drop) return undefined

  const [other] = drops.filter((candidate) => candidate !== drop).sort((a, b) => countLost(b) - countLost(a))
  return { drop, other: other && countLost(other) * 10 >= countLost(drop) ? other : undefined }
}
