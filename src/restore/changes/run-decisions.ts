/** Runs the steps of a decision: for a preview in the restored instance, and for a copy-back in the live database. */
import { createReadStream } from 'node:fs'
import { pipeline } from 'node:stream/promises'
import pg from 'pg'
import { from as copyFrom } from 'pg-copy-streams'
import { errors } from '../../core/errors.ts'
import { formatRestoreLoginHint } from '../../core/shell.ts'
import { withTablesOnly } from '../../postgres/connection/session-settings.ts'
import { NO_ROW_SECURITY, runAsOwner } from '../../postgres/privileges/run-as-owner.ts'
import { type TableRestoreSessions, transferRows } from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { hasInheritance, PARTS_WITH_USER_CODE_SQL } from '../tables/choose-strategy.ts'
import type { TableInfo } from '../tables/table-info.ts'
import { CHANGE_COLUMNS } from './change-set.ts'
import type { DecisionStep, RepairedTable } from './decide-changes.ts'
import { buildLookupSql, FOUND_COLUMNS, type Lookup, matchText, nameTempTable, PROBE_COLUMNS } from './lookups.ts'

/** Fills the table `lookup.into`. */
type LookUp = (lookup: Lookup) => Promise<void>

/** Creates the table `staged`, and loads the changes into it. */
export async function stageChanges(client: Client, { staged, changes }: Pick<RepairedTable, 'staged' | 'changes'>) {
  await client.query(`create table ${staged} (${CHANGE_COLUMNS})`)
  await pipeline(createReadStream(changes.path), client.query(copyFrom(`copy ${staged} from stdin`)))
  await client.query(`analyze ${staged} (id, before_rank, after_rank, is_selected)`)
}

/** Runs the steps in the session that has the staged tables. */
export async function runSteps(client: Client, steps: readonly DecisionStep[], lookUp: LookUp): Promise<void> {
  const affectsRows = async (sql: string) => Boolean((await client.query(sql)).rowCount)
  for (const step of steps)
    if (typeof step === 'string') await client.query(step)
    else if ('repeat' in step) while ((await Array.fromAsync(step.repeat, affectsRows)).includes(true));
    else {
      await client.query(`create table ${step.into} (${FOUND_COLUMNS})`)
      await lookUp(step)
      await client.query(`analyze ${step.into} (id, relation, address)`)
    }
}

/** The settings under which a lookup prints values as the replay did, and sees every row or fails. */
export const LOOKUP_SETTINGS = [`set local timezone = 'UTC'`, NO_ROW_SECURITY]

/** Returns the statement that fills `lookup.into` from a table with the probes, and locks the rows. */
export const buildLockingLookupSql = (lookup: Lookup, probes: string): string =>
  `insert into ${lookup.into} ${buildLookupSql(lookup, probes)}${lookup.lock ? ` for ${lookup.lock} of ${lookup.alias}` : ''}`

/**
 * Returns the function that finds and locks rows in the open transaction of a copy-back. Each table is read as its
 * owner, who sees only the probes for that table.
 */
export const lookUpLocally =
  (live: Client, isSuperuser: boolean): LookUp =>
  async (lookup) => {
    const { table, into } = lookup
    const probes = nameTempTable()
    await live.query(`${LOOKUP_SETTINGS.join('; ')}; create table ${probes} (${PROBE_COLUMNS})`)
    if (!(await live.query(`insert into ${probes} ${lookup.probes}`)).rowCount) return
    await live.query(`analyze ${probes} (id)`)

    if (await queryValue<boolean>(live, `select pg_has_role($1::name, 'usage')`, table.bareOwner)) {
      const owner = quoteIdentifier(table.bareOwner)
      await live.query(`grant select on ${probes} to ${owner}; grant insert on ${into} to ${owner}`)
      const statements = [...LOOKUP_SETTINGS, buildLockingLookupSql(lookup, probes)]
      // The planner may need the owner's search path for the functions in an index.
      const options = { bypassPolicies: isSuperuser && table.forcesPolicies, isDefinition: true }
      await runAsOwner(live, table.bareOwner, statements, options)
    } else if ((await queryColumn(live, PARTS_WITH_USER_CODE_SQL, table.tree)).length === 0)
      await live.query(buildLockingLookupSql({ ...lookup, lock: undefined }, probes))
    else
      throw errors.sourceUnfit(`Cannot check the related rows of ${table.name}: only its owner can query it safely`, {
        object: table.name,
        next: formatRestoreLoginHint('the owner or a superuser'),
        details: { needsLogin: true },
      })
    await live.query(`drop table ${probes}`)
  }

/** The most probes, and roughly the most bytes, in one query. They limit the memory of the worker and of the server. */
const BATCH = { probes: 20_000, bytes: 2_000_000 }

/** Returns the function that finds rows for a preview. It only reads the live database. */
export function lookUpRemotely(sessions: TableRestoreSessions): LookUp {
  const { restored, live } = sessions
  const copies = new Map<string, string>()
  return async (lookup) => {
    const { table, into, probes, columns } = lookup
    const parts = await queryColumn(live, PARTS_WITH_USER_CODE_SQL, hasInheritance(table) ? [table.name] : table.tree)
    if (parts.length > 0) {
      if (!columns) return
      const name = copies.get(table.name) ?? (await copyLiveTable(sessions, table, parts))
      copies.set(table.name, name)
      const local = { ...lookup, ...matchText(columns), table: { ...table, name } }
      return void (await restored.query(`insert into ${into} ${buildLookupSql(local, `(${probes})`)}`))
    }

    const size = `greatest(coalesce(pg_column_size(fields), 0), ${BATCH.bytes / BATCH.probes})`
    await restored.query(`declare batches cursor for select array_agg(id)::text as ids, array_agg(fields::text)::text as fields
      from (select *, sum(${size}) over (rows unbounded preceding) / ${BATCH.bytes} as batch from (${probes}) p) p group by batch`)
    while (true) {
      const [batch] = await queryRows<{ ids: string; fields: string }>(restored, 'fetch batches')
      if (!batch) break
      const sent = `(select v.id, v.fields::text[] as fields
        from unnest(${pg.escapeLiteral(batch.ids)}::int8[], ${pg.escapeLiteral(batch.fields)}::text[]) v (id, fields))`
      await withTablesOnly(live, () => transferRows(live, `(${buildLookupSql(lookup, sent)})`, restored, into))
    }
    await restored.query('close batches')
  }
}

/** Copies a whole table as text. Unlike a query, COPY is not planned, so it runs no code of the table's owner. */
async function copyLiveTable({ restored, live }: TableRestoreSessions, table: TableInfo, parts: readonly string[]) {
  const copy = nameTempTable()
  const names = table.columns.flatMap(({ name, isGenerated }) => (isGenerated ? [] : name)).join(', ')
  await restored.query(`create table ${copy} (${table.columns.map(({ name }) => `${name} text`).join(', ')})`)
  for (const part of parts) await transferRows(live, `${part} (${names})`, restored, `${copy} (${names})`)
  return copy
}
