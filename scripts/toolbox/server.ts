/**
 * The life cycle that all toolbox servers share: create a directory, start the process, wait until it is ready, stop it
 * and clean up.
 */
import { mkdir, mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { type ErrorCode, HoldfastError, messageOf } from '../../src/core/errors.ts'
import type { Command } from '../../src/util/process/command.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'

export interface ServerOptions {
  /** Names the server in messages: "Redis on 127.0.0.1:20001". */
  what: string
  command: Command
  logFile: string
  /**
   * Readiness probe, polled until it returns true. `pid` lets it distinguish the server from another process on the
   * same port.
   */
  isReady(pid: number): Promise<boolean>
  /** Error code to use if the server exits during start-up. Defaults to PROCESS_FAILED. */
  code?: ErrorCode
  /** Cleanup callback. It runs after the server has exited, even if the server failed to start. */
  cleanUp(): Promise<void>
}

export interface Server {
  pid: number
  /** Resolves once the server and its children have exited. Idempotent. */
  stop(): Promise<void>
}

/**
 * Creates a server's directory: `named` if it is set, otherwise a temporary directory. `remove` deletes only a
 * temporary directory.
 */
export async function createServerDir(
  requestedDir: string | undefined,
  prefix: string,
): Promise<{ dir: string; remove(): Promise<void> }> {
  const dir = requestedDir ? resolve(requestedDir) : await mkdtemp(join(tmpdir(), prefix))
  await mkdir(dir, { recursive: true })
  return { dir, remove: async () => (requestedDir ? undefined : rm(dir, { recursive: true, force: true })) }
}

/**
 * Starts the server, and waits up to 90 seconds until it is ready.
 *
 * @throws PROCESS_FAILED (or `code`), with the end of the log, if the server exits before it is ready.
 */
export async function startServer({
  what: label,
  command,
  logFile,
  isReady,
  code = 'PROCESS_FAILED',
  cleanUp,
}: ServerOptions): Promise<Server> {
  const daemon = await startDaemon(command, { logFile }).catch(async (error: unknown) => {
    await cleanUp()
    throw error
  })
  const stop = async () => {
    await daemon.stop()
    await cleanUp()
  }
  let ended = false
  void daemon.exited.then(() => {
    ended = true
  })
  try {
    await until(async () => ended || (await isReady(daemon.pid)), { timeoutMs: 90_000, label })
    if (ended)
      throw new HoldfastError(code, `${label} exited during start-up: ${await readLogTail(logFile)}`, { object: label })
  } catch (error) {
    await stop()
    throw error
  }
  return { pid: daemon.pid, stop }
}

async function readLogTail(file: string): Promise<string> {
  const text = await readFile(file, 'utf8').catch((error: unknown) => messageOf(error))
  return text.trim().split('\n').slice(-5).join(' | ')
}
