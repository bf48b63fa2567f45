/**
 * Disables login triggers, which exist since PostgreSQL 17, for the sessions that build and check a copy of a database.
 * Such a trigger could change the restored rows, or refuse the login. The triggers themselves are never altered.
 *
 * @see https://www.postgresql.org/docs/17/runtime-config-client.html#GUC-EVENT-TRIGGERS
 */
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { queryColumn, queryRow, queryValue, withClient } from '../connection/client.ts'
import { formatConnection, parseConnection } from '../connection/conninfo.ts'
import { addNoEventTriggersOption, saveLoginBypass } from '../connection/login-bypass.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { parseMajorVersion, readDataDirVersion } from '../programs.ts'
import type { ServerSettings } from '../server/server-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'

/** Returns the server settings that disable event triggers for all roles of a cluster. Empty before PostgreSQL 17. */
export async function getNoEventTriggersSettings(dataDir: string): Promise<ServerSettings> {
  return parseMajorVersion((await readDataDirVersion(dataDir)) ?? '') >= 17 ? { event_triggers: 'off' } : {}
}

/**
 * Returns a connection string whose sessions fire no event triggers, in any database. Returns `connection` unchanged if
 * the version, the role or a pooler does not allow that. Opens one session with `connection`.
 */
export async function withoutLoginTriggers(connection: string): Promise<string> {
  const isAllowed = await withClient(connection, {}, async (client) => {
    if (!(await queryValue<boolean>(client, `select current_setting('event_triggers', true) is not null`))) return false
    return queryValue<boolean>(client, `select has_parameter_privilege(session_user, 'event_triggers', 'set')`)
  })
  if (!isAllowed || isBehindPooler(connection)) return connection
  return formatConnection(addNoEventTriggersOption(parseConnection(connection)))
}

/** Returns a warning if the sessions of `connection` fire login triggers in a restored database. */
export async function warnAboutLoginTriggers(connection: string): Promise<Warning[]> {
  const names = await queryColumn(
    connection,
    `select evtname::text from pg_event_trigger where evtevent = 'login' and current_setting('event_triggers', true) = 'on'
       and evtenabled in ('A', case current_setting('session_replication_role') when 'replica' then 'R' else 'O' end) order by 1`,
  )
  if (names.length === 0) return []
  const role = quoteIdentifier(await queryValue(connection, 'select session_user::text'))
  const remedy = isBehindPooler(connection)
    ? 'restore through a direct connection instead of a pooler'
    : `run as a superuser, and restore again: grant set on parameter event_triggers to ${role}`
  return toWarnings(
    'restored-differently',
    `these login triggers fired for the last sessions of the restore, and may have changed rows: ${names.join(', ')}. Holdfast could not disable them. To prevent that, ${remedy}`,
  )
}

const INSTANCE_SQL = `select current_setting('event_triggers', true) is not null as "hasSetting",
  exists (select from pg_database d where to_jsonb(d) -> 'dathasloginevt' = 'true') as "hasTriggers",
  (select rolname::text from pg_roles where rolsuper and rolcanlogin order by oid limit 1) as superuser`

/**
 * Lets the event triggers of an isolated instance fire for its users. If it has login triggers, Holdfast's own sessions
 * continue to bypass them.
 *
 * @param connection - Must not fire login triggers yet: it comes from {@link withoutLoginTriggers}, or the instance has
 *   {@link getNoEventTriggersSettings} in postgresql.auto.conf.
 * @returns A warning if no superuser may log in.
 */
export async function handOverEventTriggers(connection: string): Promise<Warning[]> {
  const { hasSetting, hasTriggers, superuser } = await queryRow<{
    hasSetting: boolean
    hasTriggers: boolean
    superuser: string | null
  }>(connection, INSTANCE_SQL)
  if (!hasSetting) return []
  if (superuser === null)
    return toWarnings(
      'settings',
      'event triggers are off in the restored instance, because no superuser may log in to turn them on. Remove event_triggers from its postgresql.auto.conf, and reload it',
    )

  const params = parseConnection(connection)
  if (hasTriggers) await saveLoginBypass(params['host'] ?? '', superuser)
  await withClient(formatConnection(params, { user: superuser }), {}, async (client) => {
    await client.query('alter system reset event_triggers')
    await client.query('select pg_reload_conf()')
  })
  return []
}
