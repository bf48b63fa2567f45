/** Reads what a login may do on a server, and identifies the server. Needs no privileges. */
import { type Client, queryRow, queryValue, withClient } from '../connection/client.ts'
import { getBastion } from '../connection/configured-connection.ts'
import { formatServers, listConfiguredServers, parseConnection } from '../connection/conninfo.ts'

export interface LoginRights {
  user: string
  isSuperuser: boolean
  canCreateDatabases: boolean
  canCreateRoles: boolean
  /** The server's `server_version_num`. */
  versionNumber: number
  /** All roles of the server. */
  roles: string[]
  superusers: string[]
  /** The roles to which the login can give objects, and whose privileges it has. */
  assignable: string[]
}

/** Since PostgreSQL 16, giving an object away needs the SET option of a membership. */
const RIGHTS_SQL = `select rolname::text as user, rolsuper as "isSuperuser", rolsuper or rolcreatedb as "canCreateDatabases",
    rolsuper or rolcreaterole as "canCreateRoles", version as "versionNumber", array(select rolname::text from pg_roles) as roles,
    array(select rolname::text from pg_roles where rolsuper) as superusers,
    array(select rolname::text from pg_roles r where rolname = 'pg_database_owner' or pg_has_role(session_user, r.oid, 'usage')
      and pg_has_role(session_user, r.oid, case when version >= 160000 then 'set' else 'member' end)) as assignable
  from pg_roles, cast(current_setting('server_version_num') as int) version where rolname = session_user`

export const readLoginRights = (on: Client | string): Promise<LoginRights> => queryRow(on, RIGHTS_SQL)

/**
 * Returns the system identifier, which a server shares with its standbys and clones. Undefined if the role may not read
 * it.
 */
export async function readSystemId(on: Client | string): Promise<string | undefined> {
  if (!(await queryValue<boolean>(on, `select has_function_privilege('pg_control_system()', 'execute')`)))
    return undefined
  return queryValue(on, 'select system_identifier::text from pg_control_system()')
}

/** Returns `host:port` of all servers of a connection, whichever is selected. Behind a bastion, `@bastion` follows. */
export function formatAddress(connection: string): string {
  const bastion = getBastion(parseConnection(connection))
  return (
    formatServers(listConfiguredServers(connection)) +
    (bastion ? `@${bastion.host}${bastion.port ? `:${bastion.port}` : ''}` : '')
  )
}

/**
 * Returns true if two connections reach the same running server, also through different names or a pooler. Its start
 * time in microseconds tells a server from its clones. If the second server does not answer within ten seconds, only
 * the addresses are compared.
 */
export async function isSameServer(connection: string, other: string): Promise<boolean> {
  const read = (client: Client) => queryValue(client, 'select extract(epoch from pg_postmaster_start_time())::text')
  const signal = AbortSignal.timeout(10_000)
  // The other connection's database may have been dropped.
  const started = await withClient(other, { signal }, read)
    .catch(() => withClient(other, { signal, database: 'postgres' }, read))
    .catch(() => undefined)
  return started === undefined
    ? formatAddress(connection) === formatAddress(other)
    : started === (await withClient(connection, {}, read))
}
