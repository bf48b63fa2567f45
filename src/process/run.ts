/** Runs a single program: to completion with `run`, or in the background with `startDaemon`. */
import { closeSync, openSync } from 'node:fs'
import { isMainThread } from 'node:worker_threads'
import { errors } from '../core/errors.ts'
import { type Command, describeCommand } from './command.ts'
import { type Exit, launch, type LaunchedProgram, terminate, type TerminateOptions } from './launch.ts'
import { cancelledError, type CapturedOutput, drainStreams, formatStderrTail, keepHead, keepTail, processFailedError } from './output.ts'
import { allowSilence } from './watchdog.ts'

/** Options of `run`. */
export interface RunOptions {
  signal?: AbortSignal
  /** Time limit of the program. While it applies, the progress watchdog is suspended, unless `mustProgress` is set. */
  timeoutMs?: number
  mustProgress?: boolean
  /** Exit codes that count as success. The default is `[0]`. */
  accept?: number[]
  /** How many bytes to keep from the beginning of stdout and from the end of stderr. The default is 16 MiB each. */
  maxOutputBytes?: number
  /** Time between SIGTERM and SIGKILL when the program is stopped. The default is 10 s. */
  graceMs?: number
}

/** The exit code and output of a program. */
export interface RunResult {
  exitCode: number
  stdout: string
  stderr: string
  durationMs: number
  /** True if stdout or stderr exceeded `maxOutputBytes`. */
  truncated: boolean
}

const MAX_OUTPUT = 16 * 1024 * 1024

/**
 * Runs a program to completion and returns its output. After a timeout or cancellation, it stops the program's process group before it
 * throws.
 *
 * @throws TOOL_MISSING if the program is not installed.
 * @throws PROCESS_FAILED if it cannot start, is killed, or exits with a code that is not accepted.
 * @throws PROCESS_TIMEOUT if it runs longer than `timeoutMs`.
 * @throws CANCELLED if the signal is aborted.
 */
export async function run(command: Command, options: RunOptions = {}): Promise<RunResult> {
  if (options.signal?.aborted) throw cancelledError(describeCommand(command), options.signal)
  const startedAt = performance.now()
  const launched = launch(command, [command.stdin === undefined ? 'ignore' : 'pipe', 'pipe', 'pipe'])
  const output = collectOutput(launched, options.maxOutputBytes ?? MAX_OUTPUT)
  const ending = exitOrStop(launched, options, output.stderr)
  const exit = await (options.timeoutMs === undefined || options.mustProgress ? ending : allowSilence(ending))
  await drainStreams(launched.child.stdout, launched.child.stderr)
  const stderr = output.stderr.text()
  if (exit.code === null || !(options.accept ?? [0]).includes(exit.code)) throw processFailedError({ command, exit, stderr })
  return {
    exitCode: exit.code,
    stdout: output.stdout.text(),
    stderr,
    durationMs: Math.round(performance.now() - startedAt),
    truncated: output.stdout.truncated() || output.stderr.truncated(),
  }
}

function collectOutput({ child, command }: LaunchedProgram, maxBytes: number): { stdout: CapturedOutput; stderr: CapturedOutput } {
  // Ignore write errors. If a program does not read its input, its exit code decides.
  child.stdin?.on('error', () => {})
  child.stdin?.end(command.stdin)
  if (!child.stdout || !child.stderr) throw new Error('a program is run with pipes for its output')
  return { stdout: keepHead(child.stdout, maxBytes), stderr: keepTail(child.stderr, maxBytes) }
}

async function exitOrStop(launched: LaunchedProgram, options: RunOptions, stderr: CapturedOutput): Promise<Exit> {
  const { command } = launched
  const stop = createStopTrigger(options)
  try {
    const first = await Promise.race([launched.exited, stop.requested])
    if (typeof first !== 'string') return first
    await terminate(launched, { graceMs: options.graceMs })
    await drainStreams(launched.child.stdout, launched.child.stderr)
    if (first === 'aborted') throw cancelledError(describeCommand(command), options.signal)
    const tail = formatStderrTail(stderr.text(), command)
    throw errors.processTimeout(
      `${describeCommand(command)} did not finish within ${(options.timeoutMs ?? 0) / 1000} s${tail ? `: ${tail}` : ''}`,
      { object: command.program },
    )
  } finally {
    stop.forget()
  }
}

function createStopTrigger({ signal, timeoutMs }: RunOptions): { requested: Promise<'aborted' | 'late'>; forget(): void } {
  let timer: NodeJS.Timeout | undefined
  let onAbort = () => {}
  const requested = new Promise<'aborted' | 'late'>((resolve) => {
    onAbort = () => resolve('aborted')
    signal?.addEventListener('abort', onAbort, { once: true })
    if (timeoutMs !== undefined) timer = setTimeout(() => resolve('late'), timeoutMs)
  })
  const forget = () => {
    clearTimeout(timer)
    signal?.removeEventListener('abort', onAbort)
  }
  return { requested, forget }
}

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
