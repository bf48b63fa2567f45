/**
 * Lists the connection parameters of libpq 18, with the values that Holdfast supports.
 *
 * Programs such as pg_dump receive parameters as environment variables, because an older libpq ignores an unknown
 * variable but rejects an unknown keyword. Holdfast's own sessions use node-postgres, so a security parameter is
 * accepted only if tls-options.ts or authentication.ts enforces it.
 *
 * @see https://www.postgresql.org/docs/18/libpq-connect.html#LIBPQ-PARAMKEYWORDS
 */
import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'

/** Connection parameters by libpq keyword, such as `host` and `dbname`. */
export type ConnectionParams = Readonly<Record<string, string>>

interface Parameter {
  /** The environment variable that libpq reads. */
  env?: string
  /** The supported values, and their description for error messages. By default, any value is supported. */
  values?: [RegExp, string]
  /** If set, the parameter is refused with this advice. */
  refusal?: string
}

const oneOf = (...values: string[]): [RegExp, string] => [
  new RegExp(`^(${values.join('|').replaceAll('.', '\\.')})$`),
  values.join(', '),
]
const NUMBER: [RegExp, string] = [/^\d{1,9}$/, 'a whole number']
const TLS_VERSION = oneOf('TLSv1', 'TLSv1.1', 'TLSv1.2', 'TLSv1.3')
const AUTH_METHOD = '(password|md5|scram-sha-256|gss|sspi|oauth|none)'
const AUTH_METHODS: [RegExp, string] = [
  new RegExp(`^(!?)${AUTH_METHOD}(,\\1${AUTH_METHOD})*$`),
  'a list like scram-sha-256,md5 or !password,!none',
]
const UNSUPPORTED_LOGIN = { refusal: 'log in with a password or a client certificate' }

/**
 * Parameters that protect a connection. Like the programs, Holdfast's sessions take their defaults from the
 * environment.
 */
const SECURITY_PARAMETERS: Record<string, Parameter> = {
  sslmode: { env: 'PGSSLMODE', values: oneOf('disable', 'allow', 'prefer', 'require', 'verify-ca', 'verify-full') },
  sslnegotiation: { env: 'PGSSLNEGOTIATION', values: oneOf('postgres', 'direct') },
  sslrootcert: { env: 'PGSSLROOTCERT' },
  sslcrl: { env: 'PGSSLCRL' },
  sslcrldir: { env: 'PGSSLCRLDIR' },
  sslcert: { env: 'PGSSLCERT' },
  sslkey: { env: 'PGSSLKEY' },
  sslcertmode: { env: 'PGSSLCERTMODE', values: oneOf('allow', 'disable') },
  sslsni: { env: 'PGSSLSNI', values: oneOf('1') },
  ssl_min_protocol_version: { env: 'PGSSLMINPROTOCOLVERSION', values: TLS_VERSION },
  ssl_max_protocol_version: { env: 'PGSSLMAXPROTOCOLVERSION', values: TLS_VERSION },
  require_auth: { env: 'PGREQUIREAUTH', values: AUTH_METHODS },
  channel_binding: { env: 'PGCHANNELBINDING', values: oneOf('disable', 'prefer', 'require') },
  gssencmode: { env: 'PGGSSENCMODE', values: oneOf('disable', 'prefer') },
  min_protocol_version: { env: 'PGMINPROTOCOLVERSION', values: oneOf('3.0') },
  requiressl: { env: 'PGREQUIRESSL', refusal: 'write sslmode=require instead' },
  requirepeer: {
    env: 'PGREQUIREPEER',
    refusal: 'remove it, and let only the server write to the folder of its socket',
  },
}

