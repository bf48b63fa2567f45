/** Runs a single program: to completion with `run`, or in the background with `startDaemon`. */
import { closeSync, openSync } from 'node:fs'
import { isMainThread } from 'node:worker_threads'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { type Command, describeCommand } from './command.ts'
import { type Exit, launch, type LaunchedProgram, terminate, type TerminateOptions } from './launch.ts'
import {
  cancelledError,
  type CapturedOutput,
  drainStreams,
  formatStderrTail,
  keepHead,
  keepTail,
  processFailedError,
} from './output.ts'
import { allowSilence } from '../concurrency/watchdog.ts'

/** Options of `run`. */
export interface RunOptions {
  signal?: AbortSignal
  /**
   * Time limit of the program. If set, the watchdog's stall timeout is suspended while the program runs, unless
   * `mustProgress` is true.
   */
  timeoutMs?: number
  mustProgress?: boolean
  /** Exit codes that count as success. The default is `[0]`. */
  accept?: number[]
  /** How many bytes to keep from the beginning of stdout and from the end of stderr. The default is 16 MiB each. */
  maxOutputBytes?: number
  /**
   * If true, throws PROCESS_FAILED instead of returning a truncated stdout, because the caller takes it for a complete
   * list.
   */
  needsAllOutput?: boolean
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
 * Runs a program to completion and returns its output. After a timeout or cancellation, it stops the program's process
 * group before it throws.
 *
 * @throws TOOL_MISSING if the program is not installed.
 * @throws PROCESS_FAILED if it cannot start, is killed, or exits with a code that is not accepted.
 * @throws PROCESS_TIMEOUT if it runs longer than `timeoutMs`.
 * @throws CANCELLED if the signal is aborted.
 */
export async function run(command: Command, options: RunOptions = {}): Promise<RunResult> {
  if (options.signal?.aborted) throw cancelledError(describeCommand(command), options.signal)
  const startedAt = performance.now()
  const launched = launchWithInput(command, 'pipe')
  const { child } = launched
  if (!child.stdout || !child.stderr) throw new Error('the program has no stdout or stderr pipe')
  const { maxOutputBytes = MAX_OUTPUT } = options
  const output = { stdout: keepHead(child.stdout, maxOutputBytes), stderr: keepTail(child.stderr, maxOutputBytes) }
  const ending = exitOrStop(launched, options, output.stderr)
  const exit = await (options.timeoutMs === undefined || options.mustProgress ? ending : allowSilence(ending))
  await drainStreams(child.stdout, child.stderr)
  const stderr = output.stderr.text()
  if (exit.code === null || !(options.accept ?? [0]).includes(exit.code))
    throw processFailedError(command, exit, stderr)
  if (options.needsAllOutput && output.stdout.truncated())
    throw errors.processFailed(
      `Cannot use the output of ${command.program}: it is longer than ${formatBytes(maxOutputBytes)}`,
      {
        object: command.program,
        next: 'if this is a command of your own, make it print only its results',
      },
    )
  return {
    exitCode: exit.code,
    stdout: output.stdout.text(),
    stderr,
    durationMs: Math.round(performance.now() - startedAt),
    truncated: output.stdout.truncated() || output.stderr.truncated(),
  }
}

/** Starts the program and writes `command.stdin` to it. `output` is the destination of both stdout and stderr. */
function launchWithInput(
  command: Command,
  output: 'pipe' | number,
  options?: Parameters<typeof launch>[2],
): LaunchedProgram {
  const launched = launch(command, [command.stdin === undefined ? 'ignore' : 'pipe', output, output], options)
  // Ignore write errors. If a program does not read its input, its exit code decides.
  launched.child.stdin?.on('error', () => {})
  launched.child.stdin?.end(command.stdin)
  return launched
}

async function exitOrStop(
  launched: LaunchedProgram,
  { signal, timeoutMs, graceMs }: RunOptions,
  stderr: CapturedOutput,
): Promise<Exit> {
  const { command } = launched
  const stopRequest = Promise.withResolvers<'aborted' | 'timeout'>()
  const onAbort = () => stopRequest.resolve('aborted')
  signal?.addEventListener('abort', onAbort, { once: true })
  const timer = timeoutMs === undefined ? undefined : setTimeout(() => stopRequest.resolve('timeout'), timeoutMs)
  try {
    const first = await Promise.race([launched.exited, stopRequest.promise])
    if (typeof first !== 'string') return first
    await terminate(launched, { graceMs })
    await drainStreams(launched.child.stdout, launched.child.stderr)
    if (first === 'aborted') throw cancelledError(describeCommand(command), signal)
    const tail = formatStderrTail(stderr.text(), command)
    const message = `${describeCommand(command)} did not finish within ${(timeoutMs ?? 0) / 1000} s${tail ? `: ${tail}` : ''}`
    throw errors.processTimeout(message, { object: command.program })
  } finally {
    clearTimeout(timer)
    signal?.removeEventListener('abort', onAbort)
  }
}

interface DaemonOptions {
  /** The file to which stdout and stderr are appended. Its directory must exist. */
  logFile: string
  /** A signal that stops the program when the signal is aborted. */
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
 * Starts a server in the background, without waiting until it is ready. A server that is started from the main thread
 * is stopped when the worker exits.
 */
export async function startDaemon(command: Command, { logFile, signal }: DaemonOptions): Promise<Daemon> {
  if (signal?.aborted) throw cancelledError(describeCommand(command), signal)
  const log = openSync(logFile, 'a', 0o640)
  try {
    // The parent-death signal is bound to the starting thread. A short-lived thread would end the server too early.
    const launched = launchWithInput(command, log, { tied: isMainThread, isServer: true })
    const stop = (options?: TerminateOptions) => terminate(launched, options)
    const onAbort = () => void stop().catch(() => {})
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
