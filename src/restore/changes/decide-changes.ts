/**
 * Builds the steps that decide for each row whether it is inserted, changed back, removed, done or a conflict. The
 * preview, the copy-back and the SQL script all run these steps. They write only temporary tables.
 */
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import { quoteLiteral } from '../../postgres/sql/quote.ts'
import type { TableInfo } from '../tables/table-info.ts'
import {
  digestFieldsSql,
  isDestructive,
  listKeyPositions,
  listPositions,
  pickFieldsSql,
  type TableChanges,
} from './change-set.ts'
import { type ColumnType, type LinkedKey, type LiveConstraints, readLiveConstraints } from './live-constraints.ts'
import { createLookup, type Lookup, matchForeignKey, matchIndex, matchText, nameTempTable } from './lookups.ts'
import { describeReference } from './references.ts'

/** The reasons for which a row, or some of its values, stay as they are. */
export const CONFLICTS = {
  edited: 'edited since',
  deleted: 'deleted since',
  disputed: 'edited during the mistake',
  recounted: 'it had its old value again, and a trigger has changed that',
  key: 'another row has its key',
  unique: 'another row has its unique value',
  parent: 'its parent is missing or is another row',
  referenced: 'it is referred to by other rows',
}
export type Conflict = keyof typeof CONFLICTS

/** A changed table, and its live counterpart. */
export interface RepairedTable extends LiveConstraints {
  changes: TableChanges
  existing: TableInfo
  /** False for a table that is not repaired, and only shows which parents are other rows now. */
  isIncluded: boolean
  /** The temporary table into which the caller loads the file of `changes`. */
  staged: string
  /**
   * The temporary table that the steps create. It has the columns of `staged`, the live row (`relation`, `address`,
   * `current`), the row to write (`target`), `is_done`, the `action` (insert, update, remove or null) and the `conflict`,
   * with the index or table that is its `cause`. An update has a conflict too if only some of its values go back.
   */
  decided: string
}

/** A statement on temporary tables, a lookup, or statements that are repeated until none affects a row. */
export type DecisionStep = string | Lookup | { repeat: string[] }

/** Reads the constraints of a live table. */
export const describeRepairedTable = async (
  live: Client,
  table: Pick<RepairedTable, 'changes' | 'existing' | 'isIncluded'>,
): Promise<RepairedTable> => ({
  ...table,
  ...(await readLiveConstraints(live, table.existing)),
  staged: nameTempTable(),
  decided: nameTempTable(),
})

/** Returns the types of some columns, without those that the live table lacks. */
export const pickTypes = ({ types }: LiveConstraints, names: readonly string[]): ColumnType[] =>
  names.flatMap((name) => types.find((type) => unquoteKeywords(type.name) === unquoteKeywords(name)) ?? [])

/** Returns true if the mistake has updated one of the columns. */
export const hasChanged = ({ changes }: RepairedTable, names: readonly string[]): boolean =>
  listPositions({ columns: changes.changed }, names).some((at) => at > 0)

/** Returns the steps, and the names of the constraints that only the server can check. */
export function buildDecisionSteps(tables: readonly RepairedTable[]): { steps: DecisionStep[]; unchecked: string[] } {
  const included = tables.filter(({ isIncluded }) => isIncluded)
  const guards = included.flatMap((table) => [
    ...guardUniqueValues(table),
    ...table.parents.flatMap((key) => guardParent(table, key, findSide(tables, key.other))),
    ...table.children.flatMap((key) => guardChildren(table, key, findSide(tables, key.other)) ?? []),
  ])

  // A row that is left out can take other rows with it: its children, or a row that needs its unique value.
  const steps = [
    ...tables.flatMap(classifyRows),
    ...guards.flatMap(({ lookup }) => lookup ?? []),
    { repeat: guards.flatMap(({ statement }) => statement ?? []) },
  ]
  return { steps, unchecked: guards.flatMap(({ unchecked }) => unchecked ?? []) }
}

