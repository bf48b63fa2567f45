/** Opens PostgreSQL sessions from a libpq connection string, and turns connection failures into errors that name the server. */
import { readFile } from 'node:fs/promises'
import pg from 'pg'
import { errors, type HoldfastError, messageOf } from '../core/errors.ts'
import { currentWatchdog, watchRequest } from '../process/watchdog.ts'
import { type ConnectionParams, describeConnection, parseConnection } from './conninfo.ts'
import { beginSession, sessionName, setSessionQuery, startupOptions } from './session-settings.ts'

export { describeConnection, formatConnection, parseConnection, pgEnvironment, withDatabase, type ConnectionParams } from './conninfo.ts'

/** A node-postgres client. Open it with `connect` or `withClient`. */
export type Client = pg.Client

// Injected to avoid an import cycle: this module imports session-settings.ts, whose watchdog queries need a connection.
setSessionQuery((connection, sql, name) =>
  withClient(connection, { signal: AbortSignal.timeout(15_000) }, async (client) => (await client.query(sql, [name])).rows.length),
)

export interface ConnectOptions {
  /** Overrides the database of the connection string. */
  database?: string
  applicationName?: string
  timeoutMs?: number
  /** Signal that closes the session's socket when aborted, even during a query. */
  signal?: AbortSignal
}

/**
 * Opens a session with the fixed settings and safe search path of session-settings.ts. The caller must close it with `closeSession`. If the
 * connection is lost later, the running query rejects and the process does not crash.
 *
 * @throws SOURCE_UNREACHABLE if connecting fails. Not retryable for rejected credentials or an unknown database.
 * @throws SOURCE_UNFIT if the connection goes through a pooler such as PgBouncer.
 */
export async function connect(connection: string, options: ConnectOptions = {}): Promise<Client> {
  const params = parseConnection(connection)
  const server = describeConnection(connection)
  const modes = await listTlsOptions(params)
  for (const [index, ssl] of modes.entries()) {
    const config = { ...(await buildClientConfig(params, options)), application_name: sessionName(connection, options) }
    const client = new pg.Client({ ...config, ssl })
    client.on('error', () => {})
    const stop = () => client.connection.stream.destroy()
    options.signal?.addEventListener('abort', stop, { once: true })
    client.on('end', () => options.signal?.removeEventListener('abort', stop))
    watchClient(client, server)
    try {
      options.signal?.throwIfAborted()
      await client.connect()
      if (await beginSession(client, config.connectionTimeoutMillis)) return client
      throw new Error('the session options did not reach the server')
    } catch (error) {
      // Destroy the socket. `end()` would wait for the server, which may be unresponsive.
      stop()
      // With `sslmode=prefer`, fall back to an unencrypted connection only if the server reports that it has no TLS.
      if (index + 1 < modes.length && /does not support SSL/.test(messageOf(error))) continue
      throw connectionError(server, error)
    }
  }
  throw connectionError(server, new Error('no TLS mode to try'))
}

/**
 * Registers a database session with the watchdog that aborts a Temporal activity if it makes no progress. Each answered query counts as
 * progress. After a stall the watchdog closes the socket, which rejects pending queries.
 */
function watchClient(client: Client, server: string): void {
  const watchdog = currentWatchdog()
  if (!watchdog) return
  client.once('end', watchdog.watch({ stop: () => void client.connection.stream.destroy() }))
  const query = client.query.bind(client) as (...args: unknown[]) => unknown
  client.query = ((...args: unknown[]) => {
    const result = query(...args)
    return result instanceof Promise ? watchRequest({ label: `a query on ${server}` }, result) : result
  }) as Client['query']
}

/** Runs `use` with a new session, and closes the session afterwards. Throws the errors of `connect`. */
export async function withClient<T>(connection: string, options: ConnectOptions, use: (client: Client) => Promise<T>): Promise<T> {
  const client = await connect(connection, options)
  try {
    return await use(client)
  } finally {
    await closeSession(client)
  }
}

/**
 * The target of a query: an open session, or a connection string. With a connection string, a session is opened for the query and closed
 * afterwards.
 */
type QueryTarget = Client | string

const withSession = <T>(target: QueryTarget, use: (client: Client) => Promise<T>): Promise<T> =>
  typeof target === 'string' ? withClient(target, {}, use) : use(target)

/** Runs one statement with the parameters `values`, and returns its rows. */
export const queryRows = <Row extends object>(target: QueryTarget, text: string, ...values: unknown[]): Promise<Row[]> =>
  withSession(target, async (client) => (await client.query<Row>(text, values)).rows)

/** Runs a query that always returns a row, and returns that row. */
export const queryRow = async <Row extends object>(target: QueryTarget, text: string, ...values: unknown[]): Promise<Row> =>
  (await queryRows<Row>(target, text, ...values))[0] as Row

/** Runs a query and returns the first column of each row. */
export const queryColumn = <T = string>(target: QueryTarget, text: string, ...values: unknown[]): Promise<T[]> =>
  withSession(target, async (client) => (await client.query<[T]>({ text, values, rowMode: 'array' })).rows.map(([value]) => value))

