/**
 * Runs programs as a pipeline, like `a | b` in a shell. Data between the programs does not pass through JavaScript.
 *
 * The output stream ends normally only if every program succeeds, so truncated output is never mistaken for complete
 * output.
 */
import { PassThrough, type Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { type Command, describeCommand, requireProgram } from './command.ts'
import { type Exit, launch, type LaunchedProgram, terminate } from './launch.ts'
import {
  cancelledError,
  type CapturedOutput,
  drainStreams,
  formatStderrTail,
  keepTail,
  processFailedError,
  waitAtMost,
} from './output.ts'
import { reclaimBuffers } from './reclaim-buffers.ts'

interface ChainOptions {
  /**
   * Input of the first program. An error on this stream fails the chain. The default is the first command's own
   * `stdin`.
   */
  stdin?: Readable
  /** Called when the operating system has accepted a chunk of `stdin`, so that its memory may be reused. */
  onInputWritten?(chunk: Buffer): void
  /** A file descriptor that receives the output of the last program, instead of `Chain.stdout`. */
  stdoutFd?: number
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
  /**
   * The output stream of the last program. The stream ends only after all programs have succeeded. If the pipeline
   * fails, the stream emits that error.
   */
  stdout: Readable
  /**
   * A promise that settles after all programs have exited. On failure, the error names the program that caused the
   * failure. The caller must consume `stdout`, or the pipeline blocks.
   */
  done: Promise<void>
  /** Stops all programs and their children, and resolves when they have exited. */
  stop(): Promise<void>
  /** Returns the exit code and stderr of each program. The values are final once the output stream has ended. */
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
  const commandLine = commands.map(describeCommand).join(' | ')
  if (options.signal?.aborted) throw cancelledError(commandLine, options.signal)
  for (const command of commands) requireProgram(command)
  const stages = startAll(commands, options)
  const stdout = new PassThrough()
  const stop = async () => {
    await Promise.all(stages.map((stage) => terminate(stage, { graceMs: options.graceMs })))
  }
  const done = superviseChain({ ...options, stages, commandLine, stdout, stop })
  // A caller handles the error on either the stream or `done`. The other must not crash the worker as an unhandled
  // error.
  stdout.on('error', () => {})
  done.catch(() => {})
  const ended = () =>
    stages.map(({ ended: end, stderr }) => ({
      exitCode: end?.exit.code ?? null,
      stderr: stderr.text(),
      truncated: stderr.truncated(),
    }))
  return { stdout, done, stop, ended }
}

/**
 * Starts all programs of a pipeline synchronously, and closes this process's end of each connecting pipe immediately.
 * Otherwise Node could consume bytes meant for the next program, or a program could keep writing after its reader has
 * exited.
 */
function startAll(commands: Command[], { stdin, stdoutFd }: ChainOptions): Stage[] {
  const stages: Stage[] = []
  try {
    for (const [index, command] of commands.entries())
      stages.push(
        startStage(command, stages.at(-1), stdin !== undefined, index === commands.length - 1 ? stdoutFd : undefined),
      )
    return stages
  } catch (error) {
    for (const stage of stages) {
      stage.child.stdout?.destroy()
      terminate(stage).catch(() => {})
    }
    throw error
  }
}

function startStage(command: Command, previous: Stage | undefined, hasInput: boolean, stdoutFd?: number): Stage {
  const firstInput = hasInput || command.stdin !== undefined ? 'pipe' : 'ignore'
  const launched = launch(command, [previous ? previous.child.stdout : firstInput, stdoutFd ?? 'pipe', 'pipe'])
  previous?.child.stdout?.destroy()
  if (!launched.child.stderr) throw new Error('a pipeline stage has no stderr pipe')
  const stage: Stage = { ...launched, stderr: keepTail(launched.child.stderr, STDERR_BYTES) }
  void launched.exited.then((exit) => {
    stage.ended = { exit, at: performance.now() }
  })
  return stage
}

interface Stage extends LaunchedProgram {
  stderr: CapturedOutput
  ended?: { exit: Exit; at: number }
  /**
   * True if the program was still running when the pipeline was stopped, so that its exit status is not the cause of
   * the failure.
   */
  stopped?: boolean
}

interface SupervisedChain extends ChainOptions {
  stages: Stage[]
  /** The command line of the pipeline, such as `a | b`, for error messages. */
  commandLine: string
  stdout: PassThrough
  stop(): Promise<void>
}

/**
 * How long to wait after one program fails before stopping the others, which may be about to fail for the same reason.
 * The value is generous enough for a busy machine.
 */
const SAME_CAUSE_MS = 500

/**
 * Resolves when all programs have succeeded and all input and output is transferred. Otherwise stops the programs and
 * rejects.
 */
async function superviseChain(chain: SupervisedChain): Promise<void> {
  const { stages, stdout, signal } = chain
  const aborted = Promise.withResolvers<never>()
  const abort = () => aborted.reject(cancelledError(chain.commandLine, signal))
  signal?.addEventListener('abort', abort, { once: true })
  try {
    const work = [pipeInput(chain), pipeOutput(chain), ...stages.map((stage) => requireSuccessfulExit(stage, chain))]
    await Promise.race([aborted.promise, Promise.all(work)])
    await drainStreams(...stages.map(({ child }) => child.stderr))
    stdout.end()
  } catch (error) {
    const failure = await stopAndDiagnose(chain, error)
    stdout.destroy(failure)
    throw failure
  } finally {
    signal?.removeEventListener('abort', abort)
  }
}

async function requireSuccessfulExit(stage: Stage, { accept = [0] }: SupervisedChain): Promise<void> {
  const { code } = await stage.exited
  if (code === null || !accept.includes(code)) throw new StageFailed()
}

/**
 * An internal error that is thrown if a program in the pipeline fails. The root cause is determined after all programs
 * have exited.
 */
class StageFailed extends Error {}

async function stopAndDiagnose(chain: SupervisedChain, error: unknown): Promise<Error> {
  const { stages } = chain
  const allExited = () => Promise.all(stages.map((stage) => stage.exited))
  if (error instanceof StageFailed || error instanceof InputRefused) await waitAtMost(SAME_CAUSE_MS, allExited())
  for (const stage of stages) stage.stopped = stage.ended === undefined
  await chain.stop()
  stages.at(-1)?.child.stdout?.destroy()
  await allExited()
  await drainStreams(...stages.map(({ child }) => child.stderr))
  if (error instanceof StageFailed) return findRootCause(stages)
  if (!(error instanceof InputRefused)) return error as Error
  if (listFailedStages(stages).length > 0) return findRootCause(stages)
  const message = `${describeCommand(error.command)} stopped reading before the end of its input`
  return errors.processFailed(message, { object: error.command.program, cause: error.cause })
}

/**
 * Returns the error of the program that most likely caused a pipeline to fail. Prefers the leftmost failed program that
 * wrote to stderr and did not fail with a broken pipe.
 *
 * Exit order is only a fallback: a failing program may close its output early, so that the next program exits first.
 */
function findRootCause(stages: Stage[]): HoldfastError {
  const byExit = listFailedStages(stages).sort((a, b) => a.ended.at - b.ended.at)
  const causes = listFailedStages(stages).filter((stage) => !hasBrokenPipe(stage))
  const culprit =
    causes.find(({ stderr }) => stderr.text().trim() !== '') ??
    byExit.find((stage) => causes.includes(stage)) ??
    byExit[0]
  if (!culprit) throw new Error('the pipeline failed, but none of its stages did')
  const all = stages.map((stage) => ({
    command: describeCommand(stage.command),
    exit: stage.ended?.exit ?? { code: null, signal: null },
    stderr: formatStderrTail(stage.stderr.text(), stage.command),
  }))
  return processFailedError(culprit.command, culprit.ended.exit, culprit.stderr.text(), { stages: all })
}

// Node's pipes are sockets. A writer sees a connection reset if its reader died with unread bytes, and SIGPIPE or EPIPE
// otherwise.
function hasBrokenPipe({ ended, stderr }: EndedStage): boolean {
  return ended.exit.signal === 'SIGPIPE' || /broken pipe|connection reset by peer/i.test(stderr.text())
}

type EndedStage = Stage & Required<Pick<Stage, 'ended'>>

function listFailedStages(stages: Stage[]): EndedStage[] {
  return stages.filter(
    (stage): stage is EndedStage => !stage.stopped && stage.ended !== undefined && stage.ended.exit.code !== 0,
  )
}

/**
 * An internal error that is thrown if the first program closes its stdin before the input ends, even if the program
 * exits with 0.
 */
class InputRefused extends Error {
  readonly command: Command

  constructor(command: Command, cause: unknown) {
    super('', { cause })
    this.command = command
  }
}

async function pipeInput({ stages, stdin, commandLine, onInputWritten }: SupervisedChain): Promise<void> {
  const first = stages[0]
  const childStdin = first?.child.stdin
  if (!first || !childStdin) return
  if (!stdin) {
    childStdin.on('error', () => {})
    childStdin.end(first.command.stdin)
    return
  }
  let origin: 'source' | 'program' | undefined
  stdin.once('error', () => {
    origin ??= 'source'
  })
  childStdin.once('error', () => {
    origin ??= 'program'
  })
  try {
    const piped = pipeline(stdin, childStdin)
    // This listener runs after the pipe has queued the chunk, and writes complete in order.
    if (onInputWritten)
      stdin.on('data', (chunk: Buffer) => childStdin.write('', (error) => error || onInputWritten(chunk)))
    await piped
  } catch (error) {
    // Node closes the stdin of an exited program without emitting an error.
    const exited = first.child.exitCode !== null || first.child.signalCode !== null
    if (origin === 'program' || (origin === undefined && exited)) throw new InputRefused(first.command, error)
    throw errors.processFailed(`the input of ${commandLine} failed: ${messageOf(error)}`, {
      object: commandLine,
      cause: error,
    })
  }
}

// Does not end `stdout`: `superviseChain` does so after all programs have succeeded.
async function pipeOutput({ stages, stdout, commandLine }: SupervisedChain): Promise<void> {
  const from = stages.at(-1)?.child.stdout
  if (!from) return
  try {
    const piped = pipeline(from, stdout, { end: false })
    from.on('data', (chunk: Buffer) => reclaimBuffers(chunk.length))
    await piped
  } catch (error) {
    throw errors.processFailed(`Cannot read the output of ${commandLine}: ${messageOf(error)}`, {
      object: commandLine,
      cause: error,
    })
  }
}
