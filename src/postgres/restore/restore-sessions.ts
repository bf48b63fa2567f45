/** Opens the sessions on the restored instance and the live database, and transfers rows between them as text. */
import { randomBytes } from 'node:crypto'
import { pipeline } from 'node:stream/promises'
import { from as copyFrom, to as copyTo } from 'pg-copy-streams'
import {
  type Client,
  formatConnection,
  parseConnection,
  prepareConnection,
  queryColumn,
  queryValue,
  withClient,
} from '../connection/client.ts'
import { FIRST_USER_OID } from './dependencies.ts'
import { NO_EVENT_TRIGGERS, programEnvironment } from '../connection/session-settings.ts'
import { HIDE_USER_CODE_SQL } from '../privileges/user-code.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

export interface TableRestoreSessions {
  restored: Client
  live: Client
}

/** The two databases of a table restore. */
export interface TableRestoreDatabases {
  /** Connection string of the restored instance. `live()` resolves to the connection string of the live database. */
  restored: string
  live(): Promise<string>
  /**
   * The tables whose rows were restored, if the restore was limited to some tables. All others are empty in the
   * restored instance.
   */
  restoredTables?: readonly string[]
  /** Used in the name `<table>_recovered_<suffix>` if the restored rows are copied into a new table. */
  suffix: string
  /** True if the copy will use another login than `live()`, so that a preview cannot check its privileges. */
  hasRestoreLogin?: boolean
  /** The directory of pg_dump. By default, it is selected by the version of the restored instance. */
  binDir?: string
  signal: AbortSignal
}

/**
 * Settings for the sessions on the restored and the live database. Most of them make both sessions format values
 * identically. In addition:
 * - `client_connection_check_interval` makes the server release a query's locks soon after the worker dies.
 * - `jit = off` avoids compiling code for each of thousands of partitions.
 */
export const SESSION_SETTINGS_SQL = `set timezone = 'UTC'; set intervalstyle = postgres; set extra_float_digits = 3; set bytea_output = hex; set xmloption = content;
  set lc_monetary = 'C'; set client_encoding = 'UTF8'; set jit = off;
  select set_config(name, '2000', false) from pg_settings where name = 'client_connection_check_interval'`

/**
 * Lock timeout in the live database. The timeout is short, because applications queue behind a session that waits for a
 * lock.
 */
export const LIVE_LOCK_TIMEOUT = '1s'

/**
 * Returns a superuser's connection string for a restored instance, because row-level security hides rows from other
 * roles. No password is needed, because the instance trusts its private socket.
 */
export async function toSuperuserConnection(connection: string): Promise<string> {
  const [user] = await queryColumn(
    connection,
    'select rolname::text from pg_roles where rolsuper and rolcanlogin order by oid limit 1',
  )
  return formatConnection(parseConnection(connection), user === undefined ? {} : { user })
}

/**
 * Runs `use` with a superuser's session on restored data. A repair and a recovery from WAL open no other such session.
 * The data can contain code: read its tables in {@link withoutUserCode}, and write them with write-restored.ts.
 */
export async function withRestoredSession<T>(
  connection: string,
  signal: AbortSignal,
  use: (restored: Client) => Promise<T>,
): Promise<T> {
  const settings = `${SESSION_SETTINGS_SQL}; set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`
  return withClient(connection, { signal }, (client) => client.query(settings).then(() => use(client)))
}

/** Returns the environment variables with which pg_dump reads a restored instance. */
export const getRestoredEnvironment = async (connection: string) =>
  programEnvironment(await prepareConnection(connection), { role: 'none' })

/** Runs `use` with a session on the live database, which waits only briefly for locks. */
export async function withLiveSession<T>(
  connection: string,
  signal: AbortSignal,
  use: (live: Client) => Promise<T>,
): Promise<T> {
  const settings = `${SESSION_SETTINGS_SQL}; set lock_timeout = '${LIVE_LOCK_TIMEOUT}'; set idle_in_transaction_session_timeout = '30s'`
  const options = { signal, applicationName: 'holdfast-copy-back', timeoutMs: 5_000 }
  return withClient(connection, options, (client) => client.query(settings).then(() => use(client)))
}

