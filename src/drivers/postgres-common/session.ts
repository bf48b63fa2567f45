/**
 * What every session of Holdfast begins with. The owner of a database may set a search path for everybody who connects to
 * it, and put functions and operators named like PostgreSQL's own there: a superuser's session would run them. They may
 * also set timeouts that end a backup, a library that does not exist, which keeps everybody out, and ways of writing dates
 * and quotes that Holdfast does not expect.
 */
import type { Client } from 'pg'
import { currentWatchdog } from '../../process/watchdog.ts'
import { type ConnectionWords, parseConnection, pgEnvironment } from './words.ts'
import { sessionName } from './watch-sessions.ts'

/**
 * Settings of the startup packet win over those of databases and roles. Not among them is `default_transaction_read_only`: a
 * canary has to fail where applications cannot write.
 */
const AT_START: Readonly<Record<string, string>> = {
  statement_timeout: '0',
  idle_in_transaction_session_timeout: '0',
  // Others queue behind whoever waits for a lock.
  lock_timeout: '60s',
  row_security: 'off',
  // Off, a NULL in an array is loaded as the word.
  array_nulls: 'on',
  standard_conforming_strings: 'on',
  quote_all_identifiers: 'off',
  DateStyle: 'ISO',
  default_transaction_isolation: 'read\\ committed',
  local_preload_libraries: '',
}

/** Makes the server drop a session, and its locks, if the worker is cut off and cannot end the session after a stall. */
function deadClientSettings(): Record<string, string> {
  const watchdog = currentWatchdog()
  if (!watchdog) return {}
  // Well above the stall timeout: the setting also applies while a slow repository keeps the client from reading.
  const timeoutMs = Math.min(Math.max(4 * watchdog.timeoutMs, 600_000), 2 ** 31 - 1)
  return { tcp_keepalives_idle: '60', tcp_keepalives_interval: '30', tcp_user_timeout: String(timeoutMs) }
}

/** Of newer versions: unknown to an older server, which refuses a startup packet that names them. */
const WHERE_KNOWN = ['idle_session_timeout', 'transaction_timeout']

/** Tells the session whether the server was given the settings at all: a connection pooler may drop them. */
const ARRIVED = 'holdfast.session'

/** pg_temp comes last: where it is not named, temporary tables are found before those of the system. */
const SEARCH_PATH = 'pg_catalog,pg_temp'

/** As a table `path (schema, at)`: the search path that the database and the role set. By it names are found that a user wrote. */
export const USERS_PATH = `unnest(current_setting('holdfast.schemas')::name[]) with ordinality path (schema, at)`

/** Only these go back to the role that logged in: the rights of others may come from `alter role … set role`. */
const IS_SUPERUSER = `(select r.rolsuper from pg_catalog.pg_roles r where r.rolname operator(pg_catalog.=) session_user)`

/**
 * The path is set here and not at the start, as PostgreSQL's own programs do: `reset search_path` gives the user's back.
 * Every name is qualified, operators too, because this statement still runs with that one.
 */
const BEGIN = `select pg_catalog.set_config('holdfast.schemas', pg_catalog.current_schemas(true)::pg_catalog.text, false),
  pg_catalog.set_config('search_path', '${SEARCH_PATH}', false),
  case when ${IS_SUPERUSER} then pg_catalog.set_config('role', 'none', false) end,
  ${WHERE_KNOWN.map((name) => `case when pg_catalog.current_setting('${name}', true) is not null then pg_catalog.set_config('${name}', '0', false) end`).join(', ')}
  where pg_catalog.current_setting('${ARRIVED}', true) operator(pg_catalog.=) 'own'`

/** For a superuser's own statements: an event trigger may refuse them, or write down what is no change of anybody's. */
export const NO_EVENT_TRIGGERS = 'set session_replication_role = replica'

/** `options` of a connection, with these settings after the user's own. */
export function withSettings({ options }: ConnectionWords, settings: Readonly<Record<string, string>>): string {
  return [...(options ? [options] : []), ...Object.entries(settings).map(([name, value]) => `-c ${name}=${value}`)].join(' ')
}

/** `options` with which `beginSession` finds the session that it expects. */
export const startOptions = (words: ConnectionWords): string =>
  withSettings(words, { ...AT_START, ...deadClientSettings(), [ARRIVED]: 'own' })

/** The first statement of each session. False, and nothing is set, where a pooler dropped the options. */
export async function beginSession(client: Client, timeoutMs: number): Promise<boolean> {
  const first = { text: BEGIN, query_timeout: timeoutMs }
  return (await client.query(first)).rowCount === 1
}

/** A statement that needs the search path of the user, and that PostgreSQL itself runs with the rights of the owner. */
export const withUsersPath = (statement: string): string => `reset search_path; ${statement}; set search_path = ${SEARCH_PATH}`

/**
 * While `use` runs, the session reads tables only: the functions of a view run with the rights of whoever reads it. Servers
 * from before August 2024 (15.8, 16.4) do not know the setting, and read the view.
 */
export async function withTablesOnly<T>(client: Client, use: () => Promise<T>): Promise<T> {
  const restrict = (kinds: string) =>
    client.query("select set_config(name, $1, false) from pg_settings where name = 'restrict_nonsystem_relation_kind'", [kinds])
  await restrict('view, foreign-table')
  const result = await use()
  await restrict('')
  return result
}

/**
 * The environment of a program that empties the search path by itself, as pg_dump and its like do: they look with the user's
 * for the tables that a selection names.
 */
export function programEnvironment(connection: string, more: Readonly<Record<string, string>> = {}): Record<string, string> {
  const options = withSettings(parseConnection(connection), { ...AT_START, ...deadClientSettings(), ...more })
  return { ...pgEnvironment(connection), PGAPPNAME: sessionName(connection), PGOPTIONS: options }
}

/** That of psql. */
export const psqlEnvironment = (connection: string, more: Readonly<Record<string, string>> = {}): Record<string, string> =>
  programEnvironment(connection, { search_path: SEARCH_PATH, ...more })

/**
 * The same for work that takes long; the session tells what the server knows and the role may. What `writes` for Holdfast itself is
 * stopped neither by settings nor, for a superuser, by event triggers.
 */
export async function patientEnvironment(client: Client, connection: string, { writes = false } = {}): Promise<Record<string, string>> {
  const { rows } = await client.query<{ known: string[]; superuser: boolean }>(
    `select array(select name from pg_settings where name = any($1)) as known, ${IS_SUPERUSER} as superuser`,
    [WHERE_KNOWN],
  )
  const [{ known, superuser }] = rows as [(typeof rows)[number]]
  return psqlEnvironment(connection, {
    ...Object.fromEntries(known.map((name) => [name, '0'])),
    ...(superuser && { role: 'none' }),
    ...(writes && { default_transaction_read_only: 'off' }),
    ...(writes && superuser && { session_replication_role: 'replica' }),
  })
}
