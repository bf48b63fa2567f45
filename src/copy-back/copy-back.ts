/** Copies tables of a restored instance into the live database: all their rows in one transaction, or none. */
import pg from 'pg'
import type { CopiedTable, CopyBackResult } from '../contract/results.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { plural } from '../core/readable.ts'
import type { Client } from '../drivers/postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS, withUsersPath } from '../drivers/postgres-common/session.ts'
import { identifier } from '../drivers/postgres-common/sql.ts'
import { type Definitions, definitionsFor, type Dumper } from './definitions.ts'
import { addForeignKeys } from './foreign-keys.ts'
import { type Naming, ownerOf, type Plan, planFor, requireOwner } from './plan.ts'
import type { Databases } from './preview.ts'
import { committedResult, writeReceipt } from './receipt.ts'
import { revokeAll } from './rights.ts'
import { advanceSequences, insertRows, type StagedRows, stageRows } from './rows.ts'
import { asSuperuser, type Sessions, valuesOf, withLive, withRestored } from './sessions.ts'
import { findTable, type Table } from './tables.ts'

export interface CopyBackOrder extends Databases, Naming, Dumper {
  /** As a person typed them. */
  tables: readonly string[]
  /** Where only these were restored: the others are empty there. */
  restoredTables?: readonly string[] | undefined
  /** False needs a superuser. */
  triggers: boolean
  /** A file, the same for each attempt of one run. */
  receipt: string
  /** May throw: nothing is committed then. */
  beforeCommit(): Promise<void>
}

type Copied = Pick<CopyBackResult, 'tables' | 'warnings'>

/** Throws NOT_FOUND for a table that was not restored, SOURCE_LOCKED, and SOURCE_UNFIT for what the live database refuses. */
export async function copyTablesBack(given: CopyBackOrder): Promise<Copied> {
  const order = { ...given, restored: await asSuperuser(given.restored) }
  return withRestored(order.restored, order.signal, async (restored) =>
    withLive(await order.live(), order.signal, async (live) => {
      const sessions = { restored, live }
      const tables = await chosenTables(restored, order)
      const copied = (await committedResult<Copied>(live, order.receipt)) ?? (await write(sessions, tables, order).catch(refusal(order)))
      const recreated = tables.filter(({ name }) => copied.tables.some((one) => one.name === name && one.way === 'recreate'))
      for (const table of recreated) copied.warnings.push(...(await addForeignKeys(sessions, table)))
      for (const table of recreated) copied.warnings.push(...(await lostDependents(live, table)))
      return copied
    }),
  )
}

/** Each once, and after those that its foreign keys refer to. */
async function chosenTables(restored: Client, { tables: names, restoredTables }: CopyBackOrder): Promise<Table[]> {
  const found = new Map<string, Table>()
  for (const name of names) {
    const table = await findTable(restored, name)
    if (!table || restoredTables?.includes(table.name) === false)
      throw new HoldfastError('NOT_FOUND', `Cannot copy ${name} back: this instance does not have its rows`, {
        object: name,
        next: 'name a table that the restore listed, or restore this one with --table',
      })
    found.set(table.name, table)
  }
  for (const { tree } of [...found.values()]) for (const part of tree.slice(1)) found.delete(part)
  const take = (name: string): Table[] => {
    const table = found.get(name)
    found.delete(name)
    return table ? [...table.references.flatMap(take), table] : []
  }
  return [...found.keys()].flatMap(take)
}

interface Prepared extends Definitions {
  plan: Plan
  rows: StagedRows[]
}

