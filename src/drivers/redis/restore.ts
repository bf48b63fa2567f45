/** Restores an RDB file or selected graphs to a scratch server, and starts and connects to scratch servers. */
import { link, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, hasErrorCode, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { requireMemory } from '../../util/process/memory.ts'
import { findSandboxProblem } from '../../util/process/sandbox.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { linkShortPath, shortPath } from '../../driver-kit/scratch-dir.ts'
import { ensureServer, type ServerJob, serverDir } from '../../driver-kit/scratch-server.ts'
import { type RedisClient, readInfo, TRANSFER_TIMEOUT_MS, withClient } from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { importGraph } from './graph-export.ts'
import { selectGraphs } from './manifest.ts'
import { checkRdb, RDB_PART, rdbPath } from './rdb.ts'
import { copyLargeFile } from '../../util/concurrency/watchdog.ts'

export type RedisRestoreJob = RestoreJob<RedisSourceConfig>

export async function restore(job: RedisRestoreJob): Promise<RestoreOutput> {
  const { config, dir, manifest } = job
  let notes: string[] | undefined
  if (job.options.parts) await restoreGraphs(job)
  else {
    await requireMemoryToLoad(manifest)
    await downloadRdb(job)
    const counting = job.promote ? describeExpiredKeys(job) : undefined
    await startScratch(job, { databases: getDatabaseCount(manifest) }).catch((error: unknown) => {
      // Ignore a failure to load the file here, because verification reports it.
      if (job.promote || job.signal.aborted || !hasErrorCode(error, 'PROCESS_FAILED')) throw error
    })
    notes = await counting
  }
  const socket = socketPath(dir)
  const connect = `${quoteShellArg(config.programs.cli)} -s ${quoteShellArg(socket)}`
  return {
    target: { kind: 'scratch', dir, connection: `unix://${socket}`, database: manifest.source, connect },
    bytes: manifest.sizeBytes,
    notes,
  }
}

/**
 * Returns a note on the keys of the downloaded RDB file whose expiry time has passed, if there are any. Redis stores
 * expiry times as points in time, so it hides or deletes these keys after a restore. Never throws, because a failed
 * count must not fail a restore.
 */
export async function describeExpiredKeys({ config, manifest, dir, signal }: RedisRestoreJob): Promise<string[]> {
  if (!manifest.inventory?.['rdb']?.['expires']) return []
  try {
    const { expired, keys } = await checkRdb(config.programs.checkRdb, rdbPath(dir), signal)
    if (expired === 0) return []
    return [
      `${expired} of the ${keys} keys have expired since the backup of ${manifest.consistency.time}, so clients cannot read them`,
    ]
  } catch (error) {
    return [`keys that have expired since the backup are missing, and could not be counted: ${messageOf(error)}`]
  }
}

/** Throws MEMORY_SHORT if a scratch server with the data of a recovery point would exceed the container's limit. */
export const requireMemoryToLoad = ({ id, consistency }: Manifest): Promise<void> =>
  requireMemory(Number(consistency['usedMemory'] ?? 0), `load ${id} into a temporary server`)

export async function downloadRdb({ manifest, artifacts, dir, onProgress }: RedisRestoreJob): Promise<void> {
  onProgress({ phase: 'download' })
  await artifacts.toFile(requireManifestPart(manifest, RDB_PART), rdbPath(dir))
  onProgress({ phase: 'load' })
}

async function restoreGraphs(job: RedisRestoreJob): Promise<void> {
  const graphs = selectGraphs(job.manifest, job.options)
  await startScratch(job, { databases: getDatabaseCount(job.manifest), isWritable: true })
  await withScratch(job.dir, async (client) => {
    for (const { into, artifact } of graphs) {
      job.onProgress({ phase: `graph ${into.name}` })
      await importGraph(client, into, await job.artifacts.read(artifact), job.signal)
    }
  })
}

export const getDatabaseCount = ({ consistency }: Manifest): number => Number(consistency['databases'] ?? 16)

type RedisServerJob = ServerJob & { config: Pick<RedisSourceConfig, 'programs' | 'modules'> }

/** The TCP address and credentials with which a replica connects to a scratch server. */
export interface ReplicationLink {
  address: string
  port: number
  username?: string
  password: string
}

interface ScratchOptions {
  /** Number of logical databases (the Redis setting `databases`) on the backed-up server. */
  databases: number
  /** If true, the server stops when the worker exits. */
  isTied?: boolean
  /** If true, the server starts as a master and accepts writes. */
  isWritable?: boolean
  listen?: ReplicationLink
}

const socketDir = (dir: string): string => join(shortPath(dir), 'socket')
const socketPath = (dir: string): string => join(socketDir(dir), 'redis.sock')
const configPath = (dir: string): string => join(dir, 'redis.conf')

/** Opens the file that has the `ReplicationLink` of a scratch server, if the server has one. */
export const openLinkFile = (dir: string) => openJournal<ReplicationLink>(join(dir, 'link.json'))

/**
 * Starts a temporary Redis server on a Unix socket, without persistence, and waits until the server has loaded any RDB
 * file in `job.dir`.
 *
 * Unless `isWritable` is set, the server runs as a replica. A replica keeps expired keys, so the loaded data does not
 * change over time.
 *
 * @throws PROCESS_FAILED if the RDB file does not load. The error includes the end of the server log.
 */
export async function startScratch(job: RedisServerJob, options: ScratchOptions): Promise<void> {
  if (options.listen) await openLinkFile(job.dir).write(options.listen)
  await writeFile(configPath(job.dir), (await buildServerConfig(job, options)).join('\n'), { mode: 0o600 })
  await ensureScratch(job, options.isTied)
}

/** Starts a scratch server with its existing configuration, unless it is running. */
export async function ensureScratch(job: RedisServerJob, isTied = false): Promise<void> {
  const { config, dir } = job
  const prepare = async () => {
    const listen = await openLinkFile(dir).read()
    await mkdir(socketDir(dir), { recursive: true, mode: 0o700 })
    // The server gets the file read-only, because a backup uploads it afterwards, and it may be a hard link to the live
    // server's file. Only bubblewrap can protect a file in a writable folder.
    const rdb = rdbPath(serverDir(dir))
    if ((await pathExists(rdbPath(dir))) && !(await pathExists(rdb)))
      await ((await findSandboxProblem()) ? copyLargeFile : link)(rdbPath(dir), rdb)
    return {
      program: config.programs.server,
      args: [configPath(dir)],
      inputs: [configPath(dir)],
      readable: [rdb, ...config.modules],
      writable: [socketDir(dir)],
      listens: listen && [{ port: listen.port, publicAddress: listen.address }],
    }
  }
  await linkShortPath(dir)
  await ensureServer(job, {
    engine: 'Redis',
    timeoutMs: TRANSFER_TIMEOUT_MS,
    prepare,
    isTied,
    probe: () =>
      withScratch(dir, async (client) => (await readInfo(client, 'persistence'))['loading'] === '0').catch(
        (error: unknown) => {
          if (error instanceof HoldfastError && error.retryable) return undefined
          throw error
        },
      ),
  })
}

/** Runs `use` with a connection to the scratch server, using its password if it has one. */
export async function withScratch<T>(dir: string, use: (client: RedisClient) => Promise<T>): Promise<T> {
  return withClient(
    { path: socketPath(dir), password: (await openLinkFile(dir).read())?.password },
    socketPath(dir),
    use,
  )
}

/**
 * Builds redis.conf for a scratch server. The live server's settings are not reused, because they name production
 * files, modules and addresses.
 */
async function buildServerConfig(
  { config, dir }: RedisServerJob,
  { databases, listen, isWritable }: ScratchOptions,
): Promise<string[]> {
  const user = listen?.username
    ? [`user ${listen.username} on ${JSON.stringify(`>${listen.password}`)} ~* &* +@all`]
    : []
  // The sandbox has only the loopback interface.
  const address = listen && (await findSandboxProblem()) ? listen.address : '127.0.0.1'
  const network = listen
    ? [`bind ${address}`, `port ${listen.port}`, `requirepass ${JSON.stringify(listen.password)}`, ...user]
    : ['port 0']
  return [
    ...network,
    `unixsocket ${JSON.stringify(socketPath(dir))}`,
    'unixsocketperm 700',
    `dir ${JSON.stringify(serverDir(dir))}`,
    'dbfilename dump.rdb',
    `databases ${databases}`,
    'save ""',
    'appendonly no',
    // Port 0 is unreachable, so the server stays a replica without a master.
    ...(isWritable ? [] : ['replicaof 127.0.0.1 0']),
    'maxmemory 0',
    'activerehashing no',
    'enable-debug-command local',
    'repl-diskless-sync yes',
    'repl-diskless-sync-delay 0',
    'repl-backlog-ttl 0',
    // Without `CMD_INFO no`, each FalkorDB query would write a telemetry key and so change the restored data.
    ...config.modules.map((path) => `loadmodule ${JSON.stringify(path)}${isFalkor(path) ? ' CMD_INFO no' : ''}`),
    '',
  ]
}

/** Returns true if a Redis module path points to FalkorDB. */
const isFalkor = (path: string): boolean => /falkordb[^/]*\.so$/.test(path)
