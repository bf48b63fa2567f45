/** Selects the rows to copy and loads them into a temporary table in the live database, where they lock nothing until the final INSERT. */
import { identifier } from '../drivers/postgres-common/sql.ts'
import { compareRows, type Plan } from './plan.ts'
import { refuseReusedKeys } from './sequences.ts'
import { asText, type Sessions, transfer, uniqueName } from './sessions.ts'
import { type Column, findTable, type Table } from './tables.ts'

export interface StagedRows {
  count: number
  /** The statement that inserts the staged rows into the target table. */
  insert: string
}

export interface RowsToCopy {
  /** A FROM clause for the restored instance, with the table alias `t`. */
  from: string
  to: Table
  isMerged?: boolean
}

/** Returns one row selection for each live table that receives rows. */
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
  // PostgreSQL routes inserted rows to partitions, but not to inheritance children.
  for (const name of table.isPartitioned ? [table.name] : table.tree) {
    const one = await findTable(sessions.restored, name)
    if (one) all.push({ from: `${one.isPartitioned ? '' : 'only '}${name} t`, to: { ...table, name, columns: writable(one) } })
  }
  return all
}

const writable = ({ columns }: Table): Column[] => columns.filter(({ isGenerated }) => !isGenerated)

/** Stages the rows as text. Parsing them evaluates domain constraints, so it is deferred to the INSERT, which runs as the owner. */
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
