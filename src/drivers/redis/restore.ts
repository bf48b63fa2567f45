/** Restores an RDB file or selected graphs to a scratch server, and manages the lifecycle of scratch servers. */
import { readFile, statfs, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { processesIn, stopProcessesIn } from '../../process/find-processes.ts'
import { run, startDaemon } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { createMarkedDir, linkShortPath, removeMarkedDir, requireMarkedDir, shortPath } from '../kit/scratch-dir.ts'
import type { DriverRestoreOptions, RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RedisSourceConfig } from './config.ts'
import { type RedisClient, readInfo, withSocket } from './client.ts'
import { importGraph } from './graph-export.ts'
import { selectGraphs } from './manifest.ts'

export interface RedisRestoreOptions {
  dir: string
  /** True if the instance is restored for use. A failed start then fails the restore instead of being left to verification. */
  promote?: boolean
  choice?: DriverRestoreOptions
}

export async function restoreScratch(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, promote = false, choice = {} }: RedisRestoreOptions,
): Promise<RestoreOutput> {
  await makeScratch(dir)
  try {
    const scratch = { config, dir, databases: getDatabaseCount(manifest), signal: context.signal }
    if (choice.parts) await startWithGraphs({ ...scratch, writable: true }, context, manifest, source, choice)
    else {
      await downloadRdb(manifest, source, dir, context)
      await startScratch(scratch).catch((error: unknown) => {
        // Verification reports a server that cannot load the file.
        if (promote || context.signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') throw error
      })
    }
    const socket = socketPath(dir)
    return {
      target: {
        kind: 'scratch',
        dir,
        connection: `unix://${socket}`,
        database: manifest.source,
        connect: `${quoteShellArg(config.programs.cli)} -s ${quoteShellArg(socket)}`,
      },
      bytes: manifest.sizeBytes,
    }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/**
 * Downloads the recovery point's RDB file into a scratch directory.
 * @throws SPACE_SHORT if it does not fit.
 */
export async function downloadRdb(manifest: Manifest, source: ArtifactSource, dir: string, context: DriverContext): Promise<void> {
  const { bavail, bsize } = await statfs(dir)
  const rdb = rdbArtifact(manifest)
  const need = rdb.plainBytes ?? manifest.sizeBytes
  if (bavail * bsize < need)
    throw errors.spaceShort(`Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the RDB file has ${need}`, {
      object: dir,
    })
  context.onProgress({ phase: 'download' })
  await source.toFile(rdb, rdbPath(dir))
  context.onProgress({ phase: 'load' })
}

async function startWithGraphs(
  scratch: Parameters<typeof startScratch>[0],
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  choice: DriverRestoreOptions,
): Promise<void> {
  const wanted = selectGraphs(manifest, choice)
  await startScratch(scratch)
  await withScratch(scratch.dir, async (client) => {
    for (const graph of wanted) {
      context.onProgress({ phase: `graph ${graph.into.name}` })
      await importGraph(client, graph.into, await source.read(graph.artifact), context.signal)
    }
  })
}

export function rdbArtifact(manifest: Manifest): Artifact {
  const found = manifest.artifacts.find(({ role }) => role === 'rdb')
  if (found) return found
  throw errors.integrity(`${manifest.source}/${manifest.id} has no RDB file`, { object: manifest.id })
}

export const getDatabaseCount = ({ consistency }: Manifest): number => Number(consistency['databases'] ?? 16)

export interface RedisScratchOptions {
  config: Pick<RedisSourceConfig, 'programs' | 'modules'>
  /** Directory that holds `dump.rdb`. Without that file, the server starts empty. */
  dir: string
  /** Number of databases on the source. */
  databases: number
  /** If true, the server stops when the worker exits. */
  tied?: boolean
  /** TCP address and credentials for a replica to connect with. */
  listen?: { address: string; port: number; username?: string; password: string }
  /** If true, the server starts as a master and accepts writes. */
  writable?: boolean
  signal?: AbortSignal
}

export const rdbPath = (dir: string): string => join(dir, 'dump.rdb')
const socketPath = (dir: string): string => join(shortPath(dir), 'redis.sock')
const configPath = (dir: string): string => join(dir, 'redis.conf')
const logPath = (dir: string): string => join(dir, 'redis.log')

/** Creates an empty scratch directory. Removes any leftovers of an earlier attempt first. */
export async function makeScratch(dir: string): Promise<void> {
  await destroyScratch(dir)
  await createMarkedDir(dir)
}

/**
 * Starts a scratch server on a Unix socket, without persistence, and waits until the RDB is loaded. Unless `writable` is set, it runs as a
 * replica: replicas keep expired keys, so the same RDB always yields the same keys.
 * @throws PROCESS_FAILED with the end of the server log if the RDB does not load.
 */
export async function startScratch(options: RedisScratchOptions): Promise<void> {
  const { dir, config, tied = false, signal } = options
  await linkShortPath(dir)
  await writeFile(configPath(dir), buildServerConfig(options).join('\n'), { mode: 0o600 })
  const command = { program: config.programs.server, args: [configPath(dir)], cwd: dir }
  if (tied) await startDaemon(command, { logFile: logPath(dir), signal })
  else await run(command, { signal })
  await awaitLoaded(dir, signal)
}

/** Restarts a scratch server with its existing configuration, unless it is running. */
export async function resumeScratch(config: RedisScratchOptions['config'], dir: string, signal?: AbortSignal): Promise<void> {
  await linkShortPath(dir)
  if ((await processesIn(dir)).length === 0)
    await run({ program: config.programs.server, args: [configPath(dir), '--daemonize', 'yes'], cwd: dir }, { signal })
  await awaitLoaded(dir, signal)
}

/** Stops the server and removes its directory. Idempotent, and may be called from any process. */
export async function destroyScratch(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

/** Runs `use` with a connection to the scratch server, using the password from its configuration if it has one. */
export async function withScratch<T>(dir: string, use: (client: RedisClient) => Promise<T>): Promise<T> {
  const conf = await readFile(configPath(dir), 'utf8').catch(() => '')
  const password = /^requirepass (.*)$/m.exec(conf)?.[1]
  return withSocket(socketPath(dir), password === undefined ? undefined : String(JSON.parse(password)), use)
}

const LOAD_TIMEOUT_MS = 6 * 3_600_000

async function awaitLoaded(dir: string, signal: AbortSignal | undefined): Promise<void> {
  const loaded = async () => {
    const answer = await withScratch(dir, (client) => readInfo(client, 'persistence')).catch((error: unknown) => {
      if (error instanceof HoldfastError && error.retryable) return undefined
      throw error
    })
    if (answer?.['loading'] === '0') return true
    // The process check follows the failed request. If the server exits after the check, the next poll detects it.
    if (answer === undefined && (await processesIn(dir)).length === 0) throw await startFailedError(dir)
    return false
  }
  await until(loaded, { timeoutMs: LOAD_TIMEOUT_MS, everyMs: 50, what: `the server in ${dir} to load its data`, signal })
}

async function startFailedError(dir: string): Promise<HoldfastError> {
  const log = await readFile(logPath(dir), 'utf8').catch((error: unknown) => messageOf(error))
  const lines = log.trimEnd().split('\n').slice(-6).join(' | ')
  return errors.processFailed(`Cannot start a Redis server in ${dir}: ${lines}`, { object: dir, next: `read ${logPath(dir)}` })
}

/** Builds the server configuration. The source's settings are not reused, because they name production files, modules and addresses. */
function buildServerConfig({ config, dir, databases, tied, listen, writable }: RedisScratchOptions): string[] {
  const user = listen?.username ? [`user ${listen.username} on ${JSON.stringify(`>${listen.password}`)} ~* &* +@all`] : []
  const network = listen
    ? [`bind ${listen.address}`, `port ${listen.port}`, `requirepass ${JSON.stringify(listen.password)}`, ...user]
    : ['port 0']
  return [
    ...network,
    `unixsocket ${JSON.stringify(socketPath(dir))}`,
    'unixsocketperm 700',
    `dir ${JSON.stringify(dir)}`,
    'dbfilename dump.rdb',
    `databases ${databases}`,
    'save ""',
    'appendonly no',
    `daemonize ${tied ? 'no' : 'yes'}`,
    `pidfile ${JSON.stringify(join(dir, 'redis.pid'))}`,
    `logfile ${JSON.stringify(logPath(dir))}`,
    // Port 0 is unreachable, so the server stays a replica without a master.
    ...(writable ? [] : ['replicaof 127.0.0.1 0']),
    'maxmemory 0',
    'activerehashing no',
    'enable-debug-command local',
    'repl-diskless-sync yes',
    'repl-diskless-sync-delay 0',
    'repl-backlog-ttl 0',
    ...config.modules.map((path) => `loadmodule ${JSON.stringify(path)}${isFalkor(path) ? ' CMD_INFO no' : ''}`),
    '',
  ]
}

/** Detects FalkorDB, which is loaded with `CMD_INFO no`. Otherwise querying a graph would add a telemetry key. */
const isFalkor = (path: string): boolean => /falkordb[^/]*\.so$/.test(path)