const PARAMETERS: Record<string, Parameter> = {
  ...SECURITY_PARAMETERS,
  host: { env: 'PGHOST' },
  hostaddr: { env: 'PGHOSTADDR' },
  port: { env: 'PGPORT', values: [/^\d{0,5}(,\d{0,5})*$/, 'a port number, or one for each host'] },
  target_session_attrs: {
    env: 'PGTARGETSESSIONATTRS',
    values: oneOf('any', 'read-write', 'read-only', 'primary', 'standby', 'prefer-standby'),
  },
  dbname: { env: 'PGDATABASE' },
  user: { env: 'PGUSER' },
  password: { env: 'PGPASSWORD' },
  passfile: { env: 'PGPASSFILE' },
  connect_timeout: { env: 'PGCONNECT_TIMEOUT', values: NUMBER },
  options: { env: 'PGOPTIONS' },
  application_name: { env: 'PGAPPNAME' },

  // These have no environment variable, so session-settings.ts makes the server send the keepalives.
  keepalives: { values: oneOf('0', '1') },
  keepalives_idle: { values: NUMBER },
  keepalives_interval: { values: NUMBER },
  keepalives_count: { values: NUMBER },

  // Only the programs use these.
  client_encoding: { env: 'PGCLIENTENCODING' },
  max_protocol_version: { env: 'PGMAXPROTOCOLVERSION' },
  krbsrvname: { env: 'PGKRBSRVNAME' },
  gsslib: { env: 'PGGSSLIB' },
  gssdelegation: { env: 'PGGSSDELEGATION' },

  // These have no effect: hosts are tried in order, every session has a name, servers do not compress, and
  // `stallTimeout` ends dead sessions.
  load_balance_hosts: {},
  fallback_application_name: {},
  sslcompression: {},
  tcp_user_timeout: {},

  // Holdfast adds these to the strings in its memory. See configured-connection.ts, `pinServer` and
  // `prepareConnection`.
  holdfast_login: {},
  holdfast_ssh: {},
  holdfast_servers: {},
  holdfast_tunnel: {},

  service: { env: 'PGSERVICE', refusal: 'copy the parameters of the service into the connection' },
  replication: { refusal: 'remove it: Holdfast opens replication connections itself' },
  sslpassword: {
    refusal: 'use an unencrypted key file that only the worker can read: openssl pkey -in KEY -out NEW_KEY',
  },
  sslkeylogfile: { refusal: 'remove it' },
  scram_client_key: UNSUPPORTED_LOGIN,
  scram_server_key: UNSUPPORTED_LOGIN,
  oauth_issuer: UNSUPPORTED_LOGIN,
  oauth_client_id: UNSUPPORTED_LOGIN,
  oauth_client_secret: UNSUPPORTED_LOGIN,
  oauth_scope: UNSUPPORTED_LOGIN,
}

/**
 * Throws CONFIG_INVALID for a parameter or value that Holdfast does not support. The message never contains a value.
 *
 * @param variable - The environment variable that is the origin of the parameter, for the message.
 */
export function validateParameters(params: ConnectionParams, variable?: string): void {
  for (const [index, [keyword, value]] of Object.entries(params).entries()) {
    if (!Object.hasOwn(PARAMETERS, keyword)) throw unknownParameterError(Object.keys(params)[index - 1])
    const { values, refusal } = PARAMETERS[keyword] as Parameter
    const name = `the connection parameter "${keyword}"${variable ? ` from the environment variable ${variable}` : ''}`
    if (refusal) throw invalidConnectionError(`${name} is not supported`, refusal)
    if (values && value !== '' && !values[0].test(value))
      throw invalidConnectionError(`the value of ${name} is not supported`, `set ${keyword} to ${values[1]}`)
  }
}

/** Names only the known keyword before an unknown one, which may be the rest of a password that lacks its quotes. */
const unknownParameterError = (previous: string | undefined): HoldfastError =>
  invalidConnectionError(
    `the ${previous ? `connection parameter after "${previous}"` : 'first connection parameter'} is not supported`,
    'correct the name: see "Connection parameters" in docs/sources.md. If it is a part of a value, quote or escape that value',
  )

/** The address of one server. A missing parameter has its default. */
export type ServerAddress = { host?: string; hostaddr?: string; port?: string }

/** Splits the lists in `host`, `hostaddr` and `port` as libpq does. Throws CONFIG_INVALID if their lengths differ. */
export function splitServers(params: ConnectionParams): ServerAddress[] {
  const { host = params['hostaddr'] ? '' : process.env['PGHOST'], hostaddr, port } = params
  const [hosts = [], addresses = [], ports = []] = [host, hostaddr, port].map((list) => (list ? list.split(',') : []))
  const count = addresses.length || hosts.length || 1
  if ((hosts.length > 0 && hosts.length !== count) || (ports.length > 1 && ports.length !== count))
    throw invalidConnectionError(
      'the lists in host, hostaddr and port differ in length',
      'give one port, or one for each host',
    )
  return Array.from({ length: count }, (_, index) => ({
    host: hosts[index] || (count > 1 && !addresses[index] ? 'localhost' : undefined),
    hostaddr: addresses[index] || undefined,
    port: ports.length > 1 ? ports[index] || '5432' : ports[0],
  }))
}

