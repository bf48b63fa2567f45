/**
 * Builds a command-line program from command groups, with shared error handling and exit codes. Every command loads this module, so keep
 * its imports light.
 */
import { Command, CommanderError } from 'commander'
import { DEFAULT_CONFIG_FILE } from '../config/load.ts'
import { EXIT, HoldfastError } from '../core/errors.ts'
import { VERSION } from '../core/version.ts'
import type { CommandContext, GlobalOptions, CliWiring } from './context.ts'
import { createOutput, type Streams } from './output.ts'
import { type Failure, failureFromHoldfastError, createFailure } from '../temporal/runs/plain-failure.ts'
import { findCommandName, getExitCodeOffset } from './argv.ts'

/** Wraps a handler as a Commander action. The handler receives the context as its first argument and may return an exit code. */
export type ActionWrapper = <A extends unknown[]>(
  handler: (context: CommandContext, ...args: A) => Promise<number> | Promise<void>,
) => (...args: A) => Promise<void>

/** The description of each exit code. Scripts rely on these codes. */
export const EXIT_MEANINGS: Record<keyof typeof EXIT, string> = {
  ok: 'done',
  failed: 'failed',
  usage: 'wrong input or configuration',
  degraded: 'done, but something is missing or needs attention',
  refused: 'refused: protected, not approved, not ready, or too late',
  busy: 'busy: another run holds the resource',
  notFound: 'not found',
  integrity: 'an integrity check or a verification failed',
  unreachable: 'a server cannot be reached',
  cancelled: 'cancelled, or left with Ctrl-C while the run continues',
}

const exitLines = (Object.keys(EXIT) as (keyof typeof EXIT)[]).map((name) => `  ${String(EXIT[name]).padStart(3)}  ${EXIT_MEANINGS[name]}`)

export interface Program {
  /** Runs a command and returns its exit code. Never rejects. */
  run(args: string[]): Promise<number>
  readonly command: Command
}

/** Registers a group of related commands. */
export type CommandGroup = (program: Command, action: ActionWrapper) => void

/** Creates a program from command groups. The keys of `groups` are the headings in the help text. */
export function buildProgram(groups: Readonly<Record<string, CommandGroup>>, wiring: CliWiring, streams?: Streams): Program {
  let exitCode: number = EXIT.ok
  const program = new Command('holdfast')
  const action: ActionWrapper =
    (handler) =>
    async (...args) => {
      const options = program.opts<GlobalOptions>()
      const context: CommandContext = { wiring, options, output: createOutput(options.json, streams) }
      exitCode = (await handler(context, ...args)) || (context.lacking ? EXIT.degraded : EXIT.ok)
    }
  program
    .description('Backup and disaster recovery as Temporal workflows.')
    .version(VERSION)
    .option('-c, --config <file>', 'use this configuration; HOLDFAST_CONFIG or holdfast.yaml by default')
    .option('--json', 'print one JSON document on stdout; errors as one on stderr', false)
    .hook('preAction', () => {
      if (!program.opts<Partial<GlobalOptions>>().config)
        program.setOptionValue('config', process.env['HOLDFAST_CONFIG'] || DEFAULT_CONFIG_FILE)
    })
    .addHelpText('afterAll', `\nExit codes:\n${exitLines.join('\n')}`)
    .configureOutput({ writeErr: () => {}, writeOut: (text) => void (streams?.out ?? process.stdout).write(text) })
    .exitOverride()
    .showHelpAfterError(false)
  for (const [heading, add] of Object.entries(groups)) add(program.commandsGroup(heading), action)
  return {
    command: program,
    async run(args) {
      exitCode = EXIT.ok
      try {
        await program.parseAsync(args, { from: 'user' })
        return exitCode
      } catch (error) {
        return reportFailure(error, createOutput(args.includes('--json'), streams), {
          program,
          troubleFrom: getExitCodeOffset(findCommandName(args)),
        })
      }
    },
  }
}

interface FailureContext {
  program: Command
  troubleFrom: number
}

async function reportFailure(error: unknown, output: CommandContext['output'], failureContext: FailureContext): Promise<number> {
  if (error instanceof CommanderError && error.exitCode === 0) return EXIT.ok
  const failure = await classifyCommandError(error, output, failureContext.program)
  if (typeof failure === 'number') return failure
  const exitCode = failureContext.troubleFrom + failure.exitCode
  output.failure({ ...failure, exitCode })
  return exitCode
}

/** Converts an error to a `Failure`. If the user only detached from a run, prints how to resume watching and returns the exit code. */
async function classifyCommandError(error: unknown, output: CommandContext['output'], program: Command): Promise<Failure | number> {
  if (error instanceof CommanderError) {
    const message = error.code === 'commander.help' ? 'a command is missing' : error.message.replace(/^error: /, '')
    return createFailure('INPUT_INVALID', message, { next: `${helpCommandFor(program)} --help` })
  }
  if (error instanceof HoldfastError) return failureFromHoldfastError(error)
  // Imported lazily, because loading the Temporal client takes longer than most commands run.
  const [{ Detached }, { failureOf }] = await Promise.all([import('./follow.ts'), import('../temporal/runs/failure.ts')])
  if (!(error instanceof Detached)) return failureOf(error)
  const { value, lines } = error.answer()
  output.result(value, lines)
  return EXIT.cancelled
}

/** Returns the command whose `--help` to suggest. */
function helpCommandFor(program: Command): string {
  const [name] = program.args
  return program.commands.some((command) => command.name() === name) ? `holdfast ${name}` : 'holdfast'
}