/** Returns the entry that has rows of a live table, which may be its partition or its partitioned parent. */
export const findSide = (tables: readonly RepairedTable[], other: TableInfo): RepairedTable | undefined =>
  tables.find(({ existing }) => existing.name === other.name) ??
  tables.find(
    ({ existing }) =>
      (existing.isPartitioned && existing.tree.includes(other.name)) ||
      (other.isPartitioned && other.tree.includes(existing.name)),
  )

/** Creates the lookup of whole rows by their key. `rows` is a query with one column, the array of a row. */
export function lookUpRows(table: RepairedTable, rows: string, lock?: Lookup['lock']) {
  const { changes, existing, indexes } = table
  const toText = (names: readonly string[]) => names.map(unquoteKeywords).sort().join()
  const index = indexes.find(({ isPlain, columns }) => isPlain && toText(columns) === toText(changes.key))
  const types = pickTypes(table, index?.columns ?? [])
  const isIndexed = index && types.every(({ isSafe }) => isSafe)
  const positions = isIndexed ? listPositions(changes, index.columns) : listKeyPositions(changes)
  const returned = pickTypes(table, changes.columns).map(({ name }) => name)
  const match = isIndexed ? matchIndex(index, types) : matchText(positions.map((at) => returned[at - 1] as string))

  const values = `select ${pickFieldsSql('r.fields', positions)} from (${rows}) r (fields) where r.fields is not null`
  return {
    lookup: createLookup(existing, match, values, { returned, lock }),
    /** Returns the SQL expression that equals `id` in the rows that were found for an array. */
    identify: (row: string) => digestFieldsSql(row, positions),
  }
}

/** Compares each row with the live table, without regard to other rows. */
function classifyRows(table: RepairedTable): DecisionStep[] {
  const { changes, staged, decided, isIncluded, children } = table
  const changed = listPositions(changes, changes.changed)

  // Only the stronger lock keeps other transactions from adding rows that refer to a row.
  const losesKeys = changes.counts.inserted > 0 || children.some((key) => hasChanged(table, key.referencedColumns))
  const rows = `select before from ${staged} union all select after from ${staged}`
  const { lookup, identify } = lookUpRows(
    table,
    rows,
    isIncluded && isDestructive(changes) ? (losesKeys ? 'update' : 'no key update') : undefined,
  )

  // `b` is the live row with the old key, and `a` the one with the new key.
  const isRekeyed = `${identify('s.before')} <> ${identify('s.after')}`
  const isBack = `s.before is not null and b.fields is not distinct from s.before`
  const matched = `with found as (select *, row_number() over (partition by id order by relation, address) as rank from ${lookup.into})
    select s.*, ${isBack} and (s.after is null or ${isRekeyed}) as is_back, b.relation as old_relation, b.address as old_address,
      b.fields as old_fields, a.relation, a.address, a.fields as current
    from ${staged} s left join found b on s.before is not null and (b.id, b.rank) = (${identify('s.before')}, s.before_rank)
      left join found a on s.after is not null and (a.id, a.rank) = (${identify('s.after')}, s.after_rank)`

  // A value goes back if it still is what the mistake wrote.
  const values = listPositions(changes, changes.columns).map((at) =>
    changed.includes(at)
      ? `case when current[${at}] is not distinct from after[${at}] then before[${at}] else current[${at}] end`
      : `current[${at}]`,
  )
  const edits = changed.map(
    (at) =>
      `before[${at}] is distinct from after[${at}] and current[${at}] is distinct from after[${at}] and current[${at}] is distinct from before[${at}]`,
  )
  const compared = `select *, case when after is null then before when num_nulls(before, current) = 0 then array[${values.join(', ')}]::text[] end as target,
      case when is_back then null when after is null then null
        when before is null then case when current <> after then 'edited' end
        when current is null then 'deleted' when ${edits.join(' or ') || 'false'} then 'edited' end as conflict
    from (${matched}) m`

  const isActive = `is_selected and ${isIncluded}`
  const isDone = `is_back or conflict is null and target is not distinct from current`
  return [
    lookup,
    `create table ${decided} as select id, before, after, is_replaced, ${isActive} as is_selected, relation, address, target,
        case when after is null then old_fields else current end as current, old_relation, old_address, (${isDone}) as is_done,
        case when not (${isActive}) or ${isDone} then null when after is null then 'insert'
          when before is null then case when conflict is null then 'remove' end when target <> current then 'update' end as action,
        case when ${isActive} then coalesce(conflict, case when is_disputed then 'disputed' end) end as conflict, null::text as cause
      from (${compared}) c`,
    `analyze ${decided}`,
    // Two changes have the same live row if another transaction has deleted that row between them.
    `update ${decided} set action = null, conflict = 'disputed' where id in (select id from (
      select id, row_number() over (partition by relation, address order by id) as position from ${decided}
      where action in ('update', 'remove')) d where position > 1)`,
    // A deleted row cannot return while another row has its key, unless the repair may take that key away.
    `update ${decided} s set action = null, conflict = 'key' where action = 'insert' and old_address is not null
      and not exists (select from ${decided} o where (o.relation, o.address) = (s.old_relation, s.old_address) and o.action is not null)`,
  ]
}

