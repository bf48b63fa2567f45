/**
 * Runs programs as a pipeline, like `a | b` in a shell. Data between the programs does not pass through JavaScript.
 *
 * The output stream ends normally only if every program succeeds, so truncated output is never mistaken for complete output.
 */
import { PassThrough, type Readable } from 'node:stream'
import { type Command, describeCommand } from './command.ts'
import { superviseChain, type Stage } from './chain-watch.ts'
import { cancelledError } from './failure.ts'
import { launch } from './launch.ts'
import { keepTail } from './output.ts'
import { requireProgram } from './find.ts'
import { terminate } from './terminate.ts'

export interface ChainOptions {
  /** Input of the first program. An error on this stream fails the chain. The default is the first command's own `stdin`. */
  stdin?: Readable
  signal?: AbortSignal
  /** Time between SIGTERM and SIGKILL when the chain is stopped. The default is 10 s. */
  graceMs?: number
  /** Exit codes that count as success; the default is `[0]`. Use `Chain.ended` to read the actual codes. */
  accept?: readonly number[]
}

/** The exit code of one program in a chain, and the end of its stderr. */
export interface ChainStageResult {
  exitCode: number | null
  stderr: string
  /** True if the beginning of stderr was dropped. */
  truncated: boolean
}

/** A running pipeline of programs. */
export interface Chain {
  /** The output of the last program. It ends after all programs have succeeded, or fails with the error of `done`. */
  stdout: Readable
  /** Settles after all programs have exited. On failure, the error names the program that caused it. `stdout` must be consumed. */
  done: Promise<void>
  /** Stops all programs and their children, and resolves when they have exited. */
  stop(): Promise<void>
  /** Returns one entry per program. The entries are final once `stdout` has ended. */
  ended(): ChainStageResult[]
}

const STDERR_BYTES = 64 * 1024

/**
 * Starts the programs, with each stdout connected to the next stdin.
 *
 * @throws TOOL_MISSING if a program is not installed. No program is started in that case.
 * @throws CANCELLED if the signal is already aborted.
 */
export function startChain(commands: Command[], options: ChainOptions = {}): Chain {
  const whole = commands.map(describeCommand).join(' | ')
  if (options.signal?.aborted) throw cancelledError(whole, options.signal)
  for (const command of commands) requireProgram(command)
  const stages = startAll(commands, options.stdin !== undefined)
  const stdout = new PassThrough()
  const stop = async () => {
    await Promise.all(stages.map((stage) => terminate(stage, { graceMs: options.graceMs })))
  }
  const { stdin, signal, accept } = options
  const done = superviseChain({ stages, whole, stdout, stop, stdin, signal, accept })
  // A caller handles the error on either the stream or `done`. The other must not crash the worker as an unhandled error.
  stdout.on('error', () => {})
  done.catch(() => {})
  const ended = () =>
    stages.map(({ ended: end, stderr }) => ({ exitCode: end?.exit.code ?? null, stderr: stderr.text(), truncated: stderr.truncated() }))
  return { stdout, done, stop, ended }
}

/**
 * Starts all programs in the same tick and closes the parent's end of each pipe at once. Otherwise bytes could be lost, or a writer could
 * outlive its reader.
 */
function startAll(commands: Command[], hasInput: boolean): Stage[] {
  const stages: Stage[] = []
  try {
    for (const command of commands) {
      stages.push(startStage(command, stages.at(-1), hasInput))
    }
    return stages
  } catch (error) {
    for (const stage of stages) {
      stage.child.stdout?.destroy()
      terminate(stage).catch(() => {})
    }
    throw error
  }
}

function startStage(command: Command, previous: Stage | undefined, hasInput: boolean): Stage {
  const beginning = hasInput || command.stdin !== undefined ? 'pipe' : 'ignore'
  const launched = launch(command, [previous ? previous.child.stdout : beginning, 'pipe', 'pipe'])
  previous?.child.stdout?.destroy()
  if (!launched.child.stderr) throw new Error('a stage is started with a pipe for its messages')
  const stage: Stage = { ...launched, stderr: keepTail(launched.child.stderr, STDERR_BYTES) }
  void launched.exited.then((exit) => {
    stage.ended = { exit, at: performance.now() }
  })
  return stage
}
