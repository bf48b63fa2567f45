/**
 * Configures Holdfast's PostgreSQL sessions (settings, search path and `application_name`), and monitors them for
 * stalls.
 *
 * Holdfast overrides the database's default settings, because the database owner controls those defaults. For example,
 * the owner could set a timeout that aborts backups, or a search path that makes a superuser's session run the owner's
 * functions.
 */
import type { Client } from 'pg'
import { messageOf } from '../../core/errors.ts'
import type { Environment } from '../../util/process/command.ts'
import { currentWatchdog, progressWatchdog, watchRequest } from '../../util/concurrency/watchdog.ts'
import {
  type ConnectionParams,
  describeConnection,
  formatConnection,
  parseConnection,
  pgEnvironment,
  withDatabase,
} from './conninfo.ts'
import { isBehindPooler, poolerError } from './poolers.ts'
import { applyLoginBypass } from './login-bypass.ts'

/**
 * PostgreSQL settings that every Holdfast session sends when it connects. They override the defaults of the database
 * and the role.
 *
 * Do not add `default_transaction_read_only`. Holdfast checks with a test write that applications can write to a
 * database, and overriding that setting would let the test pass in a read-only database.
 */
const STARTUP_SETTINGS: Readonly<Record<string, string>> = {
  statement_timeout: '0',
  idle_in_transaction_session_timeout: '0',
  // A session that waits for a lock blocks the sessions queued behind it.
  lock_timeout: '60s',
  row_security: 'off',
  // Otherwise the planner evaluates the functions in CHECK constraints.
  constraint_exclusion: 'off',
  // If off, NULL in an array would be loaded as the string "NULL".
  array_nulls: 'on',
  standard_conforming_strings: 'on',
  quote_all_identifiers: 'off',
  DateStyle: 'ISO',
  default_transaction_isolation: 'read\\ committed',
  local_preload_libraries: '',
}

/**
 * Returns TCP settings that make the server end a session, and release its locks, if the worker becomes unreachable.
 */
function deadClientSettings(): Record<string, string> {
  const watchdog = currentWatchdog()
  if (!watchdog) return {}
  // Well above the stall timeout: the setting also applies while a slow repository keeps the client from reading.
  const timeoutMs = Math.min(Math.max(4 * watchdog.timeoutMs, 600_000), 2 ** 31 - 1)
  return { tcp_keepalives_idle: '60', tcp_keepalives_interval: '30', tcp_user_timeout: String(timeoutMs) }
}

/**
 * Timeout settings that exist only in newer PostgreSQL versions. An older server rejects a startup packet that names
 * these settings.
 */
const NEWER_TIMEOUTS = ['idle_session_timeout', 'transaction_timeout']

/** Marker setting that shows whether the startup options reached the server. A connection pooler may drop them. */
const OPTIONS_MARKER = 'holdfast.session'

/**
 * The safe search path of Holdfast's sessions. `pg_temp` must be listed last, or temporary tables would take precedence
 * over system catalogs.
 */
const SEARCH_PATH = 'pg_catalog,pg_temp'

/**
 * SQL for a `from` clause that returns the schemas of the session's original `search_path`, before Holdfast replaced
 * it. Use it to resolve unqualified names from the user. The table alias is `path`, with the columns `schema` and `at`
 * (position in the search path).
 */
export const USER_SEARCH_PATH = `unnest(current_setting('holdfast.schemas')::name[]) with ordinality path (schema, at)`

/** SQL expression that is true if the session's login role is a superuser, regardless of the current role. */
const IS_SUPERUSER = `(select r.rolsuper from pg_catalog.pg_roles r where r.rolname operator(pg_catalog.=) session_user)`

/**
 * The first SQL statement of every session. Restricts `search_path` to system schemas, so that user-defined functions
 * cannot shadow built-in ones. The statement itself still runs with the user's path, so every name and operator in it
 * must be schema-qualified.
 *
 * Setting the path as a connection option instead would prevent `reset search_path` from restoring the user's path.
 *
 * Also resets a superuser's session to its login role. Other users keep their default role, which may be the source of
 * their privileges.
 *
 * JIT is turned off, because a catalog query over thousands of tables has a cost estimate that triggers a compilation
 * of about a second.
 */
