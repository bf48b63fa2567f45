/** Rows on their way into the live database: first into a temporary table, where they lock nothing, then by one INSERT. */
import { randomBytes } from 'node:crypto'
import type { Client } from '../drivers/postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS, withUsersPath } from '../drivers/postgres-common/session.ts'
import { identifier } from '../drivers/postgres-common/sql.ts'
import { compareRows, type MergePlan, type Plan } from './plan.ts'
import { asText, type Sessions, transfer, valuesOf } from './sessions.ts'
import { type Column, findTable, type Table } from './tables.ts'

export interface StagedRows {
  count: number
  /** Moves them to their table. */
  insert: string
  bareOwner: string
}

/** One for each live table that gets rows. */
export async function stageRows(sessions: Sessions, plan: Plan): Promise<StagedRows[]> {
  const { table, target } = plan
  if (plan.way === 'new table') return [await stage(sessions, `${table.name} t`, { ...table, name: target })]
  if (plan.way === 'merge') {
    const columns = writable(plan.existing).filter(({ name }) => table.columns.some((column) => column.name === name))
    const staged = await stage(sessions, (await compareRows(sessions, plan)).missing, { ...plan.existing, columns })
    return [{ ...staged, insert: `${staged.insert} on conflict do nothing` }]
  }
  const all: StagedRows[] = []
  // PostgreSQL routes rows to partitions, but not to tables that inherit.
  for (const name of table.isPartitioned ? [table.name] : table.tree) {
    const one = await findTable(sessions.restored, name)
    if (one) all.push(await stage(sessions, `${one.isPartitioned ? '' : 'only '}${name} t`, { ...one, columns: writable(one) }))
  }
  return all
}

const writable = ({ columns }: Table): Column[] => columns.filter(({ isGenerated }) => !isGenerated)
const uniqueName = (): string => `holdfast_${randomBytes(6).toString('hex')}`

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
    bareOwner,
    insert: `insert into ${name} ${names.length > 0 ? `(${names.join(', ')})` : ''} overriding system value ${values}`,
  }
}

/**
 * Inserts within the open transaction, and gives the number of rows that came in. Triggers, defaults and checks are the owner's
 * code: they run with the database's search path, in a function of the owner, which cannot go back to the session's rights.
 */
export async function insertRows(live: Client, { insert, bareOwner }: StagedRows, options: InsertOptions): Promise<number> {
  const name = uniqueName()
  const role = options.bypassPolicies ? name : identifier(bareOwner)
  // Deferred triggers would otherwise run at the commit, as the session's role.
  const body = `declare ${name} pg_catalog.int8; begin ${insert}; get diagnostics ${name} = row_count; set constraints all immediate; return ${name}; end`
  if (options.bypassPolicies) await live.query(`create role ${role} bypassrls in role ${identifier(bareOwner)}`)
  await live.query(`create function pg_temp.${name}() returns int8 language plpgsql security definer as ${live.escapeLiteral(body)};
    alter function pg_temp.${name}() owner to ${role}`)
  if (options.wakeTriggers) await live.query('reset session_replication_role')
  const results = await live.query<{ count: string }>(withUsersPath(`select pg_temp.${name}() as count; close all`))
  if (options.wakeTriggers) await live.query(NO_EVENT_TRIGGERS)
  await live.query(`drop function pg_temp.${name}()`)
  if (options.bypassPolicies) await live.query(`drop role ${role}`)
  return Number([results].flat().flatMap(({ rows }) => rows)[0]?.count)
}

/** Both need a superuser. */
interface InsertOptions {
  /** The session runs without triggers, and they are to fire for these rows. */
  wakeTriggers: boolean
  /** By a role that is never committed: switching the policies off would lock the table. */
  bypassPolicies: boolean
}

/** Moves sequences that were restarted past the rows that come back, and never back: no other session inserts at that moment. */
export async function advanceSequences({ restored, live }: Sessions, { table, existing }: MergePlan): Promise<void> {
  const sequencesOf = ({ sequences, drawsFrom }: Table) => [...new Set([...sequences, ...drawsFrom])]
  for (const name of sequencesOf(table).filter((one) => sequencesOf(existing).includes(one))) {
    const [last] = await valuesOf<string | null>(restored, 'select pg_sequence_last_value($1)', name)
    const sequence = `${live.escapeLiteral(name)}::regclass`
    const behind = `from ${name} join pg_sequence on seqrelid = ${sequence}
      where sign(${last}::numeric - last_value) = sign(seqincrement::numeric) or last_value = ${last} and not is_called`
    if ((await live.query(`select ${behind}`)).rowCount === 0) continue
    await live.query(`begin; lock table ${table.name} in share row exclusive mode; select setval(${sequence}, ${last}) ${behind}; commit`)
  }
}
