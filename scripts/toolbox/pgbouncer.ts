/**
 * Starts a local PgBouncer in transaction mode, which can resolve its database's host name through the toolbox's DNS
 * server.
 */
import { realpathSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { createPostgresDir, OS_USER, queryOnce, type Row } from './postgres.ts'
import { createServerDir, type Server, startServer } from './server.ts'

const ADDRESS = '127.0.0.1'
const USER = 'postgres'

export interface PgBouncerOptions {
  /** The pooled database, which has the same name in PgBouncer. `host` is an address, or a name that `dns` resolves. */
  database: { host: string; port: number; dbname: string }
  /** The name server (`address:port`) to use instead of the system's. */
  dns?: string
  /** Directory for the configuration and the log. Defaults to a temporary directory that `stop()` removes. */
  dir?: string
  port?: number
  /**
   * Password of the user `postgres`, for clients and the admin console. By default PgBouncer requires no
   * authentication.
   */
  password?: string
  /** Further users without a password. If there are any, PgBouncer also routes all other databases of the server. */
  users?: string[]
  /** Settings for the section `[pgbouncer]` that override the defaults, like `{ dns_max_ttl: '15' }`. */
  settings?: Record<string, string>
}

export interface PgBouncer extends Server {
  address: string
  port: number
  logFile: string
  /**
   * Returns a libpq key=value connection string without the password. The database `pgbouncer` is the admin console.
   */
  connection(db?: string): string
  /** Runs SQL through the pooler, in a new client session. */
  query(sql: string): Promise<Row[]>
  /** Runs a command in the admin console, like `PAUSE shop` or `SHOW DATABASES`. */
  admin(command: string): Promise<Row[]>
}

/** Starts PgBouncer, and resolves once its admin console answers. The database does not have to be running. */
export async function startPgBouncer(options: PgBouncerOptions): Promise<PgBouncer> {
  const port = options.port ?? (await freePort(ADDRESS))
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-pgbouncer-')
  const configFile = await writeConfigFiles(await createPostgresDir(dir), port, options)
  const logFile = join(dir, 'pgbouncer.log')
  const { dbname } = options.database
  const login = { host: ADDRESS, port, user: USER, password: options.password }
  const admin = (command: string) => queryOnce({ ...login, database: 'pgbouncer' }, command)
  const server = await startServer({
    what: `PgBouncer on ${ADDRESS}:${port}`,
    // PgBouncer refuses to run as root, and OS_USER cannot follow the link in root's cache directory.
    command: { program: realpathSync(findProgram('pgbouncer')), args: [configFile], cwd: dir, user: OS_USER },
    logFile,
    isReady: () => admin('SHOW VERSION').then(Boolean, () => false),
    cleanUp: remove,
  })
  return {
    address: ADDRESS,
    port,
    logFile,
    connection: (db = dbname) => `host=${ADDRESS} port=${port} user=${USER} dbname=${db}`,
    query: (sql) => queryOnce({ ...login, database: dbname }, sql),
    admin,
    pid: server.pid,
    async stop() {
      // After SIGTERM, PgBouncer waits for its clients to disconnect. SHUTDOWN exits immediately, without a reply.
      await admin('SHUTDOWN').catch(() => {})
      await server.stop()
    },
  }
}

async function writeConfigFiles(
  dir: string,
  port: number,
  { database, dns, password, users = [], settings }: PgBouncerOptions,
): Promise<string> {
  const [usersFile, resolverFile, configFile] = [
    join(dir, 'users.txt'),
    join(dir, 'resolv.conf'),
    join(dir, 'pgbouncer.ini'),
  ]
  await writeFile(usersFile, `"${USER}" "${password ?? ''}"\n${users.map((user) => `"${user}" ""\n`).join('')}`)
  if (dns) await writeFile(resolverFile, `nameserver ${dns}\n`)
  const values = {
    listen_addr: ADDRESS,
    listen_port: port,
    unix_socket_dir: '',
    auth_type: password ? 'scram-sha-256' : 'trust',
    auth_file: usersFile,
    admin_users: USER,
    pool_mode: 'transaction',
    // PgBouncer ignores the TTL of a record. The defaults of these three settings are 15 seconds, which would prolong
    // every failover.
    dns_max_ttl: 1,
    dns_nxdomain_ttl: 1,
    server_login_retry: 1,
    ...(dns && { resolv_conf: resolverFile }),
    ...settings,
  }
  const lines = [
    '[databases]',
    `${database.dbname} = host=${database.host} port=${database.port}`,
    ...(users.length > 0 ? [`* = host=${database.host} port=${database.port}`] : []),
    '[pgbouncer]',
    ...Object.entries(values).map(([name, value]) => `${name} = ${value}`),
  ]
  await writeFile(configFile, `${lines.join('\n')}\n`)
  return configFile
}
