/** Finds the PostgreSQL server for `init` and lists the databases to back up. Uses short, read-only sessions. */
import { readdir } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { mergePostgresLogin } from '../../config/restore-credentials.ts'
import { errors, type HoldfastError, hasErrorCode } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import {
  type Client,
  type ConnectionParams,
  describeConnection,
  formatConnection,
  parseConnection,
  queryRow,
  queryRows,
  withClient,
} from '../../postgres/connection/client.ts'
import { addEnvironmentParameters } from '../../postgres/connection/connection-parameters.ts'
import { OWN_DATABASE } from '../../postgres/server/list-databases.ts'
import { detectProvider, type Provider } from '../../postgres/server/providers.ts'
import { probeListener } from '../../util/concurrency/wait.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'

interface FindServerOptions {
  /** A libpq connection string: `postgres://…` or `host=… user=…`. */
  connection?: string
  env?: NodeJS.ProcessEnv
  /** Directories to search for PostgreSQL sockets. */
  socketFolders?: readonly string[]
}

const SOCKET_FOLDERS = ['/var/run/postgresql', '/tmp']

/**
 * Finds a PostgreSQL server and lists its databases. Uses the server named by `connection` or by the libpq environment
 * variables, and otherwise searches this machine.
 *
 * @returns Undefined if no server was named and none runs locally.
 * @throws CONFIG_INVALID if a libpq environment variable is not supported.
 * @throws SOURCE_UNREACHABLE if the named server is unreachable, or if a server rejects the login and no other login
 *   succeeds.
 */
export async function findServer(options: FindServerOptions): Promise<DiscoveredServer | undefined> {
  const { connection, env = process.env, socketFolders = SOCKET_FOLDERS } = options
  const params = addEnvironmentParameters(connection === undefined ? {} : parseConnection(connection), env)
  const host = params['host'] ?? params['hostaddr']
  const endpoints = host === undefined ? await findLocalEndpoints(socketFolders, params['port']) : [{}]
  const users = params['user'] === undefined ? [...new Set([systemUser(), 'postgres'])] : [params['user']]
  let refused: unknown
  for (const endpoint of endpoints) {
    for (const user of users) {
      const candidate = { ...endpoint, ...params, user }
      try {
        return await inspectServer(candidate)
      } catch (error) {
        if (!hasErrorCode(error, 'SOURCE_UNREACHABLE')) throw error
        // The socket file may be left over from a stopped server, so continue with the next candidate.
        if (error.retryable && host === undefined) continue
        refused ??= String(error.details['sqlstate']).startsWith('28') ? loginRefusedError(error, candidate) : error
      }
    }
  }
  if (refused !== undefined) throw refused
  if (connection === undefined) return undefined
  throw errors.sourceUnreachable(`No PostgreSQL server answers on this machine, and the connection names no host`, {
    object: 'connection',
    retryable: false,
    next: `name the host: ${INIT_EXAMPLE}`,
  })
}

/**
 * Returns the name of the operating system user, or `postgres` if the user has no name, which can happen in a
 * container.
 */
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
 * Returns the addresses of the PostgreSQL servers on this machine: Unix sockets sorted by port, then the loopback
 * address if its port is open.
 */
async function findLocalEndpoints(folders: readonly string[], port: string | undefined): Promise<ConnectionParams[]> {
  const sockets: { host: string; port: string }[] = []
  for (const host of folders)
    for (const file of await readdir(host).catch(() => [])) {
      const found = /^\.s\.PGSQL\.(\d+)$/.exec(file)?.[1]
      if (found !== undefined && (port === undefined || port === found)) sockets.push({ host, port: found })
    }
  const loopback = { host: '127.0.0.1', port: port ?? '5432' }
  const isCandidate = (await probeListener(loopback.host, Number(loopback.port))) !== 'no'
  return [...sockets.toSorted((a, b) => Number(a.port) - Number(b.port)), ...(isCandidate ? [loopback] : [])]
}

/**
 * Creates the error for a rejected login. For a Unix socket, the error suggests creating a role named after the
 * operating system user, because peer authentication needs no password.
 */
function loginRefusedError(error: HoldfastError, params: ConnectionParams): HoldfastError {
  const address = describeConnection(formatConnection(params))
  const onSocket = params['host']?.startsWith('/')
  const port = params['port'] ?? '5432'
  const role = `create role "${systemUser()}" login bypassrls in role pg_read_all_data, pg_read_all_settings`
  const next = onSocket
    ? `create a role that may read everything, and run holdfast init again:\n  sudo -u postgres psql -p ${port} -c ${quoteShellArg(role)}\nor name another role: ${INIT_EXAMPLE}`
    : error.next
  const reason = error.details['problem'] ?? error.message
  return errors.sourceUnreachable(`The PostgreSQL server refuses the login of ${address}: ${reason}`, {
    object: address,
    cause: error,
    retryable: false,
    next: `${next}\nto write a configuration without a server: holdfast init --no-connection`,
  })
}

