/**
 * Rows, indexes and constraints are restored by several jobs. Their error messages mix, so the database is asked what is missing
 * afterwards. Only what it can answer for is given to the jobs.
 */
import type { Client } from '../postgres-common/connect.ts'
import { type Entry, hasInserts, isLoadedDirectly } from './archive-head.ts'
import { isEmpty, type Place, withLoadSession } from './load-session.ts'

/** `restore` gives false if the server refused anything. Gives the entries that are still to be restored, in their order. */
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

/** With COPY a table gets all of its rows or none. */
const isCopied = (entry: Entry): boolean => !hasInserts(entry) && isLoadedDirectly(entry)

/** Not a table that has rows already, a name that may be in another encoding, or an index that would land in another tablespace. */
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

/** An index of a partition is attached once more, which does no harm. */
async function restored(client: Client, entries: readonly Entry[]): Promise<Entry[]> {
  const there = await idsIn(client, entries, KEYS)
  for (const entry of entries) if (entry.kind === 'TABLE DATA' && !(await isEmpty(client, entry))) there.add(entry.id)
  return entries.filter(({ id }) => there.has(id))
}

/** Those of an extension may get rows from its triggers. */
const UNUSED_TABLES = `select 'TABLE DATA', relnamespace, relname::text from pg_class where relkind = 'r' and pg_relation_size(oid) = 0
  and oid not in (select unnest(extconfig) from pg_extension)`
/** Not the foreign keys that the server adds for partitions: one may have taken the name of an entry. */
const KEYS = `select 'INDEX', relnamespace, relname::text from pg_class where relkind in ('i', 'I') union all
  select case contype when 'f' then 'FK CONSTRAINT' else 'CONSTRAINT' end, relnamespace, relname || ' ' || conname
  from pg_constraint join pg_class on pg_class.oid = conrelid where contype <> 'f' or conparentid = 0`

/** `objects` is a query for kinds, schemas and names, as an archive has them. */
async function idsIn(client: Client, entries: readonly Entry[], objects: string): Promise<Set<number>> {
  // The catalogue has no statistics yet: a join could compare each object with each entry.
  const { rows } = await client.query<{ id: number }>(
    `select unnest(array_agg(id) filter (where id is not null)) as id from (
       select * from unnest($1::int[], $2::text[], $3::text[], $4::text[]) union all
       select null, kind, (select nspname from pg_namespace where oid = schema), name from (${objects}) object (kind, schema, name)
     ) either (id, kind, schema, name) group by kind, schema, name having count(id) * 2 = count(*)`,
    (['id', 'kind', 'schema', 'name'] as const).map((field) => entries.map((entry) => entry[field])),
  )
  return new Set(rows.map(({ id }) => id))
}
