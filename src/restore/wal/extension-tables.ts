/**
 * Keeps the dump of a replayed server from running an owner's code. If an extension dumps only some rows of a table,
 * pg_dump reads it with a query instead of COPY, and a replayed server is dumped by a superuser.
 */
import { hasOnlySafeTypesSql, IS_SAFE_TO_QUERY_SQL, SUPERUSERS_SQL } from '../../postgres/privileges/user-code.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'

const UNSAFE_TABLES_SQL = `select c.oid::regclass::text from pg_extension, unnest(extconfig, extcondition) marked (oid, condition)
  join pg_class c using (oid) where condition <> '' and relkind <> 'S' and relowner not in ${SUPERUSERS_SQL}
    and not (${IS_SAFE_TO_QUERY_SQL} and ${hasOnlySafeTypesSql('c.oid')} and not relhassubclass) order by 1`

const UNMARK_SQL = `update pg_extension set (extconfig, extcondition) = (select array_agg(oid), array_agg(condition)
  from unnest(extconfig, extcondition) marked (oid, condition) where oid <> all($1::regclass[])) where extconfig && $1::regclass[]::oid[]`

/** Lists the SQL names of the tables of extensions whose dump could run the code of a role without superuser rights. */
export const listUnsafeExtensionTables = (restored: Client): Promise<string[]> =>
  queryColumn(restored, UNSAFE_TABLES_SQL)

/** Makes pg_dump skip the rows of those tables, and returns their names. The server must be writable if there are any. */
export async function omitUnsafeExtensionTables(restored: Client): Promise<string[]> {
  const tables = await listUnsafeExtensionTables(restored)
  if (tables.length > 0) await restored.query(UNMARK_SQL, [tables])
  return tables
}
