/** Opens PostgreSQL sessions from a libpq connection string, and runs queries. */
import pg from 'pg'
import { hasErrorCode, HoldfastError, messageOf } from '../../core/errors.ts'
import { currentWatchdog, watchRequest } from '../../util/concurrency/watchdog.ts'
import { authenticate } from './authentication.ts'
import { renewLogin, startTunnel } from './configured-connection.ts'
import { classifyConnectionError } from './connection-errors.ts'
import { type ConnectionParams, resolveParameters } from './connection-parameters.ts'
import { describeConnection, formatConnection, parseConnection, withDatabase } from './conninfo.ts'
import { findPassword } from './password-file.ts'
import { recordPooler, requireSessionMode } from './poolers.ts'
import { needsSelection, type SelectionOptions, selectServerWith, type ServerState } from './select-server.ts'
import {
  beginPooledSession,
  beginSession,
  getWatchedParameters,
  sessionName,
  setSessionQuery,
  startupOptions,
} from './session-settings.ts'
import { createBufferedSocket } from './socket-reads.ts'
import { listTlsOptions } from './tls-options.ts'

export {
  describeConnection,
  formatConnection,
  parseConnection,
  pgEnvironment,
  withDatabase,
  type ConnectionParams,
} from './conninfo.ts'
import { applyLoginBypass } from './login-bypass.ts'

/** A node-postgres client. Open it with `connect` or `withClient`. */
export type Client = pg.Client

// Injected to avoid an import cycle: this module imports session-settings.ts, whose watchdog queries need a connection.
setSessionQuery((connection, sql, name) =>
  withClient(
    connection,
    { signal: AbortSignal.timeout(15_000) },
    async (client) => (await client.query(sql, [name])).rows.length,
  ),
)

export interface ConnectOptions {
  /** Overrides the database of the connection string. */
  database?: string
  applicationName?: string
  /**
   * If true, the session may go through a pooler in any mode. It has none of the fixed settings, so its SQL must
   * qualify every name.
   */
  isPooled?: boolean
  /** If true, even a pooler in session mode is refused. */
  isDirect?: boolean
  /** If true, opens a WAL sender, which accepts replication commands. It has none of the fixed settings. */
  isReplication?: boolean
  /** Opens a WAL sender that belongs to no database, with this `wal_sender_timeout`. */
  physicalReplication?: { timeout: string }
  /** If true, the socket reads into one buffer, which makes `copyOut` faster. */
  hasReadBuffer?: boolean
  timeoutMs?: number
  /** Signal that closes the session's socket when aborted, even during a query. */
  signal?: AbortSignal
}

/**
 * Opens a session with the fixed settings and safe search path of session-settings.ts. The caller must close it with
 * `closeSession`. If the connection is lost later, the running query rejects and the process does not crash.
 *
 * If the connection has several hosts, each call selects one. Call {@link selectServer} first to keep several sessions
 * together.
 *
 * @throws CONFIG_INVALID if the connection string is invalid.
 * @throws SOURCE_UNREACHABLE if connecting fails. Not retryable if a setting must change first, such as a password.
 * @throws SOURCE_UNFIT if the connection goes through a pooler, such as PgBouncer, that is not in session mode.
 */
export async function connect(connection: string, options: ConnectOptions = {}): Promise<Client> {
  const startedAt = performance.now()
  const params = await selectParameters(
    options.database === undefined ? connection : withDatabase(connection, options.database),
    options,
  )
  const tunnel = await startTunnel(params, options.signal).catch((error: unknown) => {
    throw hasErrorCode(error, 'CANCELLED') ? classifyConnectionError(params, error) : error
  })
  const tunnelAddress = tunnel && { host: '127.0.0.1', port: tunnel.port }
  try {
    return await connectToServer(formatConnection(params), options, tunnelAddress)
  } catch (error) {
    if (!hasErrorCode(error, 'SOURCE_UNREACHABLE')) throw error

    // SQLSTATE class 28 is a refused login, and PgBouncer reports one as 08P01. A token may have been revoked before
    // its time.
    if (/^(28|08P01)/.test(String(error.details['sqlstate']))) {
      const renewed = await renewLogin(params, startedAt)
      if (renewed['holdfast_login'] !== params['holdfast_login'])
        return connectToServer(formatConnection(renewed), options, tunnelAddress)
    }

    // If the bastion cannot forward a connection, the session sees only a closed socket.
    throw (error.retryable && (await tunnel?.findFailure(startedAt))) || error
  }
}

/** Returns the parameters of one server, with the current login. */
async function selectParameters(
  connection: string,
  { signal }: { signal?: AbortSignal } = {},
): Promise<ConnectionParams> {
  const selected = needsSelection(parseConnection(connection)) ? await selectServer(connection, { signal }) : connection
  return renewLogin(parseConnection(selected))
}

