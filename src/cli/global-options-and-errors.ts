/**
 * Builds a command-line program from command groups, with shared error handling and exit codes. Every command loads
 * this module, so keep its imports light.
 */
import { Command, CommanderError, type Option, type OptionValues } from 'commander'
import { DEFAULT_CONFIG_FILE } from '../config/read-file.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type { WorkflowResult } from '../contract/results.ts'
import { EXIT, HoldfastError, messageOf } from '../core/errors.ts'
import { VERSION } from '../core/version.ts'
import { formatWorkflowResult } from '../results/format-result.ts'
import { createFailure, type Failure } from '../temporal/runs/plain-failure.ts'
import { getExitCodeOffset } from './argv.ts'
import { type CliWiring, type CommandContext, EarlyExit } from './context.ts'
import { createOutput, type Streams } from './output.ts'
import type { Lines } from '../results/summarize-result.ts'

/** The description of each exit code. Scripts rely on these codes. */
export const EXIT_MEANINGS: Record<keyof typeof EXIT, string> = {
  ok: 'success',
  failed: 'failure',
  usage: 'invalid input or configuration',
  degraded: 'finished, but something is missing or needs attention',
  refused: 'refused: protected, not approved, not ready, or too late',
  busy: 'busy: another run holds the resource',
  notFound: 'not found',
  integrity: 'an integrity check or a verification failed',
  unreachable: 'a server is unreachable',
  unconfirmed: 'nothing was changed: the request waits for a confirmation, was declined, or expired',
  cancelled: 'cancelled, or detached with Ctrl-C while the run continues',
}

/**
 * The function that implements a command. `values` has the options and arguments by camel-case name. May return an exit
 * code.
 */
type CommandHandler<Values> = (context: CommandContext, values: Values) => Promise<number> | Promise<void>
type HandlerRunner = (handler: CommandHandler<OptionValues>, values: OptionValues) => Promise<void>

/** A Commander command whose handler receives a {@link CommandContext}. */
export class CliCommand extends Command {
  readonly #runHandler: HandlerRunner

  constructor(name: string | undefined, runHandler: HandlerRunner) {
    super(name)
    this.#runHandler = runHandler
  }