async function write(sessions: Sessions, tables: readonly Table[], order: CopyBackOrder): Promise<Copied> {
  const { live } = sessions
  const [isSuperuser = false] = await valuesOf<boolean>(live, `select current_setting('is_superuser') = 'on'`)
  if (isSuperuser || !order.triggers) await live.query(NO_EVENT_TRIGGERS)
  // All reading comes first: the transaction never waits for the restored instance.
  const all: Prepared[] = []
  for (const table of tables) {
    const plan = await planFor(live, table, order)
    await requireOwner(live, plan)
    all.push({ plan, ...(await definitionsFor(sessions, plan, order)), rows: await stageRows(sessions, plan) })
    if (plan.way === 'merge') await advanceSequences(sessions, plan)
  }
  const define = async (stage: 'beforeRows' | 'afterRows' | 'attach') => {
    for (const one of all) {
      if (!isSuperuser) await live.query(`set local role ${identifier(ownerOf(one.plan))}`)
      for (const sql of one[stage]) await create(live, sql)
      if (!isSuperuser) await live.query('reset role')
    }
  }
  const copied: Copied = { tables: [], warnings: [] }
  await live.query('begin')
  await define('beforeRows')
  for (const one of all) copied.tables.push(await fill(live, one, { isSuperuser, triggers: order.triggers }, copied.warnings))
  await define('afterRows')
  for (const one of all) copied.warnings.push(...(await grant(live, one)))
  await order.beforeCommit()
  await writeReceipt(live, order.receipt, copied)
  await define('attach')
  await live.query('commit')
  return copied
}

async function fill(
  live: Client,
  { plan, rows }: Prepared,
  how: { isSuperuser: boolean; triggers: boolean },
  warnings: string[],
): Promise<CopiedTable> {
  const bypassPolicies = how.isSuperuser && plan.way === 'merge' && plan.existing.forcesPolicies
  let inserted = 0
  for (const staged of rows) inserted += await insertRows(live, staged, { bypassPolicies, wakeTriggers: how.isSuperuser && how.triggers })
  const skipped = rows.reduce((sum, { count }) => sum + count, 0) - inserted
  const { table, target, way } = plan
  if (skipped > 0)
    warnings.push(
      `${plural(skipped, 'row')} of ${target} did not come back: a live row has the same unique value, or a trigger left it out. ${INTO}`,
    )
  if (plan.way === 'new table' && plan.why) warnings.push(`the rows of ${table.name} are in ${target} only, because ${plan.why}`)
  return { name: table.name, target, way, rows: inserted }
}

/** A role that was dropped since keeps no table away. */
async function grant(live: Client, { relations, grants }: Prepared): Promise<string[]> {
  for (const name of relations) await revokeAll(live, name)
  const warnings: string[] = []
  for (const sql of grants) {
    const failure = await failureOf(live, sql)
    if (failure) warnings.push(`cannot ${sql}: ${failure.message}`)
  }
  return warnings
}

/** The function of an index may need the database's search path. PostgreSQL runs it as the owner of the table. */
async function create(live: Client, sql: string): Promise<void> {
  if (!/^CREATE (?:UNIQUE )?INDEX /.test(sql)) await live.query(sql)
  else if (await failureOf(live, sql)) await live.query(withUsersPath(sql))
}

/** The transaction goes on after a failure. */
async function failureOf(live: Client, sql: string): Promise<Error | undefined> {
  try {
    await live.query(`savepoint attempt; ${sql}; release attempt`)
    return undefined
  } catch (error) {
    await live.query('rollback to attempt')
    return error as Error
  }
}

async function lostDependents(live: Client, { name, dependents }: Table): Promise<string[]> {
  const present = (await findTable(live, name))?.dependents ?? []
  const lost = dependents.filter((one) => !present.includes(one))
  return lost.length > 0
    ? [`${name} is back without what was dropped with it: ${lost.join(', ')}. The restored instance has the definitions`]
    : []
}

const INTO = 'To get all rows in a new table, add --into NAME'
/** By SQLSTATE. */
const ADVICE: Record<string, string> = {
  '23503': 'restore the table that it refers to as well, and copy both back together: repeat --table',
  '42P07': 'choose a name that is free: --into NAME',
  '42501': 'grant that right, or set the connection of the source to a superuser and restart the worker',
}

const refusal =
  ({ tables }: CopyBackOrder) =>
  (error: unknown): never => {
    // After a lost session nobody knows whether it has committed: the next attempt finds out.
    if (!(error instanceof pg.DatabaseError) || /^(?:08|57P)/.test(error.code ?? '')) throw error
    const { code = '' } = error
    const object = tables.join(', ')
    const message = `Cannot copy ${object} back, and no row was written: ${messageOf(error)}`
    if (['55P03', '40P01'].includes(code)) throw new HoldfastError('SOURCE_LOCKED', message, { object })
    throw new HoldfastError('SOURCE_UNFIT', message, { object, next: ADVICE[code] ?? `correct that in the live database. ${INTO}` })
  }