/**
 * Returns a connection string whose sessions all reach the same server: it has one host, with a fixed address, and no
 * `target_session_attrs`. The first server in the list that qualifies is selected. Idempotent.
 *
 * A single host without `target_session_attrs` never fails here, whatever `role` is. It is contacted only if it has
 * several addresses.
 *
 * @throws SOURCE_UNREACHABLE with the answer of each server if none qualifies. Retryable unless all of them refuse the
 *   login.
 */
export const selectServer = (connection: string, options: SelectionOptions = {}): Promise<string> =>
  selectServerWith(probeServer, connection, options)

/**
 * Like {@link selectServer}, for an operation that may not need the server, such as a step that starts it. If no server
 * qualifies now, the result still has all hosts, and its first session selects one or reports why it cannot. An empty
 * string is returned unchanged.
 */
export async function selectServerIfUp(connection: string, role?: SelectionOptions['role']): Promise<string> {
  if (connection === '') return connection
  return selectServer(connection, { role }).catch((error: unknown) => {
    if (hasErrorCode(error, 'CONFIG_INVALID')) throw error
    return formatConnection(parseConnection(connection), role === 'primary' ? { target_session_attrs: role } : {})
  })
}

const SERVER_STATE_SQL = `select pg_catalog.pg_is_in_recovery() as "isStandby",
  pg_catalog.current_setting('transaction_read_only')::pg_catalog.bool as "isReadOnly"`

async function probeServer(connection: string, signal: AbortSignal): Promise<ServerState> {
  const query = { text: SERVER_STATE_SQL, query_timeout: getConnectTimeoutMs(parseConnection(connection)) }
  let failure: unknown
  for (const database of [undefined, 'postgres', 'template1']) {
    try {
      return await withClient(
        connection,
        { database, signal, isPooled: true },
        async (client) => (await client.query(query)).rows[0],
      )
    } catch (error) {
      failure ??= error
      // A restore needs the server even if its database is missing (3D000) or closed (55000).
      if (!(error instanceof HoldfastError && /^(3D|55)000$/.test(String(error.details['sqlstate'])))) break
    }
  }
  throw failure
}

/**
 * Prepares a connection for a program that starts now: selects its server, renews its login and starts its tunnel. Pass
 * the result to `pgEnvironment` or a function like it, and do not keep it.
 *
 * @throws SOURCE_UNREACHABLE or SECRET_MISSING.
 */
export async function prepareConnection(connection: string): Promise<string> {
  const params = await selectParameters(connection)
  const tunnel = await startTunnel(params)
  // libpq would search the password file for the port of the tunnel.
  return formatConnection(
    params,
    tunnel && { holdfast_tunnel: String(tunnel.port), password: await findPassword(params) },
  )
}

/** Like `prepareConnection`, for {@link connectPrepared} in another thread. The current watchdog covers its sessions. */
export async function prepareThreadConnection(connection: string): Promise<string> {
  const prepared = await prepareConnection(connection)
  return formatConnection(parseConnection(prepared), getWatchedParameters(prepared))
}

/** Like {@link connect}, with the result of `prepareThreadConnection`. */
export function connectPrepared(
  connection: string,
  options: Pick<ConnectOptions, 'signal' | 'hasReadBuffer'>,
): Promise<Client> {
  const { holdfast_tunnel: port } = parseConnection(connection)
  return connectToServer(connection, options, port ? { host: '127.0.0.1', port: Number(port) } : undefined)
}

/** Opens a session on the only server of `connection`. */
async function connectToServer(
  connection: string,
  options: ConnectOptions,
  tunnel?: { host: string; port: number },
): Promise<Client> {
  const given = resolveParameters(parseConnection(connection))
  const params = applyLoginBypass(given)
  const config = {
    ...(await buildClientConfig(params, options)),
    ...tunnel,
    application_name: sessionName(connection, options),
    ...(options.hasReadBuffer && { stream: createBufferedSocket }),
    ...(options.isReplication && { replication: 'database' }),
    ...(options.physicalReplication && { replication: 'true' }),
  }
  const timeoutMs = config.connectionTimeoutMillis
  const open = (startup: string | undefined, begin?: BeginSession) =>
    openSession(
      params,
      { ...config, options: startup },
      { signal: options.signal, server: describeConnection(connection), begin },
    )
  if (options.physicalReplication) return open(`-c wal_sender_timeout=${options.physicalReplication.timeout}`)
  if (options.isPooled || options.isReplication) return open(params === given ? undefined : params['options'])
  try {
    return await open(startupOptions(params), async (client) => {
      // The server ignores `session_authorization` as a startup option.
      if (params['user'] !== given['user'])
        await client.query(`set session authorization ${client.escapeIdentifier(given['user'] ?? '')}`)
      if (!(await beginSession(client, timeoutMs))) throw new Error('the session options did not reach the server')
      recordPooler(params, false)
    })
  } catch (error) {
    if (options.isDirect || !(error instanceof HoldfastError && error.details['isPooler'])) throw error
  }
  recordPooler(params, true)
  return open(params['options'], async (client) => {
    await requireSessionMode(client, { params, timeoutMs }, async (use) => {
      const other = await open(params['options'])
      await use(other).finally(() => closeSession(other))
    })
    await beginPooledSession(client, timeoutMs)
  })
}

