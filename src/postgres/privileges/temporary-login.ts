/**
 * Creates and drops the login that a restore in place uses for statements that can run a source's code.
 *
 * SET ROLE in a superuser's session would not be enough, because that code could switch back to the session's role.
 *
 * @see https://www.postgresql.org/docs/current/sql-set-role.html
 */
import { randomUUID } from 'node:crypto'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import {
  formatConnection,
  parseConnection,
  queryColumn,
  queryRow,
  queryRows,
  queryValue,
  withClient,
} from '../connection/client.ts'
import { NO_TRIGGERS_FOR_SUPERUSER } from '../connection/session-settings.ts'
import { appendIdentifierSuffix, quoteIdentifier, quoteLiteral } from '../sql/quote.ts'

/**
 * Returns the name of the login for restores of `database`. It is fixed, so that pg_hba.conf can name it and a rollback
 * can find it.
 */
export const formatLoginName = (database: string): string => appendIdentifierSuffix(`holdfast_load_${database}`, '')

/**
 * Checks that pg_hba.conf lets `role` log in with a password. Changes nothing: it connects with a wrong password, and
 * reads the error.
 *
 * @throws SOURCE_UNFIT if the server rejects the role or demands another authentication method.
 */
export async function requireLoginAllowed(connection: string, role: string): Promise<void> {
  const params = parseConnection(connection)
  await queryRows(formatConnection(params, { user: role, password: randomUUID() }), 'select').catch(
    (error: HoldfastError) => {
      // With the method `trust`, the server reports a missing role or database instead of a wrong password.
      const { code = '', routine } = (error.cause ?? {}) as Record<string, string>
      if (/^(?:28P01|3D|42)/.test(code) || routine === 'InitializeSessionUserId') return
      if (error.retryable) throw error
      const [type, address] = params['host']?.startsWith('/') ? ['local', ''] : ['host', ' WORKER_ADDRESS/32']
      throw errors.sourceUnfit(
        `Cannot restore in place: the data is loaded by a temporary role without superuser rights, which the server does not let log in: ${messageOf(error.cause)}`,
        {
          object: role,
          next: `put the line '${type} all ${quoteIdentifier(role)}${address} scram-sha-256' first in pg_hba.conf, and run: select pg_reload_conf(). If Patroni or an operator writes that file, add the line to its pg_hba setting instead`,
        },
      )
    },
  )
}

export interface TemporaryLogin {
  role: string
  /** False if this is the configured login, which must not be changed. */
  isTemporary: boolean
  /** The connection string, with the password. */
  connection: string
  /** Disables the login. Throws INTEGRITY if its password was changed, because others may have logged in with it. */
  close(): Promise<void>
  /** Drops the role, unless a later attempt has replaced it. */
  drop(): Promise<void>
}

/** Returns the configured login in place of a temporary one. It must not be a superuser. */
export const useOwnLogin = (connection: string, role: string): TemporaryLogin => ({
  role,
  connection,
  isTemporary: false,
  close: async () => {},
  drop: async () => {},
})

/**
 * Creates a login without privileges or memberships, and replaces any that an earlier attempt has left. Its sessions
 * have the settings in the `options` of `connection`, except for `role`, `search_path` and `event_triggers`.
 * An event trigger restricts what the login's code may do.
 *
 * @param connection - The connection of a superuser, or of a role with CREATEROLE, which becomes a member of the login.
 * @param options - With `keepsRole`, an existing login keeps its objects. It gets a new password, and its sessions are
 *   ended.
 */
export async function createLogin(
  connection: string,
  role: string,
  { keepsRole = false } = {},
): Promise<TemporaryLogin> {
  if (!keepsRole) await dropLogin(connection, role)
  const name = quoteIdentifier(role)
  return withClient(connection, {}, async (client) => {
    const isSuperuser = (await queryValue(client, 'show is_superuser')) === 'on'
    // For other roles, the password reads as stars.
    const findRole = `select oid, rolpassword from ${isSuperuser ? 'pg_authid' : 'pg_roles'} where rolname = $1`
    // The server generates the password, so that it is in no logged statement.
    const password = await queryValue(client, `select set_config('holdfast.password', gen_random_uuid()::text, false)`)
    const verb = keepsRole && (await queryRows(client, findRole, role)).length > 0 ? 'alter' : 'create'
    const create = `begin execute ${quoteLiteral(`${verb} role ${name} login password `)} || quote_literal(current_setting('holdfast.password')); end`
    const join = isSuperuser ? '' : `grant ${name} to current_user`
    await client.query(`set password_encryption = 'scram-sha-256'; do ${quoteLiteral(create)}; ${join}`)
    if (keepsRole)
      await client.query('select pg_terminate_backend(pid) from pg_stat_activity where usename = $1', [role])
    // The login may not choose these settings itself.
    const reserved = await queryColumn(
      client,
      `select name from pg_settings where source = 'client' and context ~ '^superuser' and name <> 'event_triggers'`,
    )
    for (const setting of reserved) await client.query(`alter role ${name} set ${setting} from current`)
    const params = parseConnection(connection)
    const options = params['options']?.replace(/(?:-c ?|--)([\w.]+)=(?:\\.|\S)*/gs, (option, setting: string) =>
      [...reserved, 'role', 'search_path', 'event_triggers'].includes(setting) ? '' : option,
    )
    const { oid, rolpassword } = await queryRow<{ oid: number; rolpassword: string }>(client, findRole, role)
    const own = formatConnection(params, { user: role, password, options })
    return {
      role,
      isTemporary: true,
      connection: own,
      async close() {
        if (!isSuperuser) await queryRows(own, 'select')
        if ((await queryRows(connection, `${findRole} and rolpassword = $2`, role, rolpassword)).length === 0)
          throw errors.integrity(
            `Cannot continue the restore: code in the backup or another attempt changed the role ${role}`,
            {
              object: role,
              next: 'start the restore again. If this error repeats, restore to a new instance and inspect its functions',
            },
          )
        await queryRows(connection, `alter role ${name} nologin`)
      },
      drop: () => dropLogin(connection, role, oid),
    }
  })
}

/**
 * Drops the login if it exists, with its sessions, and with its objects and privileges in the database of `connection`.
 * If another database refers to the role, it is disabled and renamed instead, so that a grant cannot block restores.
 *
 * @param oid - If set, a role with another OID is left alone.
 */
export function dropLogin(connection: string, role: string, oid?: number): Promise<void> {
  return withClient(connection, {}, async (client) => {
    const [found] = await queryColumn<number>(client, 'select oid from pg_roles where rolname = $1', role)
    if (found === undefined || found !== (oid ?? found)) return
    const name = quoteIdentifier(role)
    await client.query(`${NO_TRIGGERS_FOR_SUPERUSER}; alter role ${name} nologin`)
    await client.query(
      `select pg_terminate_backend(pid) from pg_stat_activity where usesysid = ${found}; drop owned by ${name}`,
    )
    await client.query(`drop role ${name}`).catch((error: { code?: string }) => {
      // 2BP01 is dependent_objects_still_exist.
      if (error.code !== '2BP01') throw error
      return client.query(`alter role ${name} rename to holdfast_disabled_${found}`)
    })
  })
}
