import type { Client } from '../postgres-common/connect.ts'
import { quoteIdentifier } from '../postgres-common/sql.ts'

/** Settings whose values are lists. They are stored with their elements already quoted. */
const LIST_SETTINGS = [
  'search_path',
  'temp_tablespaces',
  'session_preload_libraries',
  'local_preload_libraries',
  'shared_preload_libraries',
  'unix_socket_directories',
]

/**
 * Converts the elements of a list `value` to string literals. `search_path = ''` is stored as `""`, which is not a valid SQL identifier.
 */
const LIST_ELEMENTS_SQL = `(select coalesce(string_agg(quote_literal(coalesce(replace(element[1], '""', '"'), element[2])), ', '), quote_literal(''))
  from regexp_matches(value, '"((?:[^"]|"")*)"|([^[:space:],]+)', 'g') as element)`

/** Copies the owner, connection limit, template flag, privileges, comment and settings to another database of the same server. */
export async function copyDatabaseProperties(client: Client, from: string, to: string): Promise<void> {
  const { rows } = await client.query<{ statement: string }>(
    `with source as (select * from pg_database where datname = $1), rights as (select (aclexplode(datacl)).* from source)
     select format('alter database %I owner to %I', $2::text, pg_get_userbyid(datdba)) as statement from source
     union all select format('alter database %I connection limit %s', $2::text, datconnlimit) from source
     union all select format('alter database %I is_template true', $2::text) from source where datistemplate
     union all select format('revoke all on database %I from public, %I', $2::text, pg_get_userbyid(datdba)) from source where datacl is not null
     union all select format('grant %s on database %I to %s%s', privilege_type, $2::text,
         case when grantee = 0 then 'public' else quote_ident(pg_get_userbyid(grantee)) end, case when is_grantable then ' with grant option' else '' end) from rights
     union all select format('comment on database %I is %L', $2::text, shobj_description(oid, 'pg_database')) from source where shobj_description(oid, 'pg_database') is not null`,
    [from, to],
  )
  for (const { statement } of rows) await client.query(statement)
  await copyDatabaseSettings(client, from, to)
}

/** Copies the settings of the database and of each role in it. If `only` is given, copies just that setting. */
export async function copyDatabaseSettings(client: Client, from: string, to: string, only?: string): Promise<void> {
  const { rows } = await client.query<{ statement: string }>(
    `with settings as (
       select r.rolname, split_part(setting, '=', 1) as name, substr(setting, strpos(setting, '=') + 1) as value
       from pg_database d join pg_db_role_setting s on s.setdatabase = d.oid left join pg_roles r on r.oid = s.setrole, unnest(s.setconfig) as setting
       where d.datname = $1)
     select format('alter %s set %I to %s', case when rolname is null then format('database %I', $2::text) else format('role %I in database %I', rolname, $2::text) end,
       name, case when name = any($3) then ${LIST_ELEMENTS_SQL} else quote_literal(value) end) as statement from settings where name = coalesce($4, name)`,
    [from, to, LIST_SETTINGS, only],
  )
  for (const { statement } of rows) await client.query(statement)
}

/** Moves `to` into the tablespace of `from`. Call it while `to` is empty, because the move copies all its files. */
export async function copyTablespace(client: Client, from: string, to: string): Promise<void> {
  const { rows } = await client.query<{ statement: string }>(
    `select format('alter database %I set tablespace %I', made.datname, spcname) as statement
     from pg_database source join pg_tablespace s on s.oid = source.dattablespace join pg_database made on made.dattablespace <> s.oid
     where source.datname = $1 and made.datname = $2`,
    [from, to],
  )
  for (const { statement } of rows) await client.query(statement)
}

/** Drops the database if it exists, and terminates its sessions. */
export async function dropDatabase(client: Client, name: string): Promise<void> {
  const { rowCount } = await client.query('select from pg_database where datname = $1 and datistemplate', [name])
  if (rowCount) await client.query(`alter database ${quoteIdentifier(name)} is_template false`)
  await client.query(`drop database if exists ${quoteIdentifier(name)} with (force)`)
}
