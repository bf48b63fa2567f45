/**
 * Finds the privileges that a PostgreSQL role lacks. Results are SQL statements that a superuser can run in the
 * session's database. The privileges for `pg_rewind` are in src/failover/rebuild/rewind.ts.
 */
import { type Client, queryRow, queryValue } from '../../postgres/connection/client.ts'
import { listMissingRewindGrants } from '../../failover/rebuild/rewind.ts'

interface DatabaseRole {
  /** The role name as a quoted identifier. */
  name: string
  superuser: boolean
  replication: boolean
  /** The server version as a number, such as 150004 for 15.4. */
  version: number
}

/**
 * Returns the missing grants for backups: read access to all data and, for physical backups, restore points and WAL
 * switches.
 */
export async function backupGrants(
  client: Client,
  { physical, barrier }: { physical: boolean; barrier: boolean },
): Promise<string[]> {
  const role = await readCurrentRole(client)
  if (role.superuser) return []
  if (!physical) return readGrants(client, role)
  const functions = [
    'pg_create_restore_point(text)',
    'pg_switch_wal()',
    'pg_control_checkpoint()',
    'pg_control_system()',
  ]
  return [
    ...(await readGrants(client, role)),
    ...(await functionGrants(client, role, functions)),
    ...(await memberGrants(client, role, 'pg_checkpoint', 150_000)),
    ...(barrier ? await lockGrants(client, role) : []),
  ]
}

/**
 * Returns the grants that the current role lacks to verify a physical backup. Verification runs amcheck as this role in
 * the restored cluster, which has the same roles as the source.
 */
export async function verifyGrants(client: Client): Promise<string[]> {
  const role = await readCurrentRole(client)
  if (role.superuser) return []
  const { rows } = await client.query<{ schema: string }>(
    `select quote_ident(n.nspname) as schema from pg_extension e join pg_namespace n on n.oid = e.extnamespace where extname = 'amcheck'`,
  )
  const checks = [
    'bt_index_check(regclass, boolean)',
    'verify_heapam(regclass, boolean, boolean, text, bigint, bigint)',
  ]
  const schema = rows[0]?.schema
  const amcheck =
    schema === undefined
      ? [
          'create extension amcheck schema pg_catalog;',
          ...checks.map((name) => grantExecute(`pg_catalog.${name}`, role)),
        ]
      : await functionGrants(client, role, checks, schema)
  return [
    ...(await readGrants(client, role)),
    ...(await functionGrants(client, role, ['pg_wal_replay_resume()'])),
    ...amcheck,
  ]
}

/** Returns the grants that a failover group's database user lacks to fence, promote and rejoin a site. */
export async function fenceGrants(client: Client, { canary }: { canary: boolean }): Promise<string[]> {
  const role = await readCurrentRole(client)
  if (role.superuser) return []
  return [
    ...(role.replication ? [] : [`alter role ${role.name} replication;`]),
    ...(await functionGrants(client, role, [
      'pg_promote(boolean, integer)',
      'pg_wal_replay_resume()',
      'pg_read_file(text)',
    ])),
    ...(await functionGrants(client, role, ['pg_ls_dir(text, boolean, boolean)'])),
    ...(await memberGrants(client, role, 'pg_read_server_files', 110_000)),
    ...(await memberGrants(client, role, 'pg_checkpoint', 150_000)),
    ...(await memberGrants(client, role, 'pg_monitor', 100_000)),
    ...(canary ? await canaryGrants(client, role) : []),
  ]
}

/**
 * Returns the grants that a failover group's replication user lacks for streaming replication and `pg_rewind`. `client`
 * is connected as a different role.
 */
export async function replicationGrants(client: Client, replicationUser: string): Promise<string[]> {
  const name = client.escapeIdentifier(replicationUser)
  const { rows } = await client.query<{ ready: boolean }>(
    'select rolsuper or (rolcanlogin and rolreplication) as ready from pg_roles where rolname = $1',
    [replicationUser],
  )
  if (!rows[0]) return [`create role ${name} login replication;`]
  return [
    ...(rows[0].ready ? [] : [`alter role ${name} login replication;`]),
    ...(await listMissingRewindGrants(client, replicationUser)),
  ]
}