/** Initializes a session after its login. If it throws, the session is closed. */
type BeginSession = (client: Client) => Promise<void>

/** Logs in, with each TLS setting that `sslmode` allows. */
async function openSession(
  params: ConnectionParams,
  config: pg.ClientConfig,
  options: { signal: AbortSignal | undefined; server: string; begin: BeginSession | undefined },
): Promise<Client> {
  let failure: unknown
  for (const ssl of await listTlsOptions(params)) {
    const sslnegotiation = ssl && params['sslnegotiation'] === 'direct' ? 'direct' : 'postgres'
    const client = new pg.Client({
      ...config,
      ssl,
      sslnegotiation,
      enableChannelBinding: Boolean(ssl) && params['channel_binding'] !== 'disable',
    })
    client.on('error', () => {})
    const stop = () => client.connection.stream.destroy()
    options.signal?.addEventListener('abort', stop, { once: true })
    client.on('end', () => options.signal?.removeEventListener('abort', stop))
    watchClient(client, options.server)
    try {
      options.signal?.throwIfAborted()
      await authenticate(client, params)
      await options.begin?.(client)
      return client
    } catch (error) {
      // Destroy the socket. `end()` would wait for the server, which may be unresponsive.
      stop()
      if (error instanceof HoldfastError && error.code.startsWith('SOURCE_')) throw error
      const lacksTls = /does not support SSL/.test(messageOf(error))
      if (!lacksTls || !failure) failure = classifyConnectionError({ user: client.user ?? '', ...params }, error)
      // `sslmode=prefer` falls back only if the server has no TLS, and `allow` only if the server rejects an
      // unencrypted session.
      if (!(ssl ? lacksTls : /pg_hba\.conf/.test(messageOf(error)))) break
    }
  }
  throw failure
}

/**
 * Registers a database session with the watchdog that aborts a Temporal activity if it makes no progress. Each answered
 * query counts as progress. After a stall the watchdog closes the socket, which rejects pending queries.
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
export async function withClient<T>(
  connection: string,
  options: ConnectOptions,
  use: (client: Client) => Promise<T>,
): Promise<T> {
  const client = await connect(connection, options)
  try {
    return await use(client)
  } finally {
    await closeSession(client)
  }
}

/**
 * The target of a query: an open session, or a connection string. With a connection string, a session is opened for the
 * query and closed afterwards.
 */
type QueryTarget = Client | string

const withSession = <T>(target: QueryTarget, use: (client: Client) => Promise<T>): Promise<T> =>
  typeof target === 'string' ? withClient(target, {}, use) : use(target)

/** Runs one statement with the parameters `values`, and returns its rows. */
export const queryRows = <Row extends object>(
  target: QueryTarget,
  text: string,
  ...values: unknown[]
): Promise<Row[]> => withSession(target, async (client) => (await client.query<Row>(text, values)).rows)

/** Runs a query that always returns a row, and returns that row. */
export const queryRow = async <Row extends object>(
  target: QueryTarget,
  text: string,
  ...values: unknown[]
): Promise<Row> => (await queryRows<Row>(target, text, ...values))[0] as Row

/** Runs a query and returns the first column of each row. */
export const queryColumn = <T = string>(target: QueryTarget, text: string, ...values: unknown[]): Promise<T[]> =>
  withSession(target, async (client) =>
    (await client.query<[T]>({ text, values, rowMode: 'array' })).rows.map(([value]) => value),
  )

/** Runs a query and returns its first value. If the query may return no row, `T` must include undefined. */
export const queryValue = async <T = string>(target: QueryTarget, text: string, ...values: unknown[]): Promise<T> =>
  (await queryColumn<T>(target, text, ...values))[0] as T

const CLOSE_TIMEOUT_MS = 2_000

/**
 * Closes the session gracefully, or destroys the socket if the server does not respond within two seconds. Never
 * throws.
 */
export async function closeSession(client: Client): Promise<void> {
  const timer = setTimeout(() => client.connection.stream.destroy(), CLOSE_TIMEOUT_MS)
  await client.end().catch(() => {})
  clearTimeout(timer)
}

const getConnectTimeoutMs = (params: ConnectionParams): number => (Number(params['connect_timeout']) || 15) * 1000

async function buildClientConfig(params: ConnectionParams, options: ConnectOptions) {
  return {
    connectionTimeoutMillis: options.timeoutMs ?? getConnectTimeoutMs(params),
    keepAlive: params['keepalives'] !== '0',
    keepAliveInitialDelayMillis: Number(params['keepalives_idle'] ?? 0) * 1000,
    // node-postgres uses its default for an undefined or empty value.
    host: params['hostaddr'] ?? params['host'],
    port: params['port'] ? Number(params['port']) : undefined,
    user: params['user'],
    password: await findPassword(params),
    database: params['dbname'],
  } satisfies pg.ClientConfig
}