/** Runs `use` with a new session on each database. `restored` must be a superuser's connection string. */
export const withSessions = <T>(
  databases: TableRestoreDatabases,
  use: (sessions: TableRestoreSessions) => Promise<T>,
): Promise<T> =>
  withRestoredSession(databases.restored, databases.signal, async (restored) =>
    withLiveSession(await databases.live(), databases.signal, async (live) => {
      await alignQuoting({ restored, live })
      return use({ restored, live })
    }),
  )

/** Query that is true if a user's object has one of the names `$1`. */
const USES_NAME_SQL = `select exists (select from (select attrelid, attname from pg_attribute
  ${Object.entries({
    class: 'rel',
    namespace: 'nsp',
    roles: 'rol',
    type: 'typ',
    proc: 'pro',
    constraint: 'con',
    policy: 'pol',
    trigger: 'tg',
  })
    .map(([catalog, prefix]) => `union all select oid, ${prefix}name from pg_${catalog}`)
    .join(' ')}) objects (oid, name) where oid >= ${FIRST_USER_OID} and name = any($1::name[]))`

/**
 * Makes both sessions quote all names, if a restored object is named like a keyword of only one of the two servers.
 * Otherwise the servers would print that name differently, and one could not parse the other's SQL.
 */
async function alignQuoting({ restored, live }: TableRestoreSessions): Promise<void> {
  const sql = `select word from pg_get_keywords() where catcode <> 'U'`
  const before = await queryColumn(restored, sql)
  const now = await queryColumn(live, sql)
  const changed = [...before, ...now].filter((word) => before.includes(word) !== now.includes(word))
  if (changed.length === 0 || !(await queryValue<boolean>(restored, USES_NAME_SQL, changed))) return
  for (const client of [restored, live]) await client.query('set quote_all_identifiers = on')
}

/** Returns true if the restored instance has the rows of a table, given by its qualified name. */
export const hasRestoredRows = (
  { restoredTables }: Pick<TableRestoreDatabases, 'restoredTables'>,
  table: string,
): boolean => restoredTables?.map(unquoteKeywords).includes(unquoteKeywords(table)) ?? true

/**
 * Streams rows from one session into a table of another session, and returns their number. After a failure, both
 * sessions are unusable.
 *
 * @param source - A query in parentheses, or a table with a column list.
 */
export async function transferRows(from: Client, source: string, to: Client, table: string): Promise<number> {
  const into = to.query(copyFrom(`copy ${table} from stdin`))
  await pipeline(from.query(copyTo(`copy ${source} to stdout`)), into)
  return into.rowCount
}

/**
 * Runs queries on the restored tables, while the indexes and statistics with user-defined code are hidden. Nothing is
 * committed.
 */
export async function withoutUserCode<T>(restored: Client, read: () => Promise<T>): Promise<T> {
  await restored.query(`begin; savepoint reading; ${HIDE_USER_CODE_SQL}`)
  const result = await read()
  await restored.query('rollback to reading; release reading')
  return result
}

/**
 * Returns an SQL expression that formats the given columns of a table alias as one text value. Avoids a cast,
 * because a table's owner can redefine casts.
 */
export const buildRowTextSql = (columns: readonly string[], alias = 't'): string =>
  `textin(record_out(row(${columns.map((name) => `${alias}.${name}`).join(', ')})))`

export const countRows = async (restored: Client, from: string): Promise<number> =>
  Number(await withoutUserCode(restored, () => queryColumn(restored, `select count(*) from ${from}`)))

export const generateTempName = (): string => `holdfast_${randomBytes(6).toString('hex')}`