/** The check of one constraint. The statement leaves out the rows that would violate it. */
interface Guard {
  lookup?: Lookup
  statement?: string
  unchecked?: string
}

/** Returns SQL expressions about the values of some columns in the decided rows of a table. */
function describeValues(table: RepairedTable, names: readonly string[]) {
  const positions = listPositions(table.changes, names)
  const pick = (row: string) => pickFieldsSql(row, positions)
  const isUpdate = (alias: string) =>
    `${alias}.action = 'update' and ${pick(`${alias}.target`)} <> ${pick(`${alias}.current`)}`
  return {
    isKnown: positions.every((at) => at > 0),
    pick,
    digest: (row: string) => digestFieldsSql(row, positions),
    hasNoNulls: (row: string) => `num_nulls(${positions.map((at) => `${row}[${at}]`).join(', ')}) = 0`,
    /** The repair gives the row new values in these columns. */
    writes: (alias: string) => `(${alias}.action = 'insert' or ${isUpdate(alias)})`,
    /** The repair takes the live values of these columns away. */
    releases: (alias: string) => `(${alias}.action = 'remove' or ${isUpdate(alias)})`,
  }
}

const leaveOut = ({ decided }: RepairedTable, conflict: Conflict, cause: string, condition: string): string =>
  `update ${decided} s set action = null, conflict = '${conflict}', cause = ${quoteLiteral(cause)} where ${condition}`

/** Returns a query for the found rows `f` that keep their values. `releases` is a condition on the alias `o`. */
const selectRemaining = ({ into }: Lookup, side: RepairedTable | undefined, releases: string): string =>
  `select from ${into} f where ${side ? `not exists (select from ${side.decided} o where (o.relation, o.address) = (f.relation, f.address) and ${releases})` : 'true'}`

function guardUniqueValues(table: RepairedTable): Guard[] {
  const { changes, existing, decided } = table
  const needed = table.indexes.filter(({ columns }) => changes.counts.deleted > 0 || hasChanged(table, columns))
  return needed.flatMap((index): Guard[] => {
    const { isKnown, pick, digest, hasNoNulls, writes, releases } = describeValues(table, index.columns)
    const types = pickTypes(table, index.columns)
    const isSafe = types.every((type) => type.isSafe)
    if (!isKnown || types.length === 0 || !(isSafe || index.isPlain)) return [{ unchecked: index.name }]

    const isIndexed = index.isPlain && !index.hasUniqueNulls ? hasNoNulls('s.target') : 'true'
    const wanted = `${writes('s')} and ${isIndexed}`
    const match = isSafe ? matchIndex(index, types) : matchText(index.columns)
    const lookup = createLookup(existing, match, `select ${pick('s.target')} from ${decided} s where ${wanted}`)

    // Rows are removed first, and inserted last. The order of the updates is unknown, which only a deferrable index allows.
    const isTaken = (action: string, isFreed: string) =>
      leaveOut(
        table,
        'unique',
        index.name,
        `${wanted} and s.action = '${action}' and exists (${selectRemaining(lookup, table, isFreed)}
          and f.id = ${digest('s.target')} and (f.relation, f.address) is distinct from (s.relation, s.address))`,
      )
    const duplicates = `select id from (select id, row_number() over (partition by ${digest('s.target')} order by id) as position
      from ${decided} s where ${wanted}) d where position > 1`
    return [
      { lookup, statement: isTaken('insert', releases('o')) },
      { statement: isTaken('update', index.isDeferrable ? releases('o') : `o.action = 'remove'`) },
      { statement: index.isPlain ? leaveOut(table, 'unique', index.name, `s.id in (${duplicates})`) : undefined },
    ]
  })
}

