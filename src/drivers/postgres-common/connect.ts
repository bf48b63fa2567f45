/** Sessions on a PostgreSQL server, from a libpq connection string; every failure to connect has a code and names the place. */
import { readFile } from 'node:fs/promises'
import pg from 'pg'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { currentWatchdog, watchRequest } from '../../process/watchdog.ts'
import { beginSession, startOptions } from './session.ts'
import { describeConnection, parseConnection, type ConnectionWords } from './words.ts'
import { sessionName, setSessionQuery } from './watch-sessions.ts'

export { describeConnection, formatConnection, parseConnection, pgEnvironment, withDatabase, type ConnectionWords } from './words.ts'

export type Client = pg.Client

// Injected, because this module depends on the session names that watch-sessions.ts gives out.
setSessionQuery((connection, sql, name) =>
  withClient(connection, { signal: AbortSignal.timeout(15_000) }, async (client) => (await client.query(sql, [name])).rows.length),
)

export interface ConnectOptions {
  /** Another database of the same server. */
  database?: string
  applicationName?: string
  timeoutMs?: number
  /** An abort ends the session, whatever it waits for. */
  signal?: AbortSignal
}

/**
 * An open session in which nobody but Holdfast decides what a statement means: see session.ts. The caller ends it; a session
 * lost later rejects the query that runs, not the process.
 */
export async function connect(connection: string, options: ConnectOptions = {}): Promise<Client> {
  const words = parseConnection(connection)
  const place = describeConnection(connection)
  const modes = await encryptions(words)
  for (const [index, ssl] of modes.entries()) {
    const config = { ...(await clientOptions(words, options)), application_name: sessionName(connection, options) }
    const client = new pg.Client({ ...config, ssl })
    client.on('error', () => {})
    const stop = () => client.connection.stream.destroy()
    options.signal?.addEventListener('abort', stop, { once: true })
    client.on('end', () => options.signal?.removeEventListener('abort', stop))
    watchClient(client, place)
    try {
      options.signal?.throwIfAborted()
      await client.connect()
      if (await beginSession(client, config.connectionTimeoutMillis)) return client
      throw new Error('the server was not given the options of the session')
    } catch (error) {
      // Not ended: that would wait for the other side, which may be the very thing that hangs.
      stop()
      // `prefer`: a server without TLS answers so, and only then the plain connection is tried.
      if (index + 1 < modes.length && /does not support SSL/.test(messageOf(error))) continue
      throw unreachable(place, error)
    }
  }
  throw unreachable(place, new Error('no way to connect'))
}

/** An answered query is progress. After a stall the socket is closed, which rejects the queries that wait for it. */
function watchClient(client: Client, place: string): void {
  const watchdog = currentWatchdog()
  if (!watchdog) return
  client.once('end', watchdog.watch({ stop: () => void client.connection.stream.destroy() }))
  const query = client.query.bind(client) as (...args: unknown[]) => unknown
  client.query = ((...args: unknown[]) => {
    const result = query(...args)
    return result instanceof Promise ? watchRequest({ label: `a query on ${place}` }, result) : result
  }) as Client['query']
}

/** Runs `use` with a session that is ended afterwards in any case. */
export async function withClient<T>(connection: string, options: ConnectOptions, use: (client: Client) => Promise<T>): Promise<T> {
  const client = await connect(connection, options)
  try {
    return await use(client)
  } finally {
    await closeSession(client)
  }
}

const GOODBYE_MS = 2_000

/** Says goodbye; a server that does not close within two seconds (frozen, or cut off) is left without. Never fails. */
export async function closeSession(client: Client): Promise<void> {
  const leave = setTimeout(() => client.connection.stream.destroy(), GOODBYE_MS)
  await client.end().catch(() => {})
  clearTimeout(leave)
}

