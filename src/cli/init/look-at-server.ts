/** What a PostgreSQL server holds that is worth a backup. Reads only, in one short session at a time. */
import { HoldfastError } from '../../core/errors.ts'
import {
  type Client,
  type ConnectionParams,
  describeConnection,
  formatConnection,
  withClient,
} from '../../drivers/postgres-common/connect.ts'
import { quoteIdentifier } from '../../drivers/postgres-common/sql.ts'

export interface DiscoveredDatabase {
  name: string
  /** Absent if the role may not connect to the database. */
  bytes?: number
  /** The reason why the database is not backed up, if any. */
  leftOut?: string
}

/** A PostgreSQL server and its databases, as `init` inspected them. */
export interface DiscoveredServer {
  /** `user@host:port`, without a password. */
  place: string
  version: string
  databases: DiscoveredDatabase[]
  /** Only a superuser can back up role passwords. */
  superuser: boolean
  /** Data that backups will miss, with the remedy. */
  warnings: string[]
  /** The connection parameters, including the password and excluding the database name. */
  words: ConnectionParams
}

interface ServerFacts {
  version: string
  replica: boolean
  role: string
  superuser: boolean
  readsAll: boolean
}
interface DatabaseRow {
  name: string
  current: boolean
  /** True if the role owns the database. It is then assumed to have read access. */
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
export async function inspectServer(words: ConnectionParams): Promise<DiscoveredServer> {
  const { dbname: named, ...server } = words
  const place = describeConnection(formatConnection(server)).replace(/\/$/, '')
  const { facts, rows, contents } = await withReadOnlySession(server, named ?? 'postgres', async (client) => ({
    facts: await readServerFacts(client),
    rows: await listDatabases(client),
    contents: await inspectRelations(client),
  }))
  // The `postgres` database exists on every server and is usually empty.
  const postgresIsEmpty = (named ?? 'postgres') === 'postgres' ? contents.empty : await isPostgresDatabaseEmpty(server)
  const databases = rows.map((row): DiscoveredDatabase => {
    const leftOut = reasonToLeaveOut(row, facts, postgresIsEmpty)
    return { name: row.name, ...(row.bytes !== null && { bytes: Number(row.bytes) }), ...(leftOut && { leftOut }) }
  })
  if (databases.every(({ leftOut }) => leftOut !== undefined)) throw noDatabaseError(place, databases, facts)
  return {
    place,
    version: facts.version,
    databases,
    words: server,
    superuser: facts.superuser,
    warnings: listServerWarnings(facts, contents.unreadable),
  }
}

async function withReadOnlySession<T>(server: ConnectionParams, dbname: string, use: (client: Client) => Promise<T>): Promise<T> {
  return withClient(formatConnection(server, { dbname }), { applicationName: 'holdfast init', timeoutMs: 10_000 }, async (client) => {
    await client.query(`set default_transaction_read_only = on; set statement_timeout = '10s'; set lock_timeout = '1s'`)
    return use(client)
  })
}

async function readServerFacts(client: Client): Promise<ServerFacts> {
  const { rows } = await client.query<ServerFacts>(`
    select split_part(current_setting('server_version'), ' ', 1) as version, pg_is_in_recovery() as replica, current_user::text as role,
      current_setting('is_superuser') = 'on' as superuser,
      exists (select from pg_roles where rolname = current_user and rolsuper)
        or exists (select from pg_roles where rolname = 'pg_read_all_data' and pg_has_role(oid, 'usage')) as "readsAll"`)
  return rows[0] as ServerFacts
}

async function listDatabases(client: Client): Promise<DatabaseRow[]> {
  const { rows } = await client.query<DatabaseRow>(`
    select datname::text as name, datname = current_database() as current, pg_has_role(datdba, 'usage') as own,
      has_database_privilege(oid, 'connect') as "mayConnect",
      case when has_database_privilege(oid, 'connect') then pg_database_size(oid)::text end as bytes
    from pg_database where datallowconn and not datistemplate and datconnlimit <> -2 order by 1`)
  return rows
}

/** Inspects the tables and sequences of the session's database. */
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

function reasonToLeaveOut(
  { name, current, own, mayConnect }: DatabaseRow,
  { role, readsAll }: ServerFacts,
  postgresIsEmpty: boolean,
): string | undefined {
  if (!mayConnect) return `${role} may not connect to it`
  if (name === 'postgres' && postgresIsEmpty) return 'it is empty'
  // The configuration syntax cannot escape this sequence.
  if (name.includes('$' + '{')) return 'its name looks like a reference to a secret'
  return readsAll || own || current ? undefined : `${role} may not read everything in it`
}

const grantReadStatement = (role: string) => `grant pg_read_all_data to ${quoteIdentifier(role)}`

function listServerWarnings({ replica, role }: ServerFacts, unreadable: string[]): string[] {
  return [
    ...(replica ? ['The server is a replica. Its backups have no rows of unlogged tables'] : []),
    ...(unreadable.length > 0
      ? [
          `${role} may not read ${unreadable.slice(0, 5).join(', ')}${unreadable.length > 5 ? ', …' : ''}. As a superuser: ${grantReadStatement(role)}`,
        ]
      : []),
  ]
}

function noDatabaseError(place: string, databases: DiscoveredDatabase[], { role, readsAll }: ServerFacts): HoldfastError {
  const found = databases.map(({ name, leftOut }) => `${name}: ${leftOut}`).join('; ')
  return new HoldfastError('NOT_FOUND', `${place} has no database to back up (${found || 'it has none at all'})`, {
    object: place,
    next: readsAll
      ? 'create a database, or name another server with --connection'
      : `as a superuser: ${grantReadStatement(role)}; then run holdfast init again`,
  })
}
