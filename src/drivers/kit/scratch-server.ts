/**
 * Starts temporary database servers on restored data, and waits until they are ready. A driver that uses this module must set
 * `startsServers: true`, so that Holdfast stops the servers before it deletes their directories.
 */
import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { listMarkedPids, markerEnv, processesIn, stopMarked, stopProcessesIn } from '../../process/find-processes.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from './scratch-dir.ts'

/** A scratch directory, and the signal that cancels the work in that directory. Any job with a `dir` field satisfies this type. */
export interface ServerJob {
  dir: string
  signal?: AbortSignal
}

/** How to start the server of one engine. */
export interface ScratchServer {
  /** The engine's name, for messages. */
  engine: string
  /** Starts the server, usually with `startDetached`. The server must run in `job.dir` and log to `serverLogPath`. */
  start(): Promise<unknown>
  /** Returns true if the server is ready, false if it is still loading, and undefined if it does not respond. */
  probe(): Promise<boolean | undefined>
  /** How long to wait for the server to become ready. Defaults to two minutes. */
  timeoutMs?: number
  /** Maximum number of starts if the server exits before it is ready. Defaults to 1. Allow more if another process could take the port. */
  attempts?: number
}

/** Returns the path of the server's log. */
export const serverLogPath = (dir: string): string => join(dir, 'server.log')

/**
 * Starts the server unless a process is already running in `job.dir`, and waits until it is ready.
 *
 * @throws PROCESS_FAILED with the end of the log if the server exits.
 * @throws PROCESS_TIMEOUT if it does not become ready.
 */
export async function ensureServer({ dir, signal }: ServerJob, server: ScratchServer): Promise<void> {
  const { engine, timeoutMs = 120_000, attempts = 1 } = server
  const isRunning = async () => (await processesIn(dir)).length > 0 || (await listMarkedPids(dir)).length > 0
  const readOutcome = async () => {
    const isReady = await server.probe()
    if (isReady !== undefined) return isReady && 'ready'
    // The process check follows the failed probe. If the server exits after the check, the next poll detects it.
    return !(await isRunning()) && 'exited'
  }
  for (let attempt = 1; attempt <= attempts; attempt += 1) {
    if (!(await isRunning())) await server.start()
    if ((await until(readOutcome, { timeoutMs, label: `the ${engine} server in ${dir}`, signal })) === 'ready') return
  }
  const log = await readFile(serverLogPath(dir), 'utf8').catch(messageOf)
  const tail = log.trimEnd().split('\n').slice(-6).join(' | ')
  throw errors.processFailed(`Cannot start a ${engine} server in ${dir}: ${tail}`, { object: dir, next: `read ${serverLogPath(dir)}` })
}

/** Starts a program in `job.dir` and in its own session, so that it outlives the worker. Its output is appended to the server's log. */
export async function startDetached({ dir, signal }: ServerJob, program: string, args: readonly string[], user?: string): Promise<void> {
  const script = 'log=$1; shift; exec setsid --fork "$0" "$@" >>"$log" 2>&1 </dev/null'
  // The marker identifies the server even if it changes its working directory.
  const env = markerEnv(dir)
  await run({ program: 'sh', args: ['-c', script, program, serverLogPath(dir), ...args], cwd: dir, env, user }, { signal })
}

/** Returns distinct TCP ports that are free now. Another process may take them before the server binds them. */
export async function findFreePorts(count: number, address = '127.0.0.1'): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer().listen(0, address))
  try {
    await Promise.all(servers.map((server) => once(server, 'listening')))
    return servers.map((server) => (server.address() as AddressInfo).port)
  } finally {
    await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))))
  }
}

/** Stops the processes that run in a scratch directory, and removes the directory. Idempotent. */
export async function removeServerDir(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopProcessesIn(dir)
  await stopMarked(dir)
  await removeMarkedDir(dir)
}

/** Creates an empty scratch directory, after stopping the server and removing the files of an earlier attempt. */
export async function resetServerDir(dir: string): Promise<void> {
  await removeServerDir(dir)
  await createMarkedDir(dir)
}

/** Runs `use` with an empty scratch directory for a temporary server, and afterwards stops the server and removes the directory. */
export async function withServerDir<T>(dir: string, use: () => Promise<T>): Promise<T> {
  await resetServerDir(dir)
  return use().finally(() => removeServerDir(dir))
}
