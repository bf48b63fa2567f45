/**
 * Creates a local failover group: a primary on 127.0.0.2 and a streaming standby on 127.0.0.3, each under a supervisor.
 */
import { appendFile, chmod, mkdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { FailoverGroupConfig, SiteConfig } from '../../src/config/schema.ts'
import { stopProcessesIn } from '../../src/util/process/find-processes.ts'
import { readPidFile, removeSharedMemory } from '../../src/failover/fence/stop-server.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { freePortOn } from './ports.ts'
import {
  createCluster,
  OS_USER,
  postgresBin,
  createPostgresDir,
  type PostgresVersion,
  queryOnce,
  createAccessibleTempDir,
  type Row,
  formatPostgresSettings,
} from './postgres.ts'
import {
  type SupervisorReply,
  sendSupervisorCommand,
  controlSocketPath,
  type SupervisorVerb,
} from './supervisor-client.ts'

const SUPERVISOR = fileURLToPath(new URL('./supervisor.ts', import.meta.url))

/**
 * The `synchronous_standby_names` of a synchronous pair. It names both sites, so the same value works in both
 * directions.
 */
export const SYNCHRONOUS_STANDBY_NAMES = 'ANY 1 (east, west)'

export interface PairOptions {
  /** PostgreSQL version. Defaults to the version installed on the system. */
  version?: PostgresVersion
  dir?: string
  port?: number
  /** postgresql.conf settings for both sites. They override the defaults of `createCluster`. */
  settings?: Record<string, string>
  dbname?: string
  slot?: string
  /** Delay before a supervisor restarts a postmaster that exited. */
  restartSeconds?: number
  /** If true, commits wait for the standby: both sites get `SYNCHRONOUS_STANDBY_NAMES` in postgresql.conf. */
  synchronous?: boolean
}

export interface PairSite {
  readonly name: string
  readonly dir: string
  /** The entry for `failoverGroups.<group>.sites.<name>` in holdfast.yaml. */
  readonly config: SiteConfig
  readonly logFile: string
  readonly supervisorPid: number
  connection(db?: string): string
  query(sql: string, db?: string): Promise<Row[]>
  /** Sends a command directly to the socket of the site's supervisor. */
  supervise(verb: SupervisorVerb): Promise<SupervisorReply>
}

export interface Pair {
  readonly dir: string
  readonly port: number
  readonly slot: string
  readonly database: FailoverGroupConfig['database']
  readonly primary: PairSite
  readonly standby: PairSite
  destroy(): Promise<void>
}

/** Creates and starts both sites. Resolves once the standby streams from the primary. */
export async function createPair(options: PairOptions = {}): Promise<Pair> {
  const dir = options.dir ?? (await createAccessibleTempDir('holdfast-pair-'))
  const addresses = { east: '127.0.0.2', west: '127.0.0.3' }
  const port = options.port ?? (await freePortOn(Object.values(addresses)))
  const slot = options.slot ?? 'holdfast_west'
  const dbname = options.dbname ?? 'postgres'
  const supervised: (PairSite & { end(): Promise<void> })[] = []
  const destroy = async () => {
    for (const site of supervised.splice(0)) await site.end()
    await rm(dir, { recursive: true, force: true, maxRetries: 5 })
  }
  try {
    const seed = await createCluster({
      version: options.version,
      dir: join(dir, 'east'),
      address: addresses.east,
      port,
      settings: { cluster_name: 'east', wal_retrieve_retry_interval: '500ms', ...options.settings },
    })
    try {
      if (dbname !== 'postgres') await seed.query(`create database "${dbname}"`)
      await seed.query(replicationSetupSql(slot))
      await createPostgresDir(join(dir, 'west'), 0o755)
      await seed.basebackupTo(join(dir, 'west', 'data'), ['-R', '-S', slot])
      await configureStandby(join(dir, 'west'), addresses, port, slot)
    } finally {
      await seed.stop()
    }
    for (const name of ['east', 'west'] as const) {
      // Set only now, because the commits above would have waited for a standby.
      if (options.synchronous)
        await appendFile(
          join(dir, name, 'data', 'postgresql.conf'),
          formatPostgresSettings({ synchronous_standby_names: SYNCHRONOUS_STANDBY_NAMES }),
        )
      supervised.push(await superviseSite(name, join(dir, name), addresses[name], port, dbname, options))
    }
    const [primary, standby] = supervised
    if (!primary || !standby) throw new Error('expected two sites in the failover group')
    for (const site of [primary, standby]) {
      const answer = await site.supervise('start')
      if (answer.exitCode !== 0) throw new Error(`site ${site.name}: ${answer.message}`)
    }
    await awaitStreaming(primary)
    const database = { user: 'postgres', dbname, replicationUser: 'repl', slot, canary: true, sslmode: 'prefer' }
    return { dir, port, slot, database, primary, standby, destroy }
  } catch (error) {
    await destroy()
    throw error
  }
}

/**
 * Returns SQL that creates the standby's replication slot, and the role `repl` with the minimum privileges for
 * streaming and `pg_rewind`.
 */
function replicationSetupSql(slot: string): string {
  const functions = [
    'pg_ls_dir(text, boolean, boolean)',
    'pg_stat_file(text, boolean)',
    'pg_read_binary_file(text)',
    'pg_read_binary_file(text, bigint, bigint, boolean)',
  ]
  return [
    'create role repl login replication',
    ...functions.map((name) => `grant execute on function pg_catalog.${name} to repl`),
    `select pg_create_physical_replication_slot('${slot}', true)`,
  ].join('; ')
}

async function configureStandby(
  dir: string,
  addresses: { east: string; west: string },
  port: number,
  slot: string,
): Promise<void> {
  await createPostgresDir(join(dir, 'socket'), 0o755)
  await appendFile(
    join(dir, 'data', 'postgresql.conf'),
    formatPostgresSettings({
      listen_addresses: addresses.west,
      unix_socket_directories: join(dir, 'socket'),
      cluster_name: 'west',
    }),
  )
  const primary = `host=${addresses.east} port=${port} user=repl application_name=west`
  await writeFile(
    join(dir, 'data', 'postgresql.auto.conf'),
    formatPostgresSettings({ primary_conninfo: primary, primary_slot_name: slot }),
  )
}

async function superviseSite(
  name: string,
  dir: string,
  address: string,
  port: number,
  dbname: string,
  options: PairOptions,
) {
  const binDir = postgresBin(options.version)
  const dataDir = join(dir, 'data')
  await mkdir(dir, { recursive: true })
  await chmod(dir, 0o755)
  await writeFile(
    join(dir, 'site.json'),
    JSON.stringify({ dataDir, binDir, restartSeconds: options.restartSeconds ?? 2 }),
  )
  const daemon = await startDaemon(
    { program: 'setpriv', args: ['--pdeathsig', 'TERM', process.execPath, SUPERVISOR, 'run', dir], cwd: '/' },
    { logFile: join(dir, 'supervisor.log') },
  )
  await until(() => sendSupervisorCommand(dir, 'status').catch(() => false as const), {
    timeoutMs: 30_000,
    label: `the supervisor at ${controlSocketPath(dir)}`,
  })
  const command = (verb: SupervisorVerb) => [process.execPath, SUPERVISOR, verb, dir]
  const config: SiteConfig = {
    host: name,
    address,
    port,
    dataDir,
    binDir,
    osUser: OS_USER,
    supervisor: { start: command('start'), stop: command('stop'), mask: command('mask'), unmask: command('unmask') },
  }
  return {
    name,
    dir,
    config,
    logFile: join(dir, 'postgres.log'),
    supervisorPid: daemon.pid,
    connection: (db = dbname) => `host=${address} port=${port} user=postgres dbname=${db}`,
    query: (sql: string, db = dbname) => queryOnce({ host: address, port, user: 'postgres', database: db }, sql),
    supervise: (verb: SupervisorVerb) => sendSupervisorCommand(dir, verb),
    async end() {
      await daemon.stop({ graceMs: 20_000 })
      await removePostmasterLeftovers(dataDir)
    },
  }
}

/** Removes the backends and the shared memory segment that outlive a killed postmaster. */
async function removePostmasterLeftovers(dataDir: string): Promise<void> {
  const segment = (await readPidFile({ dataDir }))?.segment
  await stopProcessesIn(dataDir, 2_000)
  if (segment) await removeSharedMemory(segment)
}

/** Waits up to a minute until a standby streams from the site. */
export async function awaitStreaming(site: PairSite): Promise<void> {
  await until(
    async () => {
      const rows = await site.query("select 1 from pg_stat_replication where state = 'streaming'").catch(() => [])
      return rows.length > 0
    },
    { timeoutMs: 60_000, label: `a standby to stream from ${site.name}` },
  )
}