  override createCommand(name?: string): CliCommand {
    return new CliCommand(name, this.#runHandler)
  }

  /**
   * Checks the options of one form of the command, such as `worker` of `service install`. Options are named like
   * `--port`.
   *
   * @returns The options that the user gave.
   * @throws CommanderError if a required option is missing, or if a given option is in neither list.
   */
  checkOptions(form: string, optional: (string | undefined)[], required: string[] = []): Option[] {
    const given = this.options.filter((option) => this.getOptionValueSource(option.attributeName()) === 'cli')
    for (const { long } of given)
      if (![...optional, ...required].includes(long)) this.error(`${long} does not apply to ${form}`)
    for (const flag of required) if (!given.some(({ long }) => long === flag)) this.error(`${form} needs ${flag}`)
    return given
  }

  /** Sets the function that implements the command. */
  handle<Values = OptionValues>(handler: CommandHandler<Values>): this {
    return this.action(() => {
      const args = this.registeredArguments.map((argument, at) => [
        toCamelCase(argument.name()),
        this.processedArgs[at],
      ])
      return this.#runHandler(handler as CommandHandler<OptionValues>, { ...this.opts(), ...Object.fromEntries(args) })
    })
  }

  /**
   * Makes the command start a workflow, show the workflow's progress and print the result.
   *
   * @param toInput - Converts the command's arguments and options, except `--detach`, to the workflow input that
   *   src/contract/inputs.ts defines. By default, they are passed unchanged.
   */
  startsWorkflow<T extends WorkflowType>(
    type: T,
    format: (result: WorkflowResult<T>, values: OptionValues) => Lines = (result) => formatWorkflowResult(type, result),
    toInput = (values: OptionValues) => values,
  ): this {
    return this.handle(async (context, { detach, ...values }) => {
      const { runAndPrint } = await import('./follow.ts')
      await runAndPrint(context, type, toInput(values), { detach, format: (result) => format(result, values) })
    })
  }
}

const toCamelCase = (name: string): string => name.replace(/-(.)/g, (_, letter: string) => letter.toUpperCase())

export interface Program {
  /** Runs a command and returns its exit code. Never rejects. */
  run(args: string[]): Promise<number>
  readonly command: Command
}

/** The functions that register commands, by their heading in the help text. */
export type CommandGroups = Record<string, ((program: CliCommand) => void)[]>

/**
 * The commands that continue with the configuration that `holdfast up` applied last, if the file is invalid. They only
 * read, or they start runs, which its worker executes with that same configuration.
 */
const LAST_VALID_COMMANDS = ['status', 'point', 'restore', 'instance', 'run', 'backup', 'verify', 'failover']

/** Creates a program from command groups. `streams` defaults to the stdout and stderr of the process. */
export function buildProgram(groups: CommandGroups, wiring: CliWiring, streams?: Streams): Program {
  let exitCode: number = EXIT.ok
  const program: CliCommand = new CliCommand('holdfast', async (handler, values) => {
    const { config, json } = program.opts()
    const output = createOutput(json, streams)
    const options: CommandContext['options'] = {
      config: config || process.env['HOLDFAST_CONFIG'] || DEFAULT_CONFIG_FILE,
      json,
      asOf: values['asOf'],
    }
    // An offline restore into a database takes its destination from the file, and the rejected edit may have changed
    // that.
    const writesDirectly = values['offline'] && (values['inPlace'] || values['server'])
    if (LAST_VALID_COMMANDS.includes(program.args[0] ?? '') && !writesDirectly)
      options.onInvalidConfig = (error) =>
        output.settled(`warning: the last valid configuration is used, because ${messageOf(error)}`)
    const context: CommandContext = { wiring, options, output, actor: values['requestedBy'] }
    const explain = async (error: unknown) => {
      throw error instanceof HoldfastError
        ? await (await import('./hidden-objects.ts')).explainError(error, context, values)
        : error
    }
    exitCode = (await handler(context, values).catch(explain)) || (context.isDegraded ? EXIT.degraded : EXIT.ok)
  })
  const exitCodes = Object.entries(EXIT).map(
    ([name, code]) => `  ${String(code).padStart(3)}  ${EXIT_MEANINGS[name as keyof typeof EXIT]}`,
  )
  program
    .description('Backup and disaster recovery as Temporal workflows.')
    .version(VERSION)
    .option('-c, --config <file>', 'configuration file (default: HOLDFAST_CONFIG or holdfast.yaml)')
    .option('--json', 'print the result on stdout, or the error on stderr, as one JSON document', false)
    .addHelpText('after', `\nExit codes:\n${exitCodes.join('\n')}`)
    .configureOutput({ writeErr: () => {}, writeOut: (text) => void (streams?.out ?? process.stdout).write(text) })
    .exitOverride()
  for (const [heading, group] of Object.entries(groups))
    for (const addCommands of group) addCommands(program.commandsGroup(heading))
  return {
    command: program,
    async run(args) {
      exitCode = EXIT.ok
      try {
        await program.parseAsync(args, { from: 'user' })
        return exitCode
      } catch (error) {
        // Commander also throws after it has printed the help or the version.
        if (error instanceof CommanderError && error.exitCode === 0) return EXIT.ok
        const output = createOutput(args.includes('--json'), streams)
        if (error instanceof EarlyExit) {
          output.result(error.value, error.lines)
          return error.exitCode
        }
        const failure = await toFailure(error, program)
        failure.exitCode += getExitCodeOffset(args)
        output.failure(failure)
        return failure.exitCode
      }
    },
  }
}

async function toFailure(error: unknown, program: Command): Promise<Failure> {
  if (error instanceof HoldfastError) return createFailure(error.code, error.message, error)
  // Imported lazily, because loading the Temporal client takes longer than most commands run.
  if (!(error instanceof CommanderError)) return (await import('../temporal/runs/convert-failure.ts')).toFailure(error)
  const commanderText = error.message
  const message = error.code === 'commander.help' ? 'a command is missing' : commanderText.replace(/^error: /, '')
  return createFailure('INPUT_INVALID', message, { next: `${getInvokedCommandPath(program)} --help` })
}

/**
 * Returns the command and subcommands that the user typed, up to the first unknown word, such as
 * `holdfast run approve`.
 */
function getInvokedCommandPath(command: Command): string {
  const subcommand = command.commands.find((candidate) => candidate.name() === command.args[0])
  return subcommand ? `${command.name()} ${getInvokedCommandPath(subcommand)}` : command.name()
}