const BEGIN_SESSION_SQL = `select pg_catalog.set_config('holdfast.schemas', pg_catalog.current_schemas(true)::pg_catalog.text, false),
  pg_catalog.set_config('search_path', '${SEARCH_PATH}', false), pg_catalog.set_config('jit', 'off', false),
  case when ${IS_SUPERUSER} then pg_catalog.set_config('role', 'none', false) end,
  ${NEWER_TIMEOUTS.map((name) => `case when pg_catalog.current_setting('${name}', true) is not null then pg_catalog.set_config('${name}', '0', false) end`).join(', ')}`

/** SQL that prepares a session for catalog queries. The text of an SQL_ASCII database may be invalid UTF-8. */
export const CATALOG_SETTINGS = `select set_config('client_encoding', 'SQL_ASCII', false) where getdatabaseencoding() = 'SQL_ASCII'`

/**
 * SQL statement that disables triggers, including event triggers, which could reject or audit Holdfast's own DDL. Needs
 * a superuser. It comes too late for login triggers: see login-triggers.ts.
 */
export const NO_EVENT_TRIGGERS = 'set session_replication_role = replica'
/** Like `NO_EVENT_TRIGGERS`, but does nothing for other roles. */
export const NO_TRIGGERS_FOR_SUPERUSER = `select set_config('session_replication_role', 'replica', false) where ${IS_SUPERUSER}`

/**
 * Returns the connection's `options` value with `settings` appended, so that they override the user's. Also asks the
 * server to send the connection's keepalives, because programs cannot receive those parameters through the environment.
 */
function appendSettings(params: ConnectionParams, settings: Readonly<Record<string, string>>): string {
  const all = { ...settings }
  for (const name of ['keepalives_idle', 'keepalives_interval', 'keepalives_count'])
    if (Number(params[name]) > 0 && params['keepalives'] !== '0') all[`tcp_${name}`] = String(params[name])
  return [params['options'], ...Object.entries(all).map(([name, value]) => `-c ${name}=${value}`)]
    .filter(Boolean)
    .join(' ')
}

/** Returns the `options` connection parameter with the startup settings of a Holdfast session. */
export const startupOptions = (params: ConnectionParams): string =>
  appendSettings(params, { ...STARTUP_SETTINGS, ...deadClientSettings(), [OPTIONS_MARKER]: 'own' })

/** Returns the parameters that the current watchdog sets for a session, for a thread that has no watchdog. */
export function getWatchedParameters(connection: string): ConnectionParams {
  const application_name = sessionName(connection)
  // A pooler rejects options.
  if (isBehindPooler(connection)) return { application_name }
  return { application_name, options: appendSettings(parseConnection(connection), deadClientSettings()) }
}

/**
 * Initializes a new session: restricts `search_path` to system schemas and disables timeouts. Returns false and changes
 * nothing if the server did not receive Holdfast's connection options, which some connection poolers discard.
 */
export async function beginSession(client: Client, timeoutMs: number): Promise<boolean> {
  const text = `${BEGIN_SESSION_SQL} where pg_catalog.current_setting('${OPTIONS_MARKER}', true) operator(pg_catalog.=) 'own'`
  const first = { text, query_timeout: timeoutMs }
  return (await client.query(first)).rowCount === 1
}

/** Returns the statements that replace the connection options. The values are Holdfast's own, and have no quotes. */
const formatSetStatements = (more: Readonly<Record<string, string>> = {}): string =>
  Object.entries({ ...STARTUP_SETTINGS, ...more })
    .map(([name, value]) => `set ${name} = '${value.replaceAll('\\', '')}';`)
    .join(' ')

/** The statements that give a session without Holdfast's connection options the same settings. */
export const SET_SESSION_SQL = `${formatSetStatements()} ${BEGIN_SESSION_SQL}`

/**
 * Like {@link beginSession}, behind a pooler in session mode. Also applies the settings that other sessions send when
 * they connect.
 */
export async function beginPooledSession(client: Client, timeoutMs: number): Promise<void> {
  const first = { text: SET_SESSION_SQL, query_timeout: timeoutMs }
  await client.query(first)
}

