/**
 * Parses and formats libpq connection strings, and converts them to environment variables so that no password appears
 * in argv.
 */
import type { Environment } from '../../util/process/command.ts'
import {
  type ConnectionParams,
  invalidConnectionError,
  resolveParameters,
  type ServerAddress,
  splitServers,
  toEnvironment,
  UNSET_LIBPQ_VARIABLES,
  validateParameters,
} from './connection-parameters.ts'
import { KEYWORD_VALUE, SPACE, unescapeKeywordValue } from '../../core/conninfo-patterns.ts'

export type { ConnectionParams }

/**
 * Parses a connection string of the form `host=… dbname=…` or `postgresql://…`.
 *
 * @throws CONFIG_INVALID if it is malformed, or has an unsupported parameter. The message never contains a value.
 */
export function parseConnection(connection: string): ConnectionParams {
  const params = parseAnyConnection(connection)
  validateParameters(params)
  return params
}

/**
 * Like {@link parseConnection}, but accepts every parameter. Use it for a string that only PostgreSQL connects with.
 */
export function parseAnyConnection(connection: string): Record<string, string> {
  const isUrl = /^postgres(ql)?:\/\//.test(connection)
  const [, url = connection, appended = ''] = (isUrl && APPENDED_PARAMETERS.exec(connection)) || []
  const params = isUrl ? { ...parseUrl(url), ...parseKeywordValues(appended) } : parseKeywordValues(connection)
  if (params['hostaddr'] === '') delete params['hostaddr']
  return params
}

/** Matches a connection string that {@link appendDatabase} or {@link replaceServers} has extended. */
const APPENDED_PARAMETERS = /^(.*?)((?: (?:dbname|host|hostaddr|port)='(?:[^'\\]|\\.)*')+)$/s

/**
 * Adds a database to a configured connection string, which may be a URL or contain secret references. The name is
 * escaped so that no part of it looks like a reference or a parameter. Only {@link parseConnection} understands a URL
 * with this addition.
 */
export const appendDatabase = (connection: string, dbname: string): string => appendParameters(connection, { dbname })

const appendParameters = (connection: string, params: ConnectionParams): string =>
  Object.entries(params).reduce(
    (text, [keyword, value]) => `${text} ${keyword}='${value.replace(/[\\'{=]/g, '\\$&')}'`,
    connection,
  )

/**
 * Formats parameters as a libpq keyword/value string. Entries in `change` override them, and an undefined entry removes
 * the parameter.
 */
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
 * Formats a database name as the connection string `dbname=…`, for use as a program argument. A bare name is unsafe:
 * PostgreSQL's programs can misread it as a connection string or, in pg_amcheck, as a pattern.
 */
export const databaseArgument = (dbname: string): string => formatConnection({ dbname })

/** Returns all servers of a connection, also after one of them was selected. */
export function listConfiguredServers(connection: string): ServerAddress[] {
  const params = parseConnection(connection)
  return splitServers(
    params['holdfast_servers'] === undefined ? params : parseKeywordValues(params['holdfast_servers']),
  )
}

/**
 * Returns `user@host:port/dbname`, without the password, for logs, records and messages. Several hosts are separated by
 * commas.
 */
export function describeConnection(connection: string): string {
  const params = parseConnection(connection)
  const { dbname = '', user } = params
  return `${user ? `${user}@` : ''}${formatServers(splitServers(params))}/${dbname}`
}

/** Returns `host:port` of each server, separated by commas. */
export const formatServers = (servers: readonly ServerAddress[]): string =>
  servers.map(({ hostaddr = 'localhost', host = hostaddr, port = '5432' }) => `${host}:${port}`).join(',')

/**
 * Returns the connection as `PG*` environment variables for libpq programs such as pg_dump.
 *
 * @param connection - A connection from the configuration must have passed `prepareConnection`.
 */
export function pgEnvironment(connection: string): Environment {
  const params = resolveParameters({
    application_name: 'holdfast',
    connect_timeout: '15',
    ...parseConnection(connection),
  })
  const { holdfast_ssh: bastion, holdfast_tunnel: port, hostaddr, host = hostaddr } = params
  if (bastion && !port) throw new Error('the connection has a bastion, but was not prepared')
  // libpq connects to PGHOSTADDR, and verifies the certificate against PGHOST.
  return {
    ...UNSET_LIBPQ_VARIABLES,
    ...toEnvironment(params),
    ...(port && { PGHOST: host, PGHOSTADDR: '127.0.0.1', PGPORT: port }),
  }
}