/** Runs a query and returns its first value. If the query may return no row, `T` must include undefined. */
export const queryValue = async <T = string>(target: QueryTarget, text: string, ...values: unknown[]): Promise<T> =>
  (await queryColumn<T>(target, text, ...values))[0] as T

const CLOSE_TIMEOUT_MS = 2_000

/** Closes the session gracefully, or destroys the socket if the server does not respond within two seconds. Never throws. */
export async function closeSession(client: Client): Promise<void> {
  const timer = setTimeout(() => client.connection.stream.destroy(), CLOSE_TIMEOUT_MS)
  await client.end().catch(() => {})
  clearTimeout(timer)
}

async function buildClientConfig(params: ConnectionParams, options: ConnectOptions) {
  const seconds = Number(params['connect_timeout'] ?? '15')
  const password =
    params['password'] ?? (params['passfile'] ? await readPasswordFile(params['passfile'], params, options.database) : undefined)
  return {
    connectionTimeoutMillis: options.timeoutMs ?? (seconds > 0 ? seconds * 1000 : 15_000),
    keepAlive: true,
    // node-postgres uses its default for an undefined or empty value.
    host: params['hostaddr'] ?? params['host'],
    port: params['port'] ? Number(params['port']) : undefined,
    user: params['user'],
    password,
    database: options.database ?? params['dbname'],
    options: startupOptions(params),
  } satisfies pg.ClientConfig
}

type TlsOptions = Exclude<pg.ClientConfig['ssl'], undefined>

/** Translates libpq's `sslmode` into the TLS options to try, in order. Unix sockets are never encrypted. */
async function listTlsOptions(params: ConnectionParams): Promise<TlsOptions[]> {
  const mode = params['sslmode'] ?? process.env['PGSSLMODE'] ?? 'prefer'
  const host = params['hostaddr'] ?? params['host'] ?? process.env['PGHOST'] ?? 'localhost'
  if (mode === 'disable' || mode === 'allow' || host.startsWith('/')) return [false]
  const file = async (word: string) => (params[word] ? await readFile(params[word], 'utf8') : undefined)
  const [ca, cert, key] = await Promise.all([file('sslrootcert'), file('sslcert'), file('sslkey')])
  const base = { ca, cert, key, servername: params['hostaddr'] && params['host'] }
  const verifyFull = { ...base, rejectUnauthorized: true }
  const verifyCa = { ...verifyFull, checkServerIdentity: () => undefined }
  if (mode === 'verify-full') return [verifyFull]
  if (mode === 'verify-ca') return [verifyCa]
  const any = ca ? verifyCa : { ...base, rejectUnauthorized: false }
  return mode === 'require' ? [any] : [any, false]
}

/** Returns the password from the first matching line of a libpq password file. */
async function readPasswordFile(path: string, params: ConnectionParams, database: string | undefined): Promise<string | undefined> {
  const { host = 'localhost', port = '5432', user = '', dbname = user } = params
  const expected = [host, port, database ?? dbname, user]
  for (const line of (await readFile(path, 'utf8')).split('\n')) {
    const fields = [...line.matchAll(/((?:[^:\\]|\\.)*)(?::|$)/g)].map((found) => (found[1] ?? '').replace(/\\(.)/g, '$1'))
    if (!line.startsWith('#') && expected.every((value, index) => fields[index] === '*' || fields[index] === value)) return fields[4]
  }
  return undefined
}

function connectionError(server: string, cause: unknown): HoldfastError {
  if (POOLER_MESSAGE.test(messageOf(cause))) return poolerError(server, cause)
  const noPassword = /client password must be a string/.test(messageOf(cause))
  const code = noPassword ? '28P01' : ((cause as { code?: string }).code ?? '')
  const reason = noPassword ? 'the server needs a password, and the connection has none' : messageOf(cause) || code
  // SQLSTATE class 28 is an authorization failure and 3D000 is an unknown database. A retry fixes neither.
  const isPermanent = code.startsWith('28') || code === '3D000'
  return errors.sourceUnreachable(`Cannot connect to ${server}: ${reason}`, {
    object: server,
    cause,
    retryable: !isPermanent,
    details: code ? { sqlstate: code } : {},
    next: isPermanent
      ? 'check the user, password and database name in the connection'
      : 'check that the server is running and that this machine can reach it',
  })
}

/**
 * Matches the connection errors caused by a connection pooler such as PgBouncer. A pooler either rejects or drops the startup parameter
 * `options`, and the error message contains the word "options" in both cases.
 */
const POOLER_MESSAGE = /\boptions\b/

/**
 * Builds the SOURCE_UNFIT error for a connection through a pooler such as PgBouncer. Poolers are unsafe, because Holdfast's session
 * settings may leak to the next application on the same server connection. With Holdfast's search path, that application would not find its
 * tables.
 */
function poolerError(server: string, cause: unknown): HoldfastError {
  return errors.sourceUnfit(`${server} is reached through a connection pooler such as PgBouncer: ${messageOf(cause)}`, {
    object: server,
    cause,
    next: "connect directly to PostgreSQL: put the server's host and port in the connection string",
  })
}
