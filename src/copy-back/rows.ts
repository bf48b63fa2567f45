/** Rows on their way into the live database: first into a temporary table, where they lock nothing, then by one INSERT. */
import { identifier } from '../drivers/postgres-common/sql.ts'
import { compareRows, type Plan } from './plan.ts'
import { refuseReusedKeys } from './sequences.ts'
import { asText, type Sessions, transfer, uniqueName } from './sessions.ts'
import { type Column, findTable, type Table } from './tables.ts'

export interface StagedRows {
  count: number
  /** Moves them to their table. */
  insert: string
}

export interface RowsToCopy {
  /** SQL for the restored instance, which calls a row `t`. */
  from: string
  to: Table
  isMerged?: boolean
}

/** One for each live table that gets rows. */
export async function rowsToCopy(sessions: Sessions, plan: Plan): Promise<RowsToCopy[]> {
  const { table, target } = plan
  if (plan.way === 'new table') return [{ from: `${table.name} t`, to: { ...table, name: target } }]
  if (plan.way === 'merge') {
    const columns = writable(plan.existing).filter(({ name }) => table.columns.some((column) => column.name === name))
    const { missing, changed } = await compareRows(sessions, plan)
    await refuseReusedKeys(sessions, plan, changed)
    return [{ from: missing, to: { ...plan.existing, columns }, isMerged: true }]
  }
  const all: RowsToCopy[] = []
  // PostgreSQL routes rows to partitions, but not to tables that inherit.
  for (const name of table.isPartitioned ? [table.name] : table.tree) {
    const one = await findTable(sessions.restored, name)
    if (one) all.push({ from: `${one.isPartitioned ? '' : 'only '}${name} t`, to: { ...table, name, columns: writable(one) } })
  }
  return all
}

const writable = ({ columns }: Table): Column[] => columns.filter(({ isGenerated }) => !isGenerated)

/** As text: turning it into values runs the checks of domains, which waits until the owner does it. */
export async function stageRows({ restored, live }: Sessions, { from, to, isMerged }: RowsToCopy): Promise<StagedRows> {
  const { name, columns, bareOwner } = to
  const lines = `pg_temp.${uniqueName()}`
  const names = columns.map((column) => column.name)
  await live.query(`create table ${lines} (line text); grant select on ${lines} to ${identifier(bareOwner)};
    create type ${lines}_row as (${columns.map((column) => `${column.name} ${column.type}`).join(', ')})`)
  const count = await transfer(restored, `select ${asText(names)} from ${from}`, live, lines)
  const values = `select (r).* from (select line::${lines}_row as r from ${lines} offset 0) parsed`
  return {
    count,
    insert: `insert into ${name} ${names.length > 0 ? `(${names.join(', ')})` : ''} overriding system value ${values}${isMerged ? ' on conflict do nothing' : ''}`,
  }
}