/** libpq's URL syntax. Unlike a web URL, it has no fragment, and the login ends at the first `@` before any `/`. */
const URL_PATTERN =
  /^\w+:\/\/(?:(?<user>[^:/@]*)(?::(?<password>[^/@]*))?@)?(?<servers>[^/?]*)(?:\/(?<dbname>[^?]*))?(?:\?(?<query>.*))?$/s

const URL_SERVER = /^(?:\[(?<ipv6>[^\]]+)\]|(?!\[)(?<host>[^:]*))(?::(?<port>.*))?$/s

function refuseUrl(): never {
  throw invalidConnectionError(
    'the connection URL is not valid',
    'write it as postgresql://user:password@host:port/database. In a password or another value, write / as %2F and % as %25, @ as %40, ? as %3F and = as %3D',
  )
}

function decodeUrlPart(text: string): string {
  if (text.includes('%00')) refuseUrl()
  try {
    return decodeURIComponent(text)
  } catch {
    refuseUrl()
  }
}

function parseUrl(connection: string): Record<string, string> {
  const { servers = '', query, ...parts } = URL_PATTERN.exec(connection)?.groups ?? refuseUrl()
  const addresses = servers.split(',').map((server) => URL_SERVER.exec(server)?.groups ?? refuseUrl())
  const host = addresses.map(({ ipv6, host = ipv6 }) => host).join()
  const port = addresses.map(({ port }) => port).join()
  // libpq accepts these, but they come from an unescaped @ or /, and would put a part of the password into messages.
  if (host.includes('@') || /[^\d,]/.test(decodeUrlPart(port)) || parts['user']?.includes('?')) refuseUrl()

  const pairs = Object.entries({ host, port, ...parts }).flatMap(([keyword, value]) =>
    value ? [[keyword, decodeUrlPart(value)]] : [],
  )
  for (const pair of query ? query.replace(/&$/, '').split('&') : []) {
    const [keyword = '', value, extra] = pair.split('=').map(decodeUrlPart)
    if (!/^\w+$/.test(keyword) || value === undefined || extra !== undefined) refuseUrl()
    // libpq accepts `ssl=true` for compatibility with JDBC.
    pairs.push(keyword === 'ssl' && value === 'true' ? ['sslmode', 'require'] : [keyword, value])
  }
  return Object.fromEntries(pairs)
}

const KEYWORD_PAIR = new RegExp(`\\b([A-Za-z_]+)${SPACE}*=${SPACE}*(${KEYWORD_VALUE})${SPACE}*`, 'g')

/**
 * Parses `keyword=value` pairs in libpq's syntax, without checking the keywords. Throws CONFIG_INVALID if the text is
 * malformed.
 */
export function parseKeywordValues(connection: string): Record<string, string> {
  if (new RegExp(`^${SPACE}*$`).test(connection.replace(KEYWORD_PAIR, '')))
    return Object.fromEntries(
      Array.from(connection.matchAll(KEYWORD_PAIR), ([, keyword, value = '']) => [
        keyword,
        unescapeKeywordValue(value),
      ]),
    )
  throw invalidConnectionError(
    'the connection string is not valid',
    'write it as host=… port=… dbname=… user=…, and quote values with spaces',
  )
}

/** Captures the parts of a URL before and after its servers. A secret reference may contain delimiters. */
const CONFIGURED_URL = /^(postgres(?:ql)?:\/\/(?:(?:\$\{[^}]*\}|[^@/])*@)?)(?:\$\{[^}]*\}|[^/?])*([^?]*)\??(.*)$/s

/**
 * Replaces the servers in a configured connection string, and keeps its other text, including secret references. If a
 * reference stands for whole parameters, the servers are appended, so that they override any that it has.
 */
export function replaceServers(connection: string, servers: readonly ServerAddress[]): string {
  const hosts = servers.map(({ hostaddr = '', host = hostaddr }) => host)
  const ports = servers.map(({ port = '5432' }) => port)
  const isAddress = (pair: string) => /^(?:host|hostaddr|port)\s*=/.test(pair)
  if (!CONFIGURED_URL.test(connection)) {
    const others = connection.replace(KEYWORD_PAIR, (pair) => (isAddress(pair) ? '' : pair)).trim()
    const [host, port] = [hosts.join(), ports.join()]
    return /(^|[^=\s]\s+)\$\{/.test(others)
      ? appendParameters(others, { host, hostaddr: '', port })
      : `${formatConnection({ host, port })} ${others}`.trim()
  }
  return connection.replace(CONFIGURED_URL, (_, start: string, path: string, query: string) => {
    const address = hosts.map((host, index) => `${encodeURIComponent(host)}:${ports[index]}`).join()
    const others = query.split('&').filter((pair) => pair && !isAddress(pair))
    return `${start}${address}${path}${others.length > 0 ? '?' : ''}${others.join('&')}`
  })
}