/**
 * Wraps an SQL statement so that it runs with the user's `search_path` instead of Holdfast's restricted path. The
 * statement may then call functions from untrusted schemas, so it is safe only if it runs with the privileges of the
 * object's owner and not as a superuser.
 */
export const withUserSearchPath = (statement: string): string =>
  `reset search_path; ${statement}; set search_path = ${SEARCH_PATH}`

/**
 * Forbids reading views and foreign tables while `use` runs, because the functions in a view run with the reader's
 * privileges. Has no effect on servers older than the August 2024 releases (15.8, 16.4), which lack the setting.
 */
export async function withTablesOnly<T>(client: Client, use: () => Promise<T>): Promise<T> {
  const restrict = (kinds: string) =>
    client.query(
      "select set_config(name, $1, false) from pg_settings where name = 'restrict_nonsystem_relation_kind'",
      [kinds],
    )
  await restrict('view, foreign-table')
  const result = await use()
  await restrict('')
  return result
}

/**
 * Returns the connection and session environment variables for programs such as pg_dump. Does not override
 * `search_path`: these programs need the user's value to resolve table name patterns, and then clear it themselves.
 *
 * @param more - Additional server settings.
 * @throws SOURCE_UNFIT if the connection goes through a pooler, because the program would run without the settings.
 */
export function programEnvironment(connection: string, more: Readonly<Record<string, string>> = {}): Environment {
  if (isBehindPooler(connection))
    throw poolerError(
      describeConnection(connection),
      'it does not pass on the session settings that psql and pg_restore need',
    )
  const params = applyLoginBypass(parseConnection(connection))
  const options = appendSettings(params, { ...STARTUP_SETTINGS, ...deadClientSettings(), ...more })
  return { ...pgEnvironment(formatConnection(params)), PGAPPNAME: sessionName(connection), PGOPTIONS: options }
}

/** Returns the environment variables for psql: the connection, Holdfast's session settings and the safe search path. */
export const psqlEnvironment = (connection: string, more: Readonly<Record<string, string>> = {}): Environment =>
  programEnvironment(connection, { search_path: SEARCH_PATH, ...more })

/**
 * Like `psqlEnvironment`, but also works behind a pooler in session mode. There, `args` has a first command that
 * applies the settings, so it must precede psql's other commands and files.
 */
export function psqlSession(
  connection: string,
  more: Readonly<Record<string, string>> = {},
): { env: Environment; args: string[] } {
  if (!isBehindPooler(connection)) return { env: psqlEnvironment(connection, more), args: [] }
  return {
    env: pooledEnvironment(connection),
    args: [`--command=${formatSetStatements(more)} set search_path = ${SEARCH_PATH}`],
  }
}

/**
 * Returns the environment variables for a program behind a pooler, which runs with the default settings of its role.
 */
export const pooledEnvironment = (connection: string): Environment => ({
  ...pgEnvironment(connection),
  PGAPPNAME: sessionName(connection),
})

/**
 * Returns the environment variables for a long-running PostgreSQL program such as psql or pg_amcheck. Sets the safe
 * search path, and disables all session timeouts that the server supports.
 *
 * @param client - Used to read the server's settings and the role's privileges.
 * @param options - `writes` overrides a read-only default and, for a superuser, disables triggers and event triggers.
 */
export async function longRunningEnvironment(
  client: Client,
  connection: string,
  { writes = false } = {},
): Promise<Environment> {
  const { rows } = await client.query<{ known: string[]; superuser: boolean }>(
    `select array(select name from pg_settings where name = any($1)) as known, ${IS_SUPERUSER} as superuser`,
    [NEWER_TIMEOUTS],
  )
  const [{ known, superuser }] = rows as [(typeof rows)[number]]
  return psqlEnvironment(connection, {
    ...Object.fromEntries(known.map((name) => [name, '0'])),
    ...(superuser && { role: 'none' }),
    ...(writes && { default_transaction_read_only: 'off' }),
    ...(writes && superuser && { session_replication_role: 'replica' }),
  })
}

/**
 * Returns a value for `PGOPTIONS` that disables every session timeout of the server, for a backup program whose session
 * is idle or busy for hours.
 *
 * @param options - The existing options of the program's connection.
 */
