import type { Client } from '../../drivers/postgres-common/connect.ts'

/** The functions that pg_rewind calls on the source server. */
const REWIND_FUNCTIONS = [
  'pg_ls_dir(text, boolean, boolean)',
  'pg_stat_file(text, boolean)',
  'pg_read_binary_file(text)',
  'pg_read_binary_file(text, bigint, bigint, boolean)',
]

const MISSING_GRANTS_SQL = `select f.name from unnest($2::text[]) as f(name)
  where not has_function_privilege($1::name, ('pg_catalog.' || f.name)::regprocedure, 'execute')`

/**
 * Returns the GRANT statements that `role` (default: the current user) still needs for pg_rewind. The list is empty for a superuser.
 *
 * Function grants are per database. A superuser must run the statements in the session's database, and pg_rewind must connect to that
 * database.
 */
export async function listMissingRewindGrants(client: Client, role?: string): Promise<string[]> {
  const name = role ?? ((await client.query<{ name: string }>('select current_user as name')).rows[0]?.name as string)
  const { rows } = await client.query<{ name: string }>(MISSING_GRANTS_SQL, [name, REWIND_FUNCTIONS])
  return rows.map((row) => `grant execute on function pg_catalog.${row.name} to ${client.escapeIdentifier(name)};`)
}
