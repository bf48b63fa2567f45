/** Describes a program to run, and locates its executable. */
import { abbreviateRecipient } from '../core/age-recipients.ts'

/** A program with its arguments and environment, for `run`, `startChain` or `startDaemon`. */
export interface Command {
  program: string
  /** Must not contain secrets, because every user of the machine can read the arguments of a process. */
  args: readonly string[]
  /** Added to the worker's environment. May contain secrets. */
  env?: Readonly<Record<string, string>>
  cwd?: string
  /** The operating system user to run as. Ignored unless the worker is root. */
  user?: string | undefined
  /** Written to stdin, which is then closed. */
  stdin?: string | Buffer
}

/** Formats a command as one line for messages, without its environment and input. */
export function describeCommand(command: Command): string {
  return [command.program, ...command.args.map((word) => (word.startsWith('age1') ? abbreviateRecipient(word) : word))]
    .map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : JSON.stringify(word)))
    .join(' ')
}
