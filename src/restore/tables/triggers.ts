/**
 * Keeps the triggers of live tables from changing the rows of a copy-back. Every function needs the open transaction of
 * the copy.
 */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { type TableInfo, type TriggerEvent, toTriggerMask } from './table-info.ts'

/**
 * Disables the triggers of the live tables, which their owner may do without being a superuser. Other sessions
 * never see them disabled, but cannot write to these tables until the transaction ends.
 *
 * @returns The statements that enable the triggers again.
 */
export async function disableTriggers(
  live: Client,
  tables: readonly TableInfo[],
  events: readonly TriggerEvent[],
): Promise<string[]> {
  const { disable, enable } = await planTriggerSwitches(live, tables, events)
  for (const sql of disable) await live.query(sql)
  return enable
}

/** Returns the statements of {@link disableTriggers}. Only reads the catalog, and needs no transaction. */
export async function planTriggerSwitches(live: Client, tables: readonly TableInfo[], events: readonly TriggerEvent[]) {
  const { rows } = await live.query<{ table: string; name: string }>(
    `select tgrelid::regclass::text as table, quote_ident(tgname) as name from pg_trigger
     where tgrelid = any($1::regclass[]) and not tgisinternal and tgenabled = 'O' and tgtype & ${toTriggerMask(events)} <> 0`,
    [tables.flatMap(({ tree }) => tree)],
  )
  const build = (verb: string) => rows.map(({ table, name }) => `alter table only ${table} ${verb} trigger ${name}`)
  return { disable: build('disable'), enable: build('enable') }
}

/** The triggers that fire during a copy-back, and the command that avoids them. */
interface LiveTriggers {
  names: string[]
  next: string
}

/** Returns the triggers of the live tables. */
export function findLiveTriggers(tables: readonly TableInfo[]): LiveTriggers {
  const into = 'add --into NAME to get the rows in a new table'
  return {
    names: tables.flatMap(({ name, triggers }) => triggers.map((trigger) => `${trigger} on ${name}`)),
    // The copy refuses to disable a trigger that is ENABLE ALWAYS or ENABLE REPLICA.
    next: tables.some(({ hasReplicaTriggers }) => hasReplicaTriggers)
      ? into
      : `add --no-triggers to copy the rows exactly as they are in the backup, or ${into}`,
  }
}

/** Builds the error for rows that are missing or have other values after the triggers have fired. */
export const changedRowsError = (table: string, count: number | undefined, triggers: LiveTriggers) =>
  errors.sourceUnfit(
    `Cannot copy ${table} back, and no row was written: ${count ? plural(count, 'row') : 'some rows'} would be missing or differ from the backup. These triggers can change or displace rows: ${triggers.names.join(', ') || 'those of foreign keys'}`,
    { object: table, next: triggers.next },
  )

/** Query for the tables in `$1` into which the open transaction has inserted more rows than their number in `$2`. */
export const OVERFILLED_TABLES_SQL = `select name from unnest($1::text[], $2::int8[]) expected (name, count) where count < (
  select sum(pg_stat_get_xact_tuples_inserted(part.oid))
  from (select to_regclass(name) union select relid from pg_partition_tree(to_regclass(name))) part (oid))`

/**
 * Throws SOURCE_UNFIT if a trigger has filled a table that lost rows too. The new rows could duplicate the lost rows, or
 * block their copy-back.
 *
 * @param related - Those tables, with the number of rows that this copy-back has inserted itself.
 */
export async function requireNoRelatedInserts(
  live: Client,
  related: readonly { target: string; rows: number }[],
  triggers: LiveTriggers,
): Promise<void> {
  const [table] = await queryColumn(
    live,
    OVERFILLED_TABLES_SQL,
    related.map(({ target }) => target),
    related.map(({ rows }) => rows),
  )
  if (table === undefined) return
  const isCopied = related.some(({ target, rows }) => target === table && rows > 0)
  throw errors.sourceUnfit(
    `Cannot copy back, and no row was written: ${table} has lost rows too, and one of these triggers would insert other rows into it: ${triggers.names.join(', ')}`,
    {
      object: table,
      next: isCopied ? triggers.next : `${triggers.next}. Also copy back --table ${quoteShellArg(table)}`,
    },
  )
}