/** A row needs a parent that stays or returns, and that is not known to be another row with the same key. */
function guardParent(table: RepairedTable, key: LinkedKey, side: RepairedTable | undefined): Guard[] {
  const own = describeValues(table, key.columns)
  if (!own.isKnown || (table.changes.counts.deleted === 0 && !hasChanged(table, key.columns))) return []
  const wanted = `${own.writes('s')} and ${own.hasNoNulls('s.target')}`
  const match = matchForeignKey(key, 'parent', pickTypes(table, key.columns))
  const values = `select ${own.pick('s.target')} from ${table.decided} s where ${wanted}`
  const lookup = createLookup(key.other, match, values, { lock: 'key share' })

  const id = own.digest('s.target')
  const parent = side && describeValues(side, key.referencedColumns)
  const stays = `exists (${selectRemaining(lookup, parent?.isKnown ? side : undefined, parent?.releases('o') ?? '')} and f.id = ${id})`
  if (!side || !parent?.isKnown)
    return [{ lookup, statement: leaveOut(table, 'parent', key.parent, `${wanted} and not ${stays}`) }]

  const toSide = ({ existing, changes }: RepairedTable) => ({ table: existing, changes })
  const { ofChild, ofParent } = describeReference(key, toSide(table), toSide(side))
  const isParent = (row: string) => `${ofParent(row)} = ${ofChild('s.target')}`
  const returns = `exists (select from ${side.decided} o where ${parent.writes('o')} and ${isParent('o.target')})`
  const isOtherRow = `exists (select from ${side.decided} o where o.before is not null and not o.is_done and o.action is null
    and (o.after is null or o.is_replaced or ${parent.pick('o.before')} <> ${parent.pick('o.after')}) and ${isParent('o.before')})`
  const rejected = [`not ${stays}`, isOtherRow].map(
    (test) => `select id from ${table.decided} s where ${wanted} and not ${returns} and ${test}`,
  )

  // A row that also refers to a lost row which the user has not selected is not a conflict. It returns with that row.
  const deselect = `update ${table.decided} s set action = null, is_selected = false where s.action = 'insert' and ${wanted} and not ${stays}
    and exists (select from ${side.decided} o where not o.is_selected and o.after is null and ${isParent('o.before')})`
  return [
    { lookup, statement: table.changes.isReferring ? deselect : undefined },
    { statement: leaveOut(table, 'parent', key.parent, `s.id in (${rejected.join(' union all ')})`) },
  ]
}

/** A row is removed, or loses its key, only if no row is left that refers to it. So nothing cascades. */
function guardChildren(table: RepairedTable, key: LinkedKey, side: RepairedTable | undefined): Guard | undefined {
  const own = describeValues(table, key.referencedColumns)
  if (table.changes.counts.inserted === 0 && !hasChanged(table, key.referencedColumns)) return undefined
  if (!own.isKnown) return { statement: leaveOut(table, 'referenced', key.child, `s.action = 'remove'`) }

  const match = matchForeignKey(key, 'child', pickTypes(table, key.referencedColumns))
  const wanted = `${own.releases('s')} and ${own.hasNoNulls('s.current')}`
  const lookup = createLookup(
    key.other,
    match,
    `select ${own.pick('s.current')} from ${table.decided} s where ${wanted}`,
  )
  const remaining = selectRemaining(lookup, side, side ? describeValues(side, key.columns).releases('o') : '')
  const condition = `${wanted} and exists (${remaining} and f.id = ${own.digest('s.current')})`
  return { lookup, statement: leaveOut(table, 'referenced', key.child, condition) }
}
