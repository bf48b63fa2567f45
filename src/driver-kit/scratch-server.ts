/**
 * Starts temporary database servers on restored data in the sandbox, and waits until they are ready. A driver that uses
 * this module must set `startsServers: true`, so that Holdfast stops the servers before it deletes their directories.
 *
 * A server can write only to `serverDir`, so the worker must not trust the files in it. The rest of the scratch
 * directory, with the instance record and the server's address, is out of the server's reach.
 */
import { once } from 'node:events'
import { chmod, chown, mkdir, readFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../core/errors.ts'
import type { Command } from '../util/process/command.ts'
import { listMarkedPids, markerEnv, processesIn, stopMarked, stopProcessesIn } from '../util/process/find-processes.ts'
import { resolveRunAsUser, SCRATCH_USER } from '../util/process/launch.ts'
import { createUsageProbe } from '../util/process/procfs.ts'
import { run, startDaemon } from '../util/process/run.ts'
import { type Sandbox, sandboxed } from '../util/process/sandbox.ts'
import { until } from '../util/concurrency/wait.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from './scratch-dir.ts'

/**
 * A scratch directory, and the signal that cancels the work in that directory. Any job with a `dir` field satisfies
 * this type.
 */
export interface ServerJob {
  dir: string
  signal?: AbortSignal
}

/** The command of a server, which must stay in the foreground, and the resources that it needs besides `serverDir`. */
export interface ServerCommand
  extends Pick<Command, 'program' | 'args'>,
    Pick<Sandbox, 'readable' | 'writable' | 'listens' | 'hasInternalPorts'> {
  /**
   * Files that the worker wrote for the server. They are mounted read-only, and a root worker makes `SCRATCH_USER`
   * their owner.
   */
  inputs?: readonly string[]
}

/** How to start the server of one engine. */
export interface ScratchServer {
  /** The engine's name, for messages. */
  engine: string
  /** Writes the files that the server needs, and returns its command. Called before each start. */
  prepare(): Promise<ServerCommand>
  /** If true, the server stops when the worker exits. */
  isTied?: boolean
  /** Only for a server that loads no restored data: runs it in `job.dir` as `user`, without the sandbox. */
  trusted?: Pick<Command, 'user'>
  /** Returns true if the server is ready, false if it is still loading, and undefined if it does not respond. */
  probe(): Promise<boolean | undefined>
  /** How long the server may be idle without being ready. Defaults to two minutes. */
  timeoutMs?: number
  /**
   * Maximum number of starts if the server exits before it is ready. Defaults to 1. Allow more if another process could
   * take the port.
   */
  attempts?: number
}

/** Returns the working directory of the server. Its contents belong to `SCRATCH_USER` if the worker is root. */
export const serverDir = (dir: string): string => join(dir, 'server')

/** Returns the path of the log that has the server's standard output and standard error. */
const serverLogPath = (dir: string): string => join(dir, 'server.log')

/**
 * Starts the server unless a process is already running in `job.dir`, and waits until it is ready.
 *
 * @throws PROCESS_FAILED with the end of the log if the server exits.
 * @throws PROCESS_TIMEOUT if it is not ready, and has stopped working.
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

  // A start takes longer with much data, and on a busy machine.
  const isBusy = createUsageProbe('server')
  const awaitOutcome = (): Promise<string> =>
    until(readOutcome, { timeoutMs, label: `the ${engine} server in ${dir}`, signal }).catch(async (error: unknown) => {
      if (hasErrorCode(error, 'PROCESS_TIMEOUT') && (await isBusy(...(await listMarkedPids(dir)))))
        return awaitOutcome()
      throw error
    })

  for (let attempt = 1; attempt <= attempts; attempt += 1) {
    if (!(await isRunning())) await startServer({ dir, signal }, server)
    if ((await awaitOutcome()) === 'ready') return
  }
  const log = await readFile(serverLogPath(dir), 'utf8').catch(messageOf)
  const tail = log.trimEnd().split('\n').slice(-6).join(' | ')
  throw errors.processFailed(`Cannot start a ${engine} server in ${dir}: ${tail}`, {
    object: dir,
    next: `read ${serverLogPath(dir)}`,
  })
}

async function startServer({ dir, signal }: ServerJob, { prepare, isTied, trusted }: ScratchServer): Promise<void> {
  const home = serverDir(dir)
  await mkdir(home, { recursive: true, mode: 0o700 })
  const { program, args, inputs = [], readable = [], writable = [], ...network } = await prepare()
  // The marker identifies the server even if it changes its working directory.
  let command: Command = {
    program,
    args,
    cwd: dir,
    env: { HOME: home, USER: 'holdfast', ...markerEnv(dir) },
    ...trusted,
  }
  if (!trusted) {
    await giveToScratchUser(dir, [home, ...writable, ...inputs])
    command = await sandboxed(command, {
      dir: home,
      writable,
      readable: [...inputs, ...readable],
      ...network,
      outlivesWorker: !isTied,
    })
  }
  if (isTied) return void (await startDaemon(command, { logFile: serverLogPath(dir), signal }))
  const detach = 'log=$1; shift; exec setsid --fork "$0" "$@" >>"$log" 2>&1 </dev/null'
  await run(
    { ...command, program: 'sh', args: ['-c', detach, command.program, serverLogPath(dir), ...command.args] },
    { signal },
  )
}

/**
 * Makes `SCRATCH_USER` the owner of `paths`, and lets it pass through `dir`. Does nothing unless the worker is root.
 */
async function giveToScratchUser(dir: string, paths: string[]): Promise<void> {
  const user = resolveRunAsUser(SCRATCH_USER)
  if (!user) return
  await run({ program: 'chown', args: ['-hR', `${user.uid}:${user.gid}`, '--', ...paths] })
  await chown(dir, -1, user.gid)
  await chmod(dir, 0o710)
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
  // Concurrently, because the first process of a sandbox ignores SIGTERM and waits for the server, which may have left
  // the directory.
  await Promise.all([stopProcessesIn(dir), stopMarked(dir)])
  await removeMarkedDir(dir)
}

/** Creates an empty scratch directory, after stopping the server and removing the files of an earlier attempt. */
export async function resetServerDir(dir: string): Promise<void> {
  await removeServerDir(dir)
  await createMarkedDir(dir)
}

/**
 * Runs `use` with an empty scratch directory for a temporary server, and afterwards stops the server and removes the
 * directory.
 */
export async function withServerDir<T>(dir: string, use: () => Promise<T>): Promise<T> {
  await resetServerDir(dir)
  return use().finally(() => removeServerDir(dir))
}
