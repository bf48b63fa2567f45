import type { Client } from '../postgres-common/connect.ts'
import { type TocEntry, hasInserts, isLoadedDirectly } from './archive-head.ts'
import { hasNoLoadedRows, type LoadTarget, withLoadSession } from './load-session.ts'

/**
 * Restores rows, indexes and constraints with parallel jobs, and returns the entries that remain to be restored, in their original order.
 *
 * The jobs' error messages interleave, so after an error the catalog is queried to find out which entries succeeded. Only entries that can
 * be checked in this way run in parallel.
 *
 * @param restore - Resolves to false if the server rejected anything.
 */
export async function restoreInParallel(
  target: LoadTarget,
  entries: readonly TocEntry[],
  restore: (chosen: readonly TocEntry[]) => Promise<boolean>,
): Promise<readonly TocEntry[]> {
  const slow = entries.filter((entry) => (entry.kind === 'TABLE DATA' ? isLoadedAtomically(entry) : isIndexOrConstraint(entry)))
  if (slow.length < 2) return entries
  const chosen = await withLoadSession(target, (client) => filterCheckable(client, slow))
  if (chosen.length < 2) return entries
  const done = new Set((await restore(chosen)) ? chosen : await withLoadSession(target, (client) => filterRestored(client, chosen)))
  return entries.filter((entry) => !done.has(entry))
}

export const isIndexOrConstraint = ({ kind, sql }: TocEntry): boolean =>
  /^INDEX|^(?:FK )?CONSTRAINT/.test(kind) && !sql.startsWith('ALTER DOMAIN')

/** True if the table is loaded by one COPY of its own, so it ends up with all of its rows or none. */
const isLoadedAtomically = (entry: TocEntry): boolean => !hasInserts(entry) && isLoadedDirectly(entry)

/**
 * Excludes entries whose success cannot be checked: tables that already have rows, names that may be in another encoding, and objects whose
 * tablespace is missing.
 */
async function filterCheckable(client: Client, entries: readonly TocEntry[]): Promise<TocEntry[]> {
  const { rows } = await client.query<{ utf8: boolean; tablespaces: string[] }>(
    `select getdatabaseencoding() = 'UTF8' as utf8, array(select spcname::text from pg_tablespace where spcname ~ '^[ -~]+$') as tablespaces`,
  )
  const [{ utf8, tablespaces }] = rows as [(typeof rows)[number]]
  const fit = entries.filter(
    ({ schema, name, tablespace }) => (utf8 || /^[ -~]+$/.test(schema + name)) && (!tablespace || tablespaces.includes(tablespace)),
  )
  const unused = await matchEntryIds(client, fit, UNUSED_TABLES)
  return fit.filter(({ kind, id }) => kind !== 'TABLE DATA' || unused.has(id))
}

/** Returns the entries that exist in the database. INDEX ATTACH entries are never returned, because repeating them is harmless. */
async function filterRestored(client: Client, entries: readonly TocEntry[]): Promise<TocEntry[]> {
  const existing = await matchEntryIds(client, entries, EXISTING_KEYS)
  for (const entry of entries) if (entry.kind === 'TABLE DATA' && !(await hasNoLoadedRows(client, entry))) existing.add(entry.id)
  return entries.filter(({ id }) => existing.has(id))
}

/** Excludes extension tables, which triggers may fill. */
const UNUSED_TABLES = `select 'TABLE DATA', relnamespace, relname::text from pg_class where relkind = 'r' and pg_relation_size(oid) = 0
  and oid not in (select unnest(extconfig) from pg_extension)`
/** Excludes the foreign keys that the server adds for partitions, because their generated names may equal the name of an entry. */
const EXISTING_KEYS = `select 'INDEX', relnamespace, relname::text from pg_class where relkind in ('i', 'I') union all
  select case contype when 'f' then 'FK CONSTRAINT' else 'CONSTRAINT' end, relnamespace, relname || ' ' || conname
  from pg_constraint join pg_class on pg_class.oid = conrelid where contype <> 'f' or conparentid = 0`

/** Returns the ids of the entries that match a row of `objects`, a query for kind, schema and name in the archive's format. */
async function matchEntryIds(client: Client, entries: readonly TocEntry[], objects: string): Promise<Set<number>> {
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