export interface DiscoveredDatabase {
  name: string
  /** The size of the database in bytes. Absent if the role may not connect to the database. */
  bytes?: number
  /** The reason why the database is not backed up, if any. */
  leftOut?: string
  /** True if the database is left out only because the role cannot read it. */
  isUnreadable?: true
}

/** A PostgreSQL server and its databases, as `init` inspected them. */
export interface DiscoveredServer {
  /** The server address as `user@host:port`, without a password. */
  address: string
  version: string
  /** The name of the provider, if the server is managed. */
  provider?: string
  databases: DiscoveredDatabase[]
  canCreateDatabases?: boolean
  /** True if the connected role is a superuser. Only a superuser can back up role passwords. */
  superuser: boolean
  /** Warnings about data that backups will not contain, with the remedy if one exists. */
  warnings: Warning[]
  /** The connection parameters, including the password and excluding the database name. */
  params: ConnectionParams
  /** The parameters of the login for restores that differ from `params`, and always its user and password. */
  restoreLogin?: ConnectionParams
}

/**
 * Tests a login for restores, and returns the server with that login. Adds a warning if the role cannot create
 * databases.
 *
 * @throws CONFIG_INVALID if the connection string is invalid or names another server.
 * @throws SOURCE_UNREACHABLE if the login fails.
 */
export async function addRestoreLogin(server: DiscoveredServer, connection: string): Promise<DiscoveredServer> {
  const dbname = server.databases.find(({ leftOut }) => leftOut === undefined)?.name ?? 'postgres'
  // One login serves all databases, so a database name in it is ignored.
  const login = formatConnection(parseConnection(connection), { dbname })
  const { dbname: _, ...params } = mergePostgresLogin({ ...server.params, dbname }, login, '--restore-connection')
  const { role, canCreateDatabases } = await withReadOnlySession(params, dbname, (client) =>
    queryRow<ServerFacts>(client, SERVER_FACTS_QUERY),
  )
  const own = Object.entries(params).filter(
    ([key, value]) => key === 'user' || key === 'password' || server.params[key] !== value,
  )
  const warnings = canCreateDatabases
    ? []
    : toWarnings(
        'privileges',
        `${role} lacks CREATEDB: it can copy back its own tables, but cannot restore a database in place`,
      )
  return { ...server, restoreLogin: Object.fromEntries(own), warnings: [...server.warnings, ...warnings] }
}

interface ServerFacts {
  version: string
  standby: boolean
  role: string
  superuser: boolean
  canCreateDatabases: boolean
  readsAll: boolean
  provider?: Provider
}
interface DatabaseRow {
  name: string
  current: boolean
  /** True if the role owns the database. An owner is assumed to have read access. */
  own: boolean
  mayConnect: boolean
  bytes: string | null
}

/**
 * Reads the version and the databases of a server.
 *
 * @throws SOURCE_UNREACHABLE if the connection fails.
 * @throws NOT_FOUND if the role can back up no database.
 */
async function inspectServer(params: ConnectionParams): Promise<DiscoveredServer> {
  const { dbname: named, ...server } = params
  const address = describeConnection(formatConnection(server)).replace(/\/$/, '')
  const { facts, rows, contents } = await withReadOnlySession(server, named ?? 'postgres', async (client) => ({
    facts: { ...(await queryRow<ServerFacts>(client, SERVER_FACTS_QUERY)), provider: await detectProvider(client) },
    rows: await queryRows<DatabaseRow>(client, DATABASES_QUERY),
    contents: await inspectRelations(client),
  }))
  // The `postgres` database exists on every server and is usually empty.
  const postgresIsEmpty = (named ?? 'postgres') === 'postgres' ? contents.empty : await isPostgresDatabaseEmpty(server)
  const databases: DiscoveredDatabase[] = []
  for (const row of rows) {
    const skipped = reasonToSkip(row, facts, postgresIsEmpty)
    const leftOut =
      skipped ??
      findMissingPrivilege(row, facts) ??
      (row.current ? undefined : await findLoginRefusal(server, row.name))
    const isUnreadable = leftOut !== skipped || undefined
    databases.push({ name: row.name, bytes: row.bytes === null ? undefined : Number(row.bytes), leftOut, isUnreadable })
  }
  if (databases.every(({ leftOut }) => leftOut !== undefined)) throw noDatabaseError(address, databases, facts)
  const warnings = listServerWarnings(facts, contents.unreadable)
  const { version, provider, superuser, canCreateDatabases } = facts
  return {
    address,
    version,
    provider: provider?.name,
    databases,
    params: server,
    superuser,
    canCreateDatabases,
    warnings,
  }
}