export async function buildNoTimeoutOptions(client: Client, options?: string): Promise<string> {
  const names = ['statement_timeout', 'idle_in_transaction_session_timeout', ...NEWER_TIMEOUTS]
  const { rows } = await client.query<{ name: string }>('select name from pg_settings where name = any($1)', [names])
  return appendSettings(options ? { options } : {}, Object.fromEntries(rows.map(({ name }) => [name, '0'])))
}

/**
 * Runs `sql` on a new connection with an `application_name` (`name`) as the parameter $1, and returns the number of
 * rows.
 */
type SessionQuery = (connection: string, sql: string, name: string) => Promise<number>

let countRows: SessionQuery = async () => 0

export function setSessionQuery(query: SessionQuery): void {
  countRows = query
}

const SESSIONS = `from pg_stat_activity where starts_with(application_name || ' ', $1 || ' ')`

/**
 * Query for the sessions that are doing work: their statement is running, and is not waiting for the client or another
 * session. Excludes pg_dump's COPY, whose output is a better sign of progress. Also excludes statements younger than
 * 100 ms, which may be polls.
 *
 * @see https://www.postgresql.org/docs/current/monitoring-stats.html#WAIT-EVENT-TABLE
 */
const WORKING_SESSIONS_SQL = `select ${SESSIONS} and state = 'active'
  and coalesce(wait_event_type, '') not in ('Client', 'Lock', 'Activity') and wait_event is distinct from 'SyncRep'
  and query !~ '^COPY .* TO stdout;$' and coalesce(query_start, backend_start) < clock_timestamp() - interval '100 ms'`

/**
 * Matches an `application_name` that already identifies one backup attempt and needs no suffix:
 * `holdfast <run name> <attempt number>`.
 */
const UNIQUE_NAME = /^holdfast \S+-[0-9a-f]{8} \d+/
/**
 * Maximum length of an `application_name` before a 9-byte suffix that identifies the attempt is appended. PostgreSQL
 * truncates names to 63 bytes.
 */
const NAME_LENGTH = 54

/**
 * Returns the `application_name` for a new session. If a watchdog monitors the current attempt for stalls, the name is
 * unique to that attempt. The watchdog can then detect the session's activity, and terminate the session after a stall.
 */
export function sessionName(connection: string, options: { applicationName?: string; database?: string } = {}): string {
  const requested = options.applicationName ?? parseConnection(connection)['application_name'] ?? 'holdfast'
  const watchdog = currentWatchdog()
  if (!watchdog) return requested
  const name = UNIQUE_NAME.test(requested)
    ? requested
    : `${requested.replace(/[^ -~]/g, '?').slice(0, NAME_LENGTH)} ${watchdog.id}`
  if (!progressWatchdog()) return name
  // Override `application_name`, so that the probe does not match its own session.
  const server = formatConnection({
    ...parseConnection(options.database === undefined ? connection : withDatabase(connection, options.database)),
    application_name: 'holdfast watchdog',
  })
  const resource = { isWorking: () => isWorking(server, name), stop: () => terminateSessions(server, name) }
  watchdog.watch(resource, `${name} ${server}`)
  return name
}

/**
 * Awaits `request`, and meanwhile reports the activity of the sessions called `name` as progress to the stall watchdog.
 * Use this function for programs that set their own `application_name`.
 */
export function watchSessions<T>(connection: string, name: string, request: Promise<T>): Promise<T> {
  return watchRequest({ isWorking: () => isWorking(connection, name) }, request)
}

const isWorking = async (connection: string, name: string): Promise<boolean> =>
  (await countRows(connection, WORKING_SESSIONS_SQL, name)) > 0

async function terminateSessions(connection: string, name: string): Promise<void> {
  await countRows(connection, `select pg_terminate_backend(pid) ${SESSIONS}`, name).catch((error: unknown) => {
    // A scratch instance or staging database may already have been removed, along with its sessions.
    if (/ENOENT|does not exist|shutting down/.test(messageOf(error))) return
    throw new Error(
      `Its sessions on ${describeConnection(connection)} could not be terminated and may still hold locks. To terminate them, run: ` +
        `select pg_terminate_backend(pid) from pg_stat_activity where application_name like '${name}%'`,
    )
  })
}
