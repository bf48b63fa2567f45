/** Builds SQL fragments for the configured tables and columns: quoted names, and statements that disable triggers. */
import type { Client } from '../connection/client.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { EventsConfig } from '../dump-config.ts'

/** Quotes each part of a dotted name such as `event_core.event_log`. */
export function quoteQualifiedName(name: string): string {
  return name.split('.').map(quoteIdentifier).join('.')
}

/** Returns the configured table and column names, quoted for SQL. */
export function quoteEventNames(events: EventsConfig) {
  const quote = <T extends Record<string, string>>(names: T) =>
    Object.fromEntries(Object.entries(names).map(([key, name]) => [key, quoteQualifiedName(name)])) as T
  return {
    ...quote({ table: events.table, sequence: events.sequence }),
    outbox: quote(events.outbox),
    watermarks: quote(events.watermarks),
  }
}

/**
 * Converts a column to text with its type's output function. `::text` could run the function of a user-defined cast.
 */
export const columnAsText = (column: string): string => `format('%s', ${quoteQualifiedName(column)})`

/**
 * Returns SQL that disables the user-defined triggers of `tables` (`off`), and SQL that re-enables them (`on`). The
 * triggers could otherwise block the deletion of events or overwrite timestamps. Foreign keys are still enforced. The
 * trigger of Apache AGE stays enabled, because open sessions would otherwise answer path queries from their cached copy
 * of a graph.
 */
export async function buildTriggerToggles(
  client: Client,
  tables: readonly string[],
): Promise<{ off: string; on: string }> {
  const { rows } = await client.query<{ table: string; trigger: string; state: string }>(
    `select format('%I.%I', n.nspname, c.relname) as table, quote_ident(t.tgname) as trigger, t.tgenabled as state
     from pg_trigger t join pg_class c on c.oid = t.tgrelid join pg_namespace n on n.oid = c.relnamespace
     where not t.tgisinternal and t.tgenabled <> 'D' and t.tgparentid = 0 and c.oid = any($1::regclass[]::oid[])
       and not exists (select from pg_depend d join pg_extension e on e.oid = d.refobjid
         where (d.classid, d.objid, d.deptype) = ('pg_proc'::regclass, t.tgfoid, 'e') and e.extname = 'age')
     order by 1, 2`,
    [tables],
  )
  const modes: Record<string, string> = { A: 'always', R: 'replica' }
  return {
    off: rows.map(({ table, trigger }) => `alter table ${table} disable trigger ${trigger}`).join('; '),
    on: rows
      .map(({ table, trigger, state }) => `alter table ${table} enable ${modes[state] ?? ''} trigger ${trigger}`)
      .join('; '),
  }
}
