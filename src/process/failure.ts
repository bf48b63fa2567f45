/** How a program's end is put into words: what ran, how it ended, the last it said. Never its environment or input. */
import { HoldfastError } from '../core/errors.ts'
import { type Command, describeCommand } from './command.ts'
import type { Exit } from './launch.ts'

const TAIL_LINES = 8
const TAIL_CHARS = 1500

export interface ExitedProgram {
  command: Command
  exit: Exit
  stderr: string
}

export function describeExit({ code, signal }: Exit): string {
  if (signal) return `was ended by ${signal}`
  return code === null ? 'could not be started' : `exited with ${code}`
}

/** Returns the last lines of stderr, with the secrets from the command's environment masked. */
export function formatStderrTail(stderr: string, command: Command): string {
  const tail = maskSecrets(stderr, command).trimEnd().split('\n').slice(-TAIL_LINES).join('\n')
  return tail.length > TAIL_CHARS ? `…${tail.slice(-TAIL_CHARS)}` : tail
}

export function processFailedError(ended: ExitedProgram, details: Record<string, unknown> = {}): HoldfastError {
  const { command, exit, stderr } = ended
  const tail = formatStderrTail(stderr, command)
  return new HoldfastError('PROCESS_FAILED', `${describeCommand(command)} ${describeExit(exit)}${tail ? `: ${tail}` : ''}`, {
    object: command.program,
    details: { command: describeCommand(command), exitCode: exit.code, signal: exit.signal, stderr: tail, ...details },
  })
}

export function cancelledError(what: string, signal: AbortSignal | undefined): HoldfastError {
  return new HoldfastError('CANCELLED', `${what} was cancelled`, { object: what, cause: signal?.reason })
}

// A program may print a secret from its environment, for example in an error about a connection string.
function maskSecrets(text: string, command: Command): string {
  let result = text
  for (const [name, value] of Object.entries(command.env ?? {})) {
    if (/PASS|SECRET|TOKEN|KEY|CREDENTIAL/i.test(name) && value.length > 3) result = result.replaceAll(value, '***')
  }
  return result
}
