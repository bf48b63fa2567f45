/** A program that is to run until it is stopped: a server. */
import { closeSync, openSync } from 'node:fs'
import { isMainThread } from 'node:worker_threads'
import { type Command, describeCommand } from './command.ts'
import { cancelledError } from './failure.ts'
import { launch } from './launch.ts'
import { type TerminateOptions, terminate } from './terminate.ts'

export interface DaemonOptions {
  /** The file to which stdout and stderr are appended. Its directory must exist. */
  logFile: string
  /** Stops the program when aborted. */
  signal?: AbortSignal
}

/** A program that runs in the background until it is stopped. */
export interface Daemon {
  pid: number
  /** Resolves with the exit code, or with null if a signal ended the program. Never rejects. */
  exited: Promise<number | null>
  /** Stops the program and its children, and resolves when they have exited. It is idempotent. */
  stop(options?: TerminateOptions): Promise<void>
}

/**
 * Starts a server without waiting for it to be ready; use `until` for that. If it is started from the main thread, it ends with the worker.
 */
export async function startDaemon(command: Command, { logFile, signal }: DaemonOptions): Promise<Daemon> {
  if (signal?.aborted) throw cancelledError(describeCommand(command), signal)
  const log = openSync(logFile, 'a', 0o640)
  try {
    // The parent-death signal is bound to the starting thread. A short-lived thread would end the server too early.
    const launched = launch(command, [command.stdin === undefined ? 'ignore' : 'pipe', log, log], { tied: isMainThread, isServer: true })
    launched.child.stdin?.on('error', () => {})
    launched.child.stdin?.end(command.stdin)
    const stop = (options?: TerminateOptions) => terminate(launched, options)
    const onAbort = () => {
      stop().catch(() => {})
    }
    signal?.addEventListener('abort', onAbort, { once: true })
    const exited = launched.exited.then(({ code }) => {
      signal?.removeEventListener('abort', onAbort)
      return code
    })
    return { pid: launched.pid, exited, stop }
  } finally {
    closeSync(log)
  }
}