const readCurrentRole = (client: Client) =>
  queryRow<DatabaseRole>(
    client,
    `select quote_ident(rolname) as name, rolsuper as superuser, rolreplication as replication, current_setting('server_version_num')::int as version
     from pg_roles where rolname = current_user`,
  )

const grantExecute = (name: string, role: DatabaseRole) => `grant execute on function ${name} to ${role.name};`

async function functionGrants(
  client: Client,
  role: DatabaseRole,
  names: string[],
  schema = 'pg_catalog',
): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>(
    `select name from unnest($1::text[]) as name where not coalesce(has_function_privilege(to_regprocedure(name), 'execute'), true)`,
    [names.map((name) => `${schema}.${name}`)],
  )
  return rows.map(({ name }) => grantExecute(name, role))
}

/**
 * Returns the statement that grants a predefined role such as `pg_monitor`, if the current role is not a member.
 * Returns no statement for servers older than version `since`, which do not have that role.
 */
async function memberGrants(
  client: Client,
  role: DatabaseRole,
  predefinedRole: string,
  since: number,
): Promise<string[]> {
  if (role.version < since) return []
  const isMember = await queryValue<boolean>(client, `select pg_has_role($1::name, 'usage') as member`, predefinedRole)
  return isMember ? [] : [`grant ${predefinedRole} to ${role.name};`]
}

const USER_RELATIONS = `from pg_class c join pg_namespace n on n.oid = c.relnamespace
  where n.nspname not in ('pg_catalog', 'information_schema') and n.nspname !~ '^pg_(toast|temp)'
    and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')`

async function readGrants(client: Client, role: DatabaseRole): Promise<string[]> {
  const { rows } = await client.query<{ unreadable: string; hidden: string }>(
    `select count(*) filter (where not (has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select'))) as unreadable,
       count(*) filter (where row_security_active(c.oid)) as hidden ${USER_RELATIONS} and c.relkind in ('r', 'p', 'm', 'S')`,
  )
  const { unreadable = '0', hidden = '0' } = rows[0] ?? {}
  const readAccess = role.version >= 140_000 ? 'pg_read_all_data' : 'select on all tables in schema public'
  const grants = unreadable === '0' ? [] : [`grant ${readAccess} to ${role.name};`]
  return hidden === '0' ? grants : [...grants, `alter role ${role.name} bypassrls;`]
}

/**
 * Returns the missing grants for the SHARE lock that briefly blocks writers during a backup. The lock requires a write
 * privilege on each table.
 */
async function lockGrants(client: Client, role: DatabaseRole): Promise<string[]> {
  const { rows } = await client.query<{ schema: string }>(
    `select distinct quote_ident(n.nspname) as schema ${USER_RELATIONS} and c.relkind in ('r', 'p') and c.relpersistence = 'p'
       and not (has_table_privilege(c.oid, 'update') or has_table_privilege(c.oid, 'delete') or has_table_privilege(c.oid, 'truncate')) order by 1`,
  )
  return rows.map(({ schema }) => `grant update on all tables in schema ${schema} to ${role.name};`)
}

async function canaryGrants(client: Client, role: DatabaseRole): Promise<string[]> {
  // Query the catalog directly, because `to_regclass` raises an error if the role may not use the schema.
  const { rows } = await client.query<{ database: string; tableExists: boolean; isAllowed: boolean }>(
    `select quote_ident(current_database()) as database, c.oid is not null as "tableExists",
       case when c.oid is null then has_database_privilege(current_database(), 'create')
         else has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select') and has_table_privilege(c.oid, 'insert') end as "isAllowed"
     from (select 1) as one left join pg_namespace n on n.nspname = 'holdfast' left join pg_class c on c.relnamespace = n.oid and c.relname = 'canary'`,
  )
  const { database = '', tableExists = false, isAllowed = true } = rows[0] ?? {}
  if (isAllowed) return []
  return tableExists
    ? [`grant usage on schema holdfast to ${role.name};`, `grant select, insert on holdfast.canary to ${role.name};`]
    : [`grant create on database ${database} to ${role.name};`]
}