/**
 * Returns the reason if a database refuses the login permanently. The CONNECT privilege does not show the rules of
 * pg_hba.conf or a pooler.
 */
async function findLoginRefusal(server: ConnectionParams, dbname: string): Promise<string | undefined> {
  try {
    return await withReadOnlySession(server, dbname, async () => undefined)
  } catch (error) {
    if (!hasErrorCode(error, 'SOURCE_UNREACHABLE', 'SOURCE_UNFIT')) throw error
    return error.retryable ? undefined : error.message
  }
}

async function withReadOnlySession<T>(
  server: ConnectionParams,
  dbname: string,
  use: (client: Client) => Promise<T>,
): Promise<T> {
  return withClient(
    formatConnection(server, { dbname }),
    { applicationName: 'holdfast init', timeoutMs: 10_000 },
    async (client) => {
      await client.query(
        `set default_transaction_read_only = on; set statement_timeout = '10s'; set lock_timeout = '1s'`,
      )
      return use(client)
    },
  )
}

const SERVER_FACTS_QUERY = `
    select split_part(current_setting('server_version'), ' ', 1) as version, pg_is_in_recovery() as standby, current_user::text as role,
      current_setting('is_superuser') = 'on' as superuser,
      (select rolsuper or rolcreatedb from pg_roles where rolname = current_user) as "canCreateDatabases",
      exists (select from pg_roles where rolname = current_user and rolsuper)
        or exists (select from pg_roles where rolname = 'pg_read_all_data' and pg_has_role(oid, 'usage')) as "readsAll"`

const DATABASES_QUERY = `
    select datname::text as name, datname = current_database() as current, pg_has_role(datdba, 'usage') as own,
      has_database_privilege(oid, 'connect') as "mayConnect",
      case when has_database_privilege(oid, 'connect') then pg_database_size(oid)::text end as bytes
    from pg_database where datallowconn and not datistemplate and datconnlimit <> -2 order by 1`

/** Reports whether the connected database is empty, and which of its tables and sequences the role cannot read. */
async function inspectRelations(client: Client): Promise<{ empty: boolean; unreadable: string[] }> {
  const { rows } = await client.query<{ name: string; readable: boolean }>(`
    select format('%I.%I', nspname, relname) as name, has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select') as readable
    from pg_class c join pg_namespace n on n.oid = relnamespace
    where relkind in ('r', 'p', 'm', 'S') and nspname !~ '^pg_' and nspname <> 'information_schema'`)
  return { empty: rows.length === 0, unreadable: rows.filter(({ readable }) => !readable).map(({ name }) => name) }
}

/** Returns true if the `postgres` database has no user tables or sequences, or cannot be inspected. */
export async function isPostgresDatabaseEmpty(server: ConnectionParams): Promise<boolean> {
  // If the role cannot connect, the database is excluded anyway.
  return withReadOnlySession(server, 'postgres', inspectRelations).then(
    ({ empty }) => empty,
    () => true,
  )
}

function reasonToSkip({ name }: DatabaseRow, { provider }: ServerFacts, postgresIsEmpty: boolean): string | undefined {
  if (provider?.databases.includes(name)) return `it belongs to ${provider.name}`
  if (OWN_DATABASE.test(name)) return 'a restore or drill of Holdfast has created it'
  return name === 'postgres' && postgresIsEmpty ? 'it is empty' : undefined
}

function findMissingPrivilege(
  { current, own, mayConnect }: DatabaseRow,
  { role, readsAll }: ServerFacts,
): string | undefined {
  if (!mayConnect) return `${role} may not connect to it`
  return readsAll || own || current ? undefined : `${role} may not read everything in it`
}

const grantReadStatement = ({ role, provider }: ServerFacts) =>
  `${provider ? 'the administrator' : 'a superuser'}: grant pg_read_all_data to ${quoteIdentifier(role)}`

function listServerWarnings(facts: ServerFacts, unreadable: string[]): Warning[] {
  const { standby, role } = facts
  const warnings = standby
    ? toWarnings('left-out', 'The server is a standby. Its backups have no rows of unlogged tables')
    : []
  const tables = `${unreadable.slice(0, 5).join(', ')}${unreadable.length > 5 ? ', …' : ''}`
  if (unreadable.length > 0)
    warnings.push({ id: 'privileges', message: `${role} may not read ${tables}. As ${grantReadStatement(facts)}` })
  return warnings
}

function noDatabaseError(address: string, databases: DiscoveredDatabase[], facts: ServerFacts): HoldfastError {
  const found = databases.map(({ name, leftOut }) => `${name}: ${leftOut}`).join('; ')
  return errors.notFound(`${address} has no database to back up (${found || 'it has none at all'})`, {
    object: address,
    next: facts.readsAll
      ? 'create a database, or name another server with --connection'
      : `as ${grantReadStatement(facts)}; then run holdfast init again`,
  })
}
