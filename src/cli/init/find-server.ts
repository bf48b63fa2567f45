/** Finds the PostgreSQL server for `init` and lists the databases to back up. Uses short, read-only sessions. */
import { readdir } from 'node:fs/promises'
import { connect } from 'node:net'
import { userInfo } from 'node:os'
import { HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type ConnectionParams, describeConnection, formatConnection, parseConnection } from '../../drivers/postgres-common/connect.ts'
import { type DiscoveredServer, inspectServer } from './look-at-server.ts'

export interface FindServerOptions {
  /** A libpq connection string: `postgres://…` or `host=… user=…`. */
  connection?: string | undefined
  env?: NodeJS.ProcessEnv
  /** Directories to search for PostgreSQL sockets. */
  socketFolders?: readonly string[]
}

const SOCKET_FOLDERS = ['/var/run/postgresql', '/tmp']
const LIBPQ_VARIABLES = {
  ...{ host: 'PGHOST', hostaddr: 'PGHOSTADDR', port: 'PGPORT', user: 'PGUSER', password: 'PGPASSWORD', dbname: 'PGDATABASE' },
  ...{ passfile: 'PGPASSFILE', sslmode: 'PGSSLMODE', sslrootcert: 'PGSSLROOTCERT', sslcert: 'PGSSLCERT', sslkey: 'PGSSLKEY' },
}

/**
 * Inspects the server that `connection` or the libpq environment variables name, or else a server on this machine.
 *
 * @returns Undefined if no server was named and none runs locally.
 * @throws SOURCE_UNREACHABLE if the named server is unreachable, or if a server rejects the login and no other login succeeds.
 */
export async function findServer({
  connection,
  env = process.env,
  socketFolders = SOCKET_FOLDERS,
}: FindServerOptions): Promise<DiscoveredServer | undefined> {
  const fromEnvironment = Object.entries(LIBPQ_VARIABLES).flatMap(([word, name]) => (env[name] ? [[word, env[name]]] : []))
  const words: ConnectionParams = {
    ...Object.fromEntries(fromEnvironment),
    ...(connection === undefined ? {} : parseConnection(connection)),
  }
  const host = words['host'] ?? words['hostaddr']
  const endpoints = host === undefined ? await findLocalEndpoints(socketFolders, words['port']) : [{}]
  const users = words['user'] === undefined ? [...new Set([systemUser(), 'postgres'])] : [words['user']]
  let refused: unknown
  for (const endpoint of endpoints) {
    for (const user of users) {
      const tried = { ...endpoint, ...words, user }
      try {
        return await inspectServer(tried)
      } catch (error) {
        if (!(error instanceof HoldfastError) || error.code !== 'SOURCE_UNREACHABLE') throw error
        const isRefusal = String(error.details?.['sqlstate'] ?? '').startsWith('28')
        // The socket file may be left over from a stopped server, so continue with the next candidate.
        if (!isRefusal && host === undefined) continue
        refused ??= isRefusal ? loginRefusedError(error, tried) : error
      }
    }
  }
  if (refused !== undefined) throw refused
  if (connection === undefined) return undefined
  throw new HoldfastError('SOURCE_UNREACHABLE', `No PostgreSQL server answers on this machine, and the connection names no host`, {
    object: 'connection',
    retryable: false,
    next: `name the host: ${INIT_EXAMPLE}`,
  })
}

/** In a container, the user may have no name, and `userInfo` throws. */
function systemUser(): string {
  try {
    return userInfo().username
  } catch {
    return 'postgres'
  }
}

/** An example command for error messages and hints. */
export const INIT_EXAMPLE = `holdfast init --connection 'postgres://USER:PASSWORD@HOST:5432/'`

/**
 * Returns the local sockets sorted by port, so that the default 5432 usually comes first, followed by the loopback address if it is open.
 */
async function findLocalEndpoints(folders: readonly string[], port: string | undefined): Promise<ConnectionParams[]> {
  const sockets: { host: string; port: string }[] = []
  for (const host of folders)
    for (const file of await readdir(host).catch(() => [])) {
      const found = /^\.s\.PGSQL\.(\d+)$/.exec(file)?.[1]
      if (found !== undefined && (port === undefined || port === found)) sockets.push({ host, port: found })
    }
  const loopback = { host: '127.0.0.1', port: port ?? '5432' }
  const isOpen = await isPortOpen(loopback)
  return [...sockets.toSorted((a, b) => Number(a.port) - Number(b.port)), ...(isOpen ? [loopback] : [])]
}

function isPortOpen({ host, port }: { host: string; port: string }): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = connect({ host, port: Number(port), timeout: 2_000 })
    const end = (open: boolean) => {
      socket.destroy()
      resolve(open)
    }
    socket
      .once('connect', () => end(true))
      .once('error', () => end(false))
      .once('timeout', () => end(false))
  })
}

/** For a socket, suggests a role named after the system user, because peer authentication needs no password. */
function loginRefusedError(error: HoldfastError, words: ConnectionParams): HoldfastError {
  const place = describeConnection(formatConnection(words))
  const onSocket = words['host']?.startsWith('/')
  const port = words['port'] ?? '5432'
  const role = `create role "${systemUser()}" login in role pg_read_all_data`
  const next = onSocket
    ? `create a role that may read everything, and run holdfast init again:\n  sudo -u postgres psql -p ${port} -c ${quoteShellArg(role)}\nor name another role: ${INIT_EXAMPLE}`
    : `correct user and password: ${INIT_EXAMPLE}`
  const why = error.message.replace(/^.*?: /, '')
  return new HoldfastError('SOURCE_UNREACHABLE', `The PostgreSQL server refuses the login of ${place}: ${why}`, {
    object: place,
    cause: error,
    retryable: false,
    next: `${next}\nto write a configuration without a server: holdfast init --no-connection`,
  })
}
