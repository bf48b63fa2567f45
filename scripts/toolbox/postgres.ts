/**
 * Runs local PostgreSQL clusters for the tests and the quickstart. Each has its own directory and is stopped by PID.
 */
import { appendFile, chmod, chown, mkdir, mkdtemp, readFile, rm } from 'node:fs/promises'
import { realpathSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import pg from 'pg'
import type { Command } from '../../src/util/process/command.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { initDataDir } from './postgres-template.ts'
import { POSTGRES_BIN, POSTGRES_PACKAGE } from './programs.ts'

export { POSTGRES_BIN }
/**
 * The OS user for PostgreSQL programs: `postgres` if this process is root, because PostgreSQL refuses to run as root.
 * Undefined means the current user.
 */
export const OS_USER = process.getuid?.() === 0 ? 'postgres' : undefined

/**
 * Versions that the toolbox can install in addition to the system's. `lookUpProgram('postgres-17')` shows whether a
 * version is installed.
 */
export type PostgresVersion = '15-security' | 14 | 16 | 17 | 18 | 19 | '17-extensions' | '18-extensions'

/**
 * Returns the bin directory of a PostgreSQL version, by default the version installed on the system.
 *
 * @throws TOOL_MISSING if the requested version is not installed.
 */
export function postgresBin(version?: PostgresVersion): string {
  return version === undefined ? POSTGRES_BIN : dirname(realpathSync(findProgram(`postgres-${version}`)))
}

export type StopMode = 'smart' | 'fast' | 'immediate'
export type Row = Record<string, unknown>

export interface ClusterOptions {
  /** PostgreSQL version. Defaults to the version installed on the system. */
  version?: PostgresVersion
  /** Directory for the data, sockets and log. Defaults to a temporary directory. */
  dir?: string
  address?: string
  port?: number
  /** postgresql.conf settings that override the defaults, like `{ archive_mode: 'on', fsync: 'on' }`. */
  settings?: Record<string, string>
  /** Additional initdb arguments, like `--wal-segsize=64`. */
  initdb?: string[]
  /** A database to create in addition to `postgres`. */
  dbname?: string
  /** If false, the cluster is initialized but not started. */
  start?: boolean
}

export interface Cluster {
  readonly dir: string
  readonly dataDir: string
  readonly binDir: string
  readonly address: string
  readonly port: number
  readonly user: string
  readonly socketDir: string
  readonly logFile: string
  /** PID of the postmaster while it runs as a child of this process. */
  readonly pid: number | undefined
  /** Returns a libpq key=value connection string, which contains no password. */
  connection(db?: string): string
  query(sql: string, db?: string): Promise<Row[]>
  start(): Promise<void>
  stop(mode?: StopMode): Promise<void>
  /** Copies the running cluster into `target` with `pg_basebackup`. The copy is owned by `OS_USER`. */
  basebackupTo(target: string, args?: string[]): Promise<void>
  /** Stops the cluster and removes its directory. Idempotent. */
  destroy(): Promise<void>
}

/** Returns the command for a PostgreSQL program, to be run as `OS_USER`. */
export function postgresCommand(
  program: string,
  args: string[],
  env: Record<string, string> = {},
  binDir = POSTGRES_BIN,
): Command {
  return { program: join(binDir, program), args, env, cwd: '/', user: OS_USER }
}

/**
 * Returns the command that runs PostgreSQL as a direct child process. The server receives SIGINT (fast shutdown) if its
 * parent dies.
 */
export function postmasterCommand(dataDir: string, binDir = POSTGRES_BIN, user = OS_USER): Command {
  return { program: 'setpriv', args: ['--pdeathsig', 'INT', join(binDir, 'postgres'), '-D', dataDir], cwd: '/', user }
}

/** Returns the UID and GID of `OS_USER`, or undefined if PostgreSQL runs as the current user. */
async function readOwnerIds(): Promise<{ uid: number; gid: number } | undefined> {
  if (OS_USER === undefined) return undefined
  const line = (await readFile('/etc/passwd', 'utf8')).split('\n').find((entry) => entry.startsWith(`${OS_USER}:`))
  if (!line) throw new Error(`no OS user ${OS_USER}: install ${POSTGRES_PACKAGE}`)
  const [, , uid, gid] = line.split(':')
  return { uid: Number(uid), gid: Number(gid) }
}

/** Creates a directory owned by `OS_USER`, and returns its path. */
export async function createPostgresDir(path: string, mode = 0o700): Promise<string> {
  await mkdir(path, { recursive: true })
  await chmod(path, mode)
  const owner = await readOwnerIds()
  if (owner) await chown(path, owner.uid, owner.gid)
  return path
}

/** Creates a temporary directory with mode 0755, so that `OS_USER` can traverse it. */
export async function createAccessibleTempDir(prefix: string): Promise<string> {
  const dir = await mkdtemp(join(tmpdir(), prefix))
  await chmod(dir, 0o755)
  return dir
}

const DEFAULTS = {
  shared_buffers: '16MB',
  max_connections: '60',
  dynamic_shared_memory_type: 'mmap',
  fsync: 'off',
  wal_level: 'replica',
  hot_standby: 'on',
  wal_log_hints: 'on',
  max_prepared_transactions: '10',
  max_wal_senders: '10',
  max_replication_slots: '10',
  wal_keep_size: '64MB',
  max_wal_size: '256MB',
  log_line_prefix: '%m [%p] ',
  log_connections: 'off',
  timezone: 'UTC',
}

/** Formats settings as postgresql.conf lines. They can be appended, because the last occurrence of a name wins. */
export function formatPostgresSettings(settings: Record<string, string>): string {
  return Object.entries(settings)
    .map(([key, value]) => `${key} = '${value.replaceAll("'", "''")}'\n`)
    .join('')
}

/** Runs SQL statements in a new session, and returns the rows of the last statement. */
export async function queryOnce(connection: pg.ClientConfig, sql: string): Promise<Row[]> {
  const client = new pg.Client({ ...connection, connectionTimeoutMillis: 10_000 })
  client.on('error', () => {})
  await client.connect()
  try {
    const result: unknown = await client.query(sql)
    const last = Array.isArray(result) ? result.at(-1) : result
    return (last as pg.QueryResult<Row>).rows ?? []
  } finally {
    await client.end().catch(() => {})
  }
}

/**
 * Initializes a cluster with data checksums and trust authentication on loopback. Starts it unless `options.start` is
 * false.
 */
export async function createCluster(options: ClusterOptions = {}): Promise<Cluster> {
  const binDir = postgresBin(options.version)
  const dir = options.dir ?? (await createAccessibleTempDir('holdfast-pg-'))
  await mkdir(dir, { recursive: true })
  await chmod(dir, 0o755)
  const dataDir = await createPostgresDir(join(dir, 'data'))
  const socketDir = await createPostgresDir(join(dir, 'socket'), 0o755)
  const initdbArgs = [
    '-U',
    'postgres',
    '-A',
    'trust',
    '-k',
    '-N',
    '-E',
    'UTF8',
    '--locale=C.UTF-8',
    ...(options.initdb ?? []),
  ]
  await initDataDir(dataDir, [binDir, ...initdbArgs], async (target) => {
    await run(postgresCommand('initdb', ['-D', target, ...initdbArgs], {}, binDir))
  })
  const address = options.address ?? '127.0.0.1'
  const port = options.port ?? (await freePort(address))
  await appendFile(
    join(dataDir, 'postgresql.conf'),
    formatPostgresSettings({
      ...DEFAULTS,
      listen_addresses: address,
      port: String(port),
      unix_socket_directories: socketDir,
      ...options.settings,
    }),
  )
  await appendFile(
    join(dataDir, 'pg_hba.conf'),
    'host all all 127.0.0.0/8 trust\nhost replication all 127.0.0.0/8 trust\n',
  )
  const cluster = openCluster({ dir, address, port, binDir })
  try {
    if (options.start ?? true) await cluster.start()
    if (options.dbname) await cluster.query(`create database "${options.dbname}"`)
  } catch (error) {
    await cluster.destroy()
    throw error
  }
  return cluster
}

interface ClusterLocation {
  dir: string
  address: string
  port: number
  binDir?: string
}

/**
 * Returns a handle for an existing cluster without starting it. `dir` must contain `data` and `socket`, configured for
 * the address and port.
 */
export function openCluster({ dir, address, port, binDir = POSTGRES_BIN }: ClusterLocation): Cluster {
  const dataDir = join(dir, 'data')
  const socketDir = join(dir, 'socket')
  const logFile = join(dir, 'postgres.log')
  const user = 'postgres'
  let daemon: Awaited<ReturnType<typeof startDaemon>> | undefined

  const query = (sql: string, database = 'postgres') => queryOnce({ host: address, port, user, database }, sql)

  async function start(): Promise<void> {
    if (daemon) return
    const started = await startDaemon(postmasterCommand(dataDir, binDir), { logFile })
    daemon = started
    let exit: number | null | undefined
    void started.exited.then((code) => {
      exit = code
      if (daemon === started) daemon = undefined
    })
    await until(
      async () => {
        if (exit !== undefined) throw new Error(`postgres exited ${exit}: ${await logTail(logFile)}`)
        return query('select 1').catch(() => false as const)
      },
      { timeoutMs: 60_000, label: `postgres on ${address}:${port}` },
    )
  }

  async function stop(mode: StopMode = 'fast'): Promise<void> {
    const running = daemon
    if (!running) return
    process.kill(running.pid, { smart: 'SIGTERM', fast: 'SIGINT', immediate: 'SIGQUIT' }[mode] as NodeJS.Signals)
    await until(() => daemon !== running, { timeoutMs: 60_000, label: `postgres ${running.pid} to stop` })
  }

  return {
    dir,
    dataDir,
    binDir,
    address,
    port,
    user,
    socketDir,
    logFile,
    get pid() {
      return daemon?.pid
    },
    connection: (db = 'postgres') => `host=${address} port=${port} user=${user} dbname=${db}`,
    query,
    start,
    stop,
    async basebackupTo(target, args = []) {
      await createPostgresDir(target)
      const from = ['-h', address, '-p', String(port), '-U', user, '-c', 'fast', '-X', 'stream', '--no-sync']
      await run(postgresCommand('pg_basebackup', ['-D', target, ...from, ...args], {}, binDir))
    },
    async destroy() {
      await stop('immediate')
      await rm(dir, { recursive: true, force: true, maxRetries: 5 })
    },
  }
}

/** Returns the last lines of a log file for error messages, or an empty string if it is unreadable. */
export async function logTail(file: string, lines = 8): Promise<string> {
  const text = await readFile(file, 'utf8').catch(() => '')
  return text.trimEnd().split('\n').slice(-lines).join('\n')
}
