/** Parses and formats libpq connection strings, and converts them to environment variables so that no password appears in argv. */
import { errors, type HoldfastError } from '../core/errors.ts'

/** Connection parameters by libpq keyword, such as `host` and `dbname`. */
export type ConnectionParams = Readonly<Record<string, string>>

/** Maps each supported connection keyword to its libpq environment variable. */
const ENV_BY_KEYWORD: Record<string, string> = {
  host: 'PGHOST',
  hostaddr: 'PGHOSTADDR',
  port: 'PGPORT',
  dbname: 'PGDATABASE',
  user: 'PGUSER',
  password: 'PGPASSWORD',
  passfile: 'PGPASSFILE',
  sslmode: 'PGSSLMODE',
  sslrootcert: 'PGSSLROOTCERT',
  sslcert: 'PGSSLCERT',
  sslkey: 'PGSSLKEY',
  sslcrl: 'PGSSLCRL',
  channel_binding: 'PGCHANNELBINDING',
  connect_timeout: 'PGCONNECT_TIMEOUT',
  options: 'PGOPTIONS',
  application_name: 'PGAPPNAME',
  target_session_attrs: 'PGTARGETSESSIONATTRS',
  gssencmode: 'PGGSSENCMODE',
  krbsrvname: 'PGKRBSRVNAME',
  client_encoding: 'PGCLIENTENCODING',
}

/**
 * Parses a connection string of the form `host=… dbname=…` or `postgresql://…`.
 *
 * @throws CONFIG_INVALID if it is malformed, has an unsupported keyword or lists several hosts. The message never contains a value.
 */
export function parseConnection(connection: string): ConnectionParams {
  const params = /^postgres(ql)?:\/\//.test(connection) ? parseUrl(connection) : parseKeywordValues(connection)
  const unknown = Object.keys(params).find((keyword) => !ENV_BY_KEYWORD[keyword])
  const supported = Object.keys(ENV_BY_KEYWORD).join(', ')
  if (unknown !== undefined)
    throw invalidConnectionError(`the connection has "${unknown}", which is not supported`, `use only ${supported}`)
  if (params['host']?.includes(',')) throw invalidConnectionError('a connection can have only one host', 'create a source for each host')
  return params
}

/** Formats parameters as a libpq keyword/value string. Entries in `change` override them, and an undefined entry removes the parameter. */
export function formatConnection(params: ConnectionParams, change: Record<string, string | undefined> = {}): string {
  return Object.entries({ ...params, ...change })
    .filter((entry): entry is [string, string] => entry[1] !== undefined)
    .map(([key, value]) => `${key}=${/^[\w./:@+-]+$/.test(value) ? value : `'${value.replace(/[\\']/g, '\\$&')}'`}`)
    .join(' ')
}

/** Returns the connection string with a different database. */
export function withDatabase(connection: string, dbname: string): string {
  return formatConnection(parseConnection(connection), { dbname })
}

/**
 * Formats a database name as the connection string `dbname=…`, for use as a program argument. A bare name is unsafe: PostgreSQL's programs
 * can misread it as a connection string or, in pg_amcheck, as a pattern.
 */
export const databaseArgument = (dbname: string): string => formatConnection({ dbname })

/** Returns `user@host:port/dbname`, without the password, for logs, records and messages. */
export function describeConnection(connection: string): string {
  const { host, hostaddr, port, dbname, user } = parseConnection(connection)
  return `${user ? `${user}@` : ''}${host ?? hostaddr ?? 'localhost'}:${port ?? '5432'}/${dbname ?? ''}`
}

/** Returns the connection as `PG*` environment variables for libpq programs such as pg_dump. */
export function pgEnvironment(connection: string): Record<string, string> {
  const params = { application_name: 'holdfast', connect_timeout: '15', ...parseConnection(connection) }
  return Object.fromEntries(Object.entries(params).map(([word, value]) => [ENV_BY_KEYWORD[word] as string, value]))
}

function parseUrl(connection: string): Record<string, string> {
  const url = URL.parse(connection)
  if (!url) throw invalidConnectionError('the connection URL is not valid', 'write it as postgresql://user:password@host:port/database')
  const host = url.hostname.replace(/^\[(.*)\]$/, '$1')
  const parts = { host, port: url.port, dbname: url.pathname.slice(1), user: url.username, password: url.password }
  const params: Record<string, string> = {}
  for (const [keyword, value] of Object.entries(parts)) if (value) params[keyword] = decodeURIComponent(value)
  for (const [keyword, value] of url.searchParams) params[keyword] = value
  return params
}

function parseKeywordValues(connection: string): Record<string, string> {
  const params: Record<string, string> = {}
  const pair = /\s*([a-z_]+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:[^\s'\\]|\\.)*))(?=\s|$)/gy
  let end = 0
  for (let found = pair.exec(connection); found; found = pair.exec(connection)) {
    params[found[1] as string] = (found[2] ?? found[3] ?? '').replace(/\\(.)/g, '$1')
    end = pair.lastIndex
  }
  if (connection.slice(end).trim() === '') return params
  throw invalidConnectionError(
    'the connection string is not valid',
    'write it as host=… port=… dbname=… user=…, and quote values with spaces',
  )
}

function invalidConnectionError(message: string, next: string): HoldfastError {
  return errors.configInvalid(message, { object: 'connection', next })
}
