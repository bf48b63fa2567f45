import type { Client } from '../postgres-common/connect.ts'
import { type Entry, hasInserts, isLoadedDirectly } from './archive-head.ts'
import { isEmpty, type Place, withLoadSession } from './load-session.ts'

/**
 * Restores rows, indexes and constraints with parallel jobs, and returns the entries that remain to be restored, in their original order.
 *
 * The jobs' error messages interleave, so after an error the catalog is queried to find out which entries succeeded. Only entries that can
 * be checked in this way run in parallel.
 *
 * @param restore - Resolves to false if the server rejected anything.
 */
export async function restoreInParallel(
  place: Place,
  entries: readonly Entry[],
  restore: (chosen: readonly Entry[]) => Promise<boolean>,
): Promise<readonly Entry[]> {
  const slow = entries.filter((entry) => (entry.kind === 'TABLE DATA' ? isCopied(entry) : isKey(entry)))
  if (slow.length < 2) return entries
  const chosen = await withLoadSession(place, (client) => checkable(client, slow))
  if (chosen.length < 2) return entries
  const done = new Set((await restore(chosen)) ? chosen : await withLoadSession(place, (client) => restored(client, chosen)))
  return entries.filter((entry) => !done.has(entry))
}

export const isKey = ({ kind, sql }: Entry): boolean => /^INDEX|^(?:FK )?CONSTRAINT/.test(kind) && !sql.startsWith('ALTER DOMAIN')

/** True if the table is loaded by one COPY of its own, so it ends up with all of its rows or none. */
const isCopied = (entry: Entry): boolean => !hasInserts(entry) && isLoadedDirectly(entry)

/**
 * Excludes entries whose success cannot be checked: tables that already have rows, names that may be in another encoding, and objects whose
 * tablespace is missing.
 */
async function checkable(client: Client, entries: readonly Entry[]): Promise<Entry[]> {
  const { rows } = await client.query<{ utf8: boolean; tablespaces: string[] }>(
    `select getdatabaseencoding() = 'UTF8' as utf8, array(select spcname::text from pg_tablespace where spcname ~ '^[ -~]+$') as tablespaces`,
  )
  const [{ utf8, tablespaces }] = rows as [(typeof rows)[number]]
  const fit = entries.filter(
    ({ schema, name, tablespace }) => (utf8 || /^[ -~]+$/.test(schema + name)) && (!tablespace || tablespaces.includes(tablespace)),
  )
  const unused = await idsIn(client, fit, UNUSED_TABLES)
  return fit.filter(({ kind, id }) => kind !== 'TABLE DATA' || unused.has(id))
}

/** Returns the entries that exist in the database. INDEX ATTACH entries are never returned, because repeating them is harmless. */
async function restored(client: Client, entries: readonly Entry[]): Promise<Entry[]> {
  const there = await idsIn(client, entries, KEYS)
  for (const entry of entries) if (entry.kind === 'TABLE DATA' && !(await isEmpty(client, entry))) there.add(entry.id)
  return entries.filter(({ id }) => there.has(id))
}

/** Excludes extension tables, which triggers may fill. */
const UNUSED_TABLES = `select 'TABLE DATA', relnamespace, relname::text from pg_class where relkind = 'r' and pg_relation_size(oid) = 0
  and oid not in (select unnest(extconfig) from pg_extension)`
/** Excludes the foreign keys that the server adds for partitions, because their generated names may equal the name of an entry. */
const KEYS = `select 'INDEX', relnamespace, relname::text from pg_class where relkind in ('i', 'I') union all
  select case contype when 'f' then 'FK CONSTRAINT' else 'CONSTRAINT' end, relnamespace, relname || ' ' || conname
  from pg_constraint join pg_class on pg_class.oid = conrelid where contype <> 'f' or conparentid = 0`

/** Returns the ids of the entries that match a row of `objects`, a query for kind, schema and name in the archive's format. */
async function idsIn(client: Client, entries: readonly Entry[], objects: string): Promise<Set<number>> {
  // Group instead of joining. The catalog has no statistics yet, so a join could compare every object with every entry.
  const { rows } = await client.query<{ id: number }>(
    `select unnest(array_agg(id) filter (where id is not null)) as id from (
       select * from unnest($1::int[], $2::text[], $3::text[], $4::text[]) union all
       select null, kind, (select nspname from pg_namespace where oid = schema), name from (${objects}) object (kind, schema, name)
     ) either (id, kind, schema, name) group by kind, schema, name having count(id) * 2 = count(*)`,
    (['id', 'kind', 'schema', 'name'] as const).map((field) => entries.map((entry) => entry[field])),
  )
  return new Set(rows.map(({ id }) => id))
}