async function clientOptions(
  words: ConnectionWords,
  options: ConnectOptions,
): Promise<pg.ClientConfig & { connectionTimeoutMillis: number }> {
  const seconds = Number(words['connect_timeout'] ?? '15')
  const password = words['password'] ?? (words['passfile'] ? await fromPassFile(words['passfile'], words, options.database) : undefined)
  return {
    connectionTimeoutMillis: options.timeoutMs ?? (seconds > 0 ? seconds * 1000 : 15_000),
    keepAlive: true,
    ...(words['host'] || words['hostaddr'] ? { host: words['hostaddr'] ?? words['host'] } : {}),
    ...(words['port'] ? { port: Number(words['port']) } : {}),
    ...(words['user'] ? { user: words['user'] } : {}),
    ...(password === undefined ? {} : { password }),
    ...((options.database ?? words['dbname']) ? { database: options.database ?? words['dbname'] } : {}),
    options: startOptions(words),
  }
}

type Encryption = Exclude<pg.ClientConfig['ssl'], undefined>

/** What libpq means by sslmode, in the order to try. Sockets in the file system are never encrypted. */
async function encryptions(words: ConnectionWords): Promise<Encryption[]> {
  const mode = words['sslmode'] ?? process.env['PGSSLMODE'] ?? 'prefer'
  const host = words['hostaddr'] ?? words['host'] ?? process.env['PGHOST'] ?? 'localhost'
  if (mode === 'disable' || mode === 'allow' || host.startsWith('/')) return [false]
  const file = async (word: string) => (words[word] ? await readFile(words[word], 'utf8') : undefined)
  const [ca, cert, key] = await Promise.all([file('sslrootcert'), file('sslcert'), file('sslkey')])
  const base = {
    ...(ca ? { ca } : {}),
    ...(cert ? { cert } : {}),
    ...(key ? { key } : {}),
    ...(words['hostaddr'] && words['host'] ? { servername: words['host'] } : {}),
  }
  const named = { ...base, rejectUnauthorized: true }
  const signed = { ...named, checkServerIdentity: () => undefined }
  if (mode === 'verify-full') return [named]
  if (mode === 'verify-ca') return [signed]
  const any = ca ? signed : { ...base, rejectUnauthorized: false }
  return mode === 'require' ? [any] : [any, false]
}

/** The password of the first line that fits, as libpq reads its password file. */
async function fromPassFile(path: string, words: ConnectionWords, database: string | undefined): Promise<string | undefined> {
  const wanted = [
    words['host'] ?? 'localhost',
    words['port'] ?? '5432',
    database ?? words['dbname'] ?? words['user'] ?? '',
    words['user'] ?? '',
  ]
  for (const line of (await readFile(path, 'utf8')).split('\n')) {
    const fields = [...line.matchAll(/((?:[^:\\]|\\.)*)(?::|$)/g)].map((found) => (found[1] ?? '').replace(/\\(.)/g, '$1'))
    if (!line.startsWith('#') && wanted.every((value, index) => fields[index] === '*' || fields[index] === value)) return fields[4]
  }
  return undefined
}

function unreachable(place: string, cause: unknown): HoldfastError {
  if (OF_A_POOLER.test(messageOf(cause))) return pooled(place, cause)
  const noPassword = /client password must be a string/.test(messageOf(cause))
  const code = noPassword ? '28P01' : ((cause as { code?: string }).code ?? '')
  const why = noPassword ? 'the server needs a password, and the connection has none' : messageOf(cause) || code
  // Class 28 is a refused identity, 3D000 no such database: nothing that waiting would mend.
  const final = code.startsWith('28') || code === '3D000'
  return new HoldfastError('SOURCE_UNREACHABLE', `Cannot connect to ${place}: ${why}`, {
    object: place,
    cause,
    retryable: !final,
    details: code ? { sqlstate: code } : {},
    next: final
      ? 'check the user, password and database name in the connection'
      : 'check that the server is running and that this machine can reach it',
  })
}

/** PgBouncer says `unsupported startup parameter: options`; one that is told to ignore them shows by the first statement. */
const OF_A_POOLER = /\boptions\b/

/**
 * No way around it is harmless: what a session sets behind a pooler may stay set for the application that is given the
 * same connection next, and an application without its search path finds no table.
 */
function pooled(place: string, cause: unknown): HoldfastError {
  return new HoldfastError('SOURCE_UNFIT', `${place} is reached through a connection pooler such as PgBouncer: ${messageOf(cause)}`, {
    object: place,
    cause,
    next: 'connect to PostgreSQL itself: set host and port of the connection to those of the server',
  })
}
