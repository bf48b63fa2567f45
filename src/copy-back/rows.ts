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

/** One for each live table that gets rows. */
export async function stageRows(sessions: Sessions, plan: Plan): Promise<StagedRows[]> {
  const { table, target } = plan
  if (plan.way === 'new table') return [await stage(sessions, `${table.name} t`, { ...table, name: target })]
  if (plan.way === 'merge') {
    const columns = writable(plan.existing).filter(({ name }) => table.columns.some((column) => column.name === name))
    const { missing, changed } = await compareRows(sessions, plan)
    await refuseReusedKeys(sessions, plan, changed)
    const staged = await stage(sessions, missing, { ...plan.existing, columns })
    return [{ ...staged, insert: `${staged.insert} on conflict do nothing` }]
  }
  const all: StagedRows[] = []
  // PostgreSQL routes rows to partitions, but not to tables that inherit.
  for (const name of table.isPartitioned ? [table.name] : table.tree) {
    const one = await findTable(sessions.restored, name)
    if (one) all.push(await stage(sessions, `${one.isPartitioned ? '' : 'only '}${name} t`, { ...table, name, columns: writable(one) }))
  }
  return all
}

const writable = ({ columns }: Table): Column[] => columns.filter(({ isGenerated }) => !isGenerated)

/** As text: turning it into values runs the checks of domains, which waits until the owner does it. */
async function stage({ restored, live }: Sessions, from: string, { name, columns, bareOwner }: Table): Promise<StagedRows> {
  const lines = `pg_temp.${uniqueName()}`
  const names = columns.map((column) => column.name)
  await live.query(`create table ${lines} (line text); grant select on ${lines} to ${identifier(bareOwner)};
    create type ${lines}_row as (${columns.map((column) => `${column.name} ${column.type}`).join(', ')})`)
  const count = await transfer(restored, `select ${asText(names)} from ${from}`, live, lines)
  const values = `select (r).* from (select line::${lines}_row as r from ${lines} offset 0) parsed`
  return {
    count,
    insert: `insert into ${name} ${names.length > 0 ? `(${names.join(', ')})` : ''} overriding system value ${values}`,
  }
}