/** The parameters that only tune a session. A shell's values for them would not suit backups. */
const SESSION_PARAMETERS = ['connect_timeout', 'options', 'application_name', 'client_encoding', 'target_session_attrs']
const PATH_PARAMETER = /^(passfile|ssl(rootcert|crl|crldir|cert|key))$/

/**
 * Adds the parameters from libpq's environment variables to `given`, for a connection that is saved and later used in
 * another environment and working directory. Paths of files become absolute.
 *
 * @throws CONFIG_INVALID with the name of a variable that Holdfast does not support.
 */
export function addEnvironmentParameters(given: ConnectionParams, environment: NodeJS.ProcessEnv): ConnectionParams {
  const params = { ...given }
  for (const [keyword, { env = '' }] of Object.entries(PARAMETERS)) {
    const value = given[keyword] || (SESSION_PARAMETERS.includes(keyword) ? undefined : environment[env])
    if (!value) continue
    validateParameters({ [keyword]: value }, env)
    params[keyword] = PATH_PARAMETER.test(keyword) && value !== 'system' ? resolve(value) : value
  }
  return params
}

/**
 * Returns the parameters that are in effect: adds the host and the security parameters from the environment, removes
 * empty security parameters, and replaces `sslrootcert=system` with a file, because libpq before version 16 does not
 * know that value.
 *
 * @throws CONFIG_INVALID if the parameters contradict each other.
 */
export function resolveParameters(given: ConnectionParams): ConnectionParams {
  const params = { ...given }
  if (!params['hostaddr']) {
    delete params['hostaddr']
    // By default, node-postgres uses localhost and libpq a Unix socket, which may belong to another server.
    params['host'] ||= process.env['PGHOST'] || 'localhost'
  }
  for (const [keyword, { env = '' }] of Object.entries(SECURITY_PARAMETERS)) {
    const value = given[keyword] || process.env[env]
    if (value) params[keyword] = value
    else delete params[keyword]
  }
  validateParameters(params)
  splitServers(params)
  if (params['sslrootcert'] === 'system') {
    params['sslrootcert'] = findSystemCertificates()
    params['sslmode'] ??= 'verify-full'
    if (params['sslmode'] !== 'verify-full')
      throw invalidConnectionError(
        'sslrootcert=system trusts public authorities, so the host name must be verified',
        'set sslmode=verify-full',
      )
  }
  if (params['sslnegotiation'] === 'direct' && !isTlsRequired(params))
    throw invalidConnectionError(
      'sslnegotiation=direct cannot fall back to an unencrypted connection',
      'set sslmode=require or verify-full',
    )
  return params
}

/** Returns true if `sslmode` forbids an unencrypted TCP connection. */
export const isTlsRequired = ({ sslmode = 'prefer' }: ConnectionParams): boolean =>
  !['disable', 'allow', 'prefer'].includes(sslmode)

/** The files of trusted certificates on Debian, Red Hat, SUSE and Alpine. */
const SYSTEM_CERTIFICATES = [
  '/etc/ssl/certs/ca-certificates.crt',
  '/etc/pki/tls/certs/ca-bundle.crt',
  '/etc/ssl/ca-bundle.pem',
  '/etc/ssl/cert.pem',
]

function findSystemCertificates(): string {
  const file = process.env['SSL_CERT_FILE'] || SYSTEM_CERTIFICATES.find(existsSync)
  if (file) return file
  throw invalidConnectionError(
    'sslrootcert=system needs the trusted certificates of this machine',
    'apt-get install ca-certificates',
  )
}

/**
 * Removes the worker's variables that would give a libpq program another server, or other settings, than Holdfast's own
 * sessions have. For example, PGHOSTADDR overrides any host, and PGSERVICE overrides all other variables. Add it to the
 * environment of every such program.
 */
export const UNSET_LIBPQ_VARIABLES = Object.fromEntries(
  ['PGSERVICE', 'PGHOST', 'PGHOSTADDR', 'PGOPTIONS', 'PGTARGETSESSIONATTRS', 'PGDATESTYLE', 'PGTZ'].map((name) => [
    name,
    undefined,
  ]),
)

/** Returns the parameters as libpq's environment variables. */
export function toEnvironment(params: ConnectionParams): Record<string, string> {
  return Object.fromEntries(
    Object.entries(params).flatMap(([keyword, value]) => {
      const env = PARAMETERS[keyword]?.env
      return env ? [[env, value]] : []
    }),
  )
}

/** Creates the CONFIG_INVALID error for a connection string. */
export const invalidConnectionError = (message: string, next: string): HoldfastError =>
  errors.configInvalid(message, { object: 'connection', next })
