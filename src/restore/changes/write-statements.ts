/** Builds the statements that write the decided rows, and the steps that check what the triggers have made of them. */
import { isDestructive, listPositions } from './change-set.ts'
import { type DecisionStep, findSide, hasChanged, lookUpRows, pickTypes, type RepairedTable } from './decide-changes.ts'
import { formatOnly, nameTempTable } from './lookups.ts'

/** A statement that the owner of `tables` runs. It returns a row for each write that affected too few or too many rows. */
export interface WriteStatement {
  tables: RepairedTable[]
  sql: string
}

interface Write {
  table: RepairedTable
  action: 'remove' | 'update' | 'insert'
}

/**
 * Returns the statements in their order. One statement writes several tables, because foreign keys are checked at its
 * end. So tables can refer to each other, a row can move from a removed parent to one that returns, and no action of a
 * foreign key finds a row.
 *
 * @param tables - Parents precede their children.
 */
export function buildWriteStatements(tables: readonly RepairedTable[]): WriteStatement[] {
  const included = tables.filter(({ isIncluded }) => isIncluded)
  const list = (action: Write['action'], count: 'inserted' | 'updated' | 'deleted') =>
    included.flatMap((table): Write[] => (table.changes.counts[count] > 0 ? [{ table, action }] : []))
  const removals = list('remove', 'inserted').reverse()
  const updates = list('update', 'updated').filter(({ table }) => table.changes.changed.length > 0)
  const inserts = list('insert', 'deleted')

  // A statement has one owner. If rows refer to the rows of another owner, these are removed last.
  const linksOwners = included.some(({ existing, parents }) =>
    parents.some(({ other }) => other.bareOwner !== existing.bareOwner && findSide(included, other)),
  )
  if (linksOwners) {
    const written = included.flatMap((table) => [...updates, ...inserts].filter((write) => write.table === table))
    return [...written, ...removals].map((write) => combineWrites([write]))
  }

  // If possible, rows return after the removals. The cascade of a removed row could otherwise reach them by a reused value.
  const movesRows = included.some((table) => table.parents.some(({ columns }) => hasChanged(table, columns)))
  const phases = movesRows ? [[...removals, ...updates, ...inserts]] : [[...removals, ...updates], inserts]
  return phases.flatMap((writes) =>
    [...Map.groupBy(writes, ({ table }) => table.existing.bareOwner).values()].map(combineWrites),
  )
}

/**
 * Returns true if the triggers must stay off, because TRUNCATE or DROP has removed rows without firing them. A counter
 * would count those rows twice.
 *
 * @param hasAllEffects - If false, other changes may need their triggers, and then all triggers fire.
 */
export function hasBypassedTriggers(tables: readonly RepairedTable[], hasAllEffects: boolean): boolean {
  const triggered = tables.filter(({ isIncluded, existing }) => isIncluded && existing.triggers.length > 0)
  const emptied = triggered.filter(({ changes: { ddl } }) => ddl === 'truncated' || ddl === 'dropped')
  const hasOnlyLosses = triggered.every((table) => emptied.includes(table) && !isDestructive(table.changes))
  return emptied.length > 0 && (hasAllEffects || hasOnlyLosses)
}

/** The final query reads the results of the writes one after the other, which fixes their order. */
function combineWrites(writes: readonly Write[]): WriteStatement {
  const queries = writes.map((write, index) => `holdfast_${index} as (${buildWriteSql(write)} returning 1)`)
  const checks = writes.map(
    ({ table, action }, index) =>
      `select where (select count(*) from holdfast_${index}) <> (select count(*) from ${table.decided} s where s.action = '${action}')`,
  )
  const tables = [...new Set(writes.map(({ table }) => table))]
  return { tables, sql: `with ${queries.join(',\n')}\n${checks.join(' union all ')}` }
}

function buildWriteSql({ table, action }: Write): string {
  const { changes, existing, decided } = table
  const isOwnRow = `s.action = '${action}' and t.tableoid = s.relation and t.ctid = s.address`
  if (action === 'remove') return `delete from ${formatOnly(existing)} t using ${decided} s where ${isOwnRow}`

  const columns = pickTypes(table, action === 'update' ? changes.changed : changes.columns)
  const [names, positions] = [columns.map(({ name }) => name), (name: string) => listPositions(changes, [name])[0]]
  const convert = ({ name, type }: (typeof columns)[number]) =>
    `(s.target[${positions(name)}] collate "default")::${type}`
  if (action === 'insert')
    return `insert into ${existing.name} ${names.length > 0 ? `(${names.join(', ')})` : ''} overriding system value
      select ${columns.map(convert).join(', ')} from ${decided} s where s.action = 'insert' order by s.id`

  const assignments = columns.map((column) => {
    const at = positions(column.name)
    return `${column.name} = case when s.target[${at}] is distinct from s.current[${at}] then ${convert(column)} else t.${column.name}::${column.type} end`
  })
  return `update ${formatOnly(existing)} t set ${assignments.join(', ')} from ${decided} s where ${isOwnRow}`
}

/**
 * Returns the steps that compare the written rows with their targets. A trigger may have changed them, for example by
 * counting the rows that returned. The steps can add conflicts to `table.decided`.
 *
 * @returns In `correction`, a table whose `decided` rows have the action `update` if a value must be set again, and
 *   `insert` if the row is missing. {@link buildWriteStatements} writes only the former.
 */
export function buildCheckSteps(table: RepairedTable): { steps: DecisionStep[]; correction: RepairedTable } {
  const { changes } = table
  const decided = nameTempTable()

  const isKept = changes.key.length > 0 ? 's.is_done and s.is_selected and s.target = s.current' : 'false'
  const written = `select * from ${table.decided} s where s.action in ('insert', 'update') or ${isKept}`
  const { lookup, identify } = lookUpRows(table, `select s.target from (${written}) s`)
  const rows = `(${written}) s left join (select distinct on (id) * from ${lookup.into}) f on f.id = ${identify('s.target')}`
  const values = listPositions(changes, changes.columns).map(
    (at) =>
      `case when s.after is null or s.target[${at}] is distinct from s.current[${at}] then s.target[${at}] else f.fields[${at}] end`,
  )
  const compared = `select s.id, f.relation, f.address, f.fields as current, array[${values.join(', ')}]::text[] as target from ${rows}`

  // If a counter had its old value already, it is unknown whether it was repaired by hand, or has counted other rows.
  const moves = listPositions(changes, changes.changed).map(
    (at) => `s.before[${at}] is distinct from s.after[${at}] and s.current[${at}] is not distinct from s.before[${at}]
      and f.fields[${at}] is distinct from s.before[${at}]`,
  )
  const steps = [
    lookup,
    `update ${table.decided} set conflict = 'recounted' where conflict is null
      and id in (select s.id from ${rows} where s.after is not null and (${moves.join(' or ') || 'false'}))`,
    `create table ${decided} as select *, case when address is null then 'insert' else 'update' end as action
      from (${compared}) c where address is null or target <> current`,
    `analyze ${decided}`,
  ]

  const changed = pickTypes(table, changes.columns).flatMap(({ name, isFixed }) => (isFixed ? [] : name))
  const counts = { deleted: 0, updated: 1, inserted: 0 }
  return { steps, correction: { ...table, decided, changes: { ...changes, changed, counts } } }
}
