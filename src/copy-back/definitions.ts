/** The statements that create a table in the live database, in the order that holds up its applications least. */
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { programsFor } from '../drivers/postgres-common/programs.ts'
import { blankServerNotes } from '../drivers/postgres-common/server-notes.ts'
import { programEnvironment } from '../drivers/postgres-common/session.ts'
import { identifier } from '../drivers/postgres-common/sql.ts'
import { type Entry, readHead, sqlNameOf } from '../drivers/postgres-logical/archive-head.ts'
import { serverVersion } from '../drivers/postgres-logical/programs.ts'
import { startChain } from '../process/chain.ts'
import type { Plan } from './plan.ts'
import { grantsOf, policiesOf, schemaOf } from './rights.ts'
import { type Sessions, valuesOf } from './sessions.ts'
import type { Table } from './tables.ts'

export interface Definitions {
  /** Tables and sequences that `beforeRows` creates. */
  relations: string[]
  beforeRows: string[]
  afterRows: string[]
  grants: string[]
  /** They lock the table that a partition belongs to, so they come last. */
  attach: string[]
}

export interface Dumper {
  /** The connection of a superuser. */
  restored: string
  binDir?: string | undefined
  signal: AbortSignal
}

const BEFORE_ROWS = new Set(['TABLE', 'TABLE ATTACH', 'SEQUENCE', 'SEQUENCE OWNED BY', 'DEFAULT'])
/** Settings of pg_restore's session, and the database itself. */
const UNRELATED = /^(?:ENCODING|STDSTRINGS|SEARCHPATH|DATABASE|DATABASE PROPERTIES)$/

/** All but foreign keys: see foreign-keys.ts. */
export async function definitionsFor(sessions: Sessions, plan: Plan, dumper: Dumper): Promise<Definitions> {
  if (plan.way === 'merge') return { relations: [], beforeRows: [], afterRows: [], grants: [], attach: [] }
  const { restored, live } = sessions
  const { table, target } = plan
  const [hasSchema] = await valuesOf<boolean>(live, 'select to_regnamespace($1) is not null', table.schema)
  const schema = hasSchema || !target.startsWith(`${table.schema}.`) ? [] : await schemaOf(restored, table.schema)
  if (plan.way === 'recreate') return recreation(sessions, table, schema, await entriesOf(table, dumper))
  const columns = table.columns.map(({ name, type }) => `${name} ${type}`).join(', ')
  return {
    relations: [target],
    beforeRows: [...schema, `create table ${target} (${columns})`, `alter table ${target} owner to ${identifier(table.bareOwner)}`],
    afterRows: await policiesOf(restored, table, target),
    grants: await grantsOf(restored, table.name, target),
    attach: [],
  }
}

async function recreation({ restored }: Sessions, table: Table, schema: string[], entries: readonly Entry[]): Promise<Definitions> {
  const isAttach = ({ kind, name }: Entry) => kind === 'INDEX ATTACH' || (kind === 'TABLE ATTACH' && name === table.bareName)
  const stages = Object.groupBy(entries, (entry) => (isAttach(entry) ? 'attach' : BEFORE_ROWS.has(entry.kind) ? 'before' : 'after'))
  const sqlOf = (stage: Entry[] = []) => stage.map(({ sql }) => sql)
  const owners = entries
    .filter(({ kind }) => kind === 'TABLE')
    .map((one) => `alter table ${sqlNameOf(one)} owner to ${identifier(one.owner)}`)
  const relations = [...table.tree, ...table.sequences]
  const grants: string[] = []
  for (const name of relations) grants.push(...(await grantsOf(restored, name)))
  const positions: string[] = []
  for (const name of table.sequences)
    positions.push(
      ...(await valuesOf(restored, `select format('select setval(%L, %L, %L)', $1::text, last_value, is_called) from ${name}`, name)),
    )
  return {
    relations,
    beforeRows: [...schema, ...sqlOf(stages.before), ...owners, ...positions],
    afterRows: sqlOf(stages.after),
    grants,
    attach: sqlOf(stages.attach),
  }
}

async function entriesOf({ tree }: Table, { restored, binDir, signal }: Dumper): Promise<Entry[]> {
  const folder = binDir ?? (await programsFor({ version: await serverVersion(restored), newer: true }))
  const args = ['--format=custom', '--schema-only', '--no-privileges', '--no-publications', '--no-subscriptions', '--encoding=UTF8']
  const tables = tree.map((name) => `--table=${name}`)
  const env = programEnvironment(restored, { role: 'none' })
  const head = readHead(blankServerNotes)
  head.take(await buffer(startChain([{ program: join(folder, 'pg_dump'), args: [...args, ...tables], env }], { signal }).stdout))
  const leftOut = new Set(head.entries.filter(({ kind }) => UNRELATED.test(kind) || kind === 'FK CONSTRAINT').map(({ id }) => id))
  // And their comments.
  return head.entries.filter(({ id, needs }) => ![id, ...needs].some((one) => leftOut.has(one)))
}
