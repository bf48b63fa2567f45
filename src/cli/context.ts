/** Defines the context that every CLI command receives, and helpers for options that several commands share. */
import { userInfo } from 'node:os'
import type { Client } from '@temporalio/client'
import { InvalidArgumentError, Option } from 'commander'
import { viewConfigAsOf } from '../config/as-of.ts'
import type { Config } from '../config/schema.ts'
import { errors, EXIT } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import type { SandboxProblem } from '../util/process/sandbox.ts'
import type { TemporalEndpoint } from '../util/network/temporal-connection.ts'
import type { CommandOutput } from './output.ts'
import type { OpenedServices } from '../history/opened-services.ts'
import { parseTime } from '../core/time/parse-time.ts'
import { capitalize } from '../core/format.ts'
import { STOP_SIGNALS } from '../util/process/stop-signals.ts'

/** Options of `holdfast worker`. */
export interface WorkerCommandOptions {
  configFile: string
  roles: string
  onReady(info: { address: string; roles: string }): Promise<void>
}

/** Where the web UI listens. */
export interface ListenOptions {
  host?: string
  port: number
  /** Paths of the PEM files with the certificate chain and the private key. */
  tls?: { cert: string; key: string }
}

/** Options of `holdfast up`. */
export interface UpOptions {
  configFile: string
  stateDir: string
  page: ListenOptions
  /** The port of the Temporal UI. If absent, the UI is disabled. */
  uiPort?: number
  /** If false, schedules are not changed and no first backups are taken. */
  hasSchedules: boolean
  onReady(info: {
    config: Config
    pageUrl: string
    stateFile: string
    uiUrl?: string
    sandboxProblem?: SandboxProblem
  }): Promise<void>
  /** Receives messages for the user, such as the outcome of a reload. */
  report(message: string): void
}

/** The functions that workers/command-line.ts injects into the CLI, because code in src/ may not import them. */
export interface CliWiring {
  /** Runs a worker until the process is stopped. */
  serve(options: WorkerCommandOptions): Promise<void>
  /** Runs a Temporal server, a worker with all roles and the web UI until the process is stopped. */
  up(options: UpOptions): Promise<void>
  openServices(config: Config): OpenedServices | Promise<OpenedServices>
}

/** The first argument of every command handler. */
export interface CommandContext {
  wiring: CliWiring
  options: {
    config: string
    json: boolean
    /** The value of `--as-of`, if the command has that option. */
    asOf?: string
    /**
     * Set if the command may continue with the last valid configuration. Receives the error of the file in that case.
     */
    onInvalidConfig?(error: unknown): void
  }
  output: CommandOutput
  /** The value of `--by`, if the command has that option. */
  actor?: string
  /** True if the run finished, but an optional part failed. The command then exits with code 3 (degraded). */
  isDegraded?: boolean
}

/** Ends a command before its run has ended, with a normal result on stdout instead of an error. */
export class EarlyExit extends Error {
  readonly exitCode: number
  /** The result for `--json`. */
  readonly value: object
  readonly lines: string[]

  constructor(exitCode: number, value: object, lines: string[]) {
    super(lines.join('\n'))
    this.exitCode = exitCode
    this.value = value
    this.lines = lines
  }
}

/** Thrown if the user stops following a run. The run continues, and the output says how to watch or stop it. */
export class Detached extends EarlyExit {
  constructor(workflowId: string) {
    const follow = `holdfast run follow ${quoteShellArg(workflowId)}`
    const needsReason = /^(failover|failback|rebuild-standby|drill)\//.test(workflowId)
    const stop = `holdfast run cancel ${workflowId}${needsReason ? ' --reason <text>' : ''}`
    const lines = [`${workflowId} continues in the background`, `to watch it: ${follow}`, `to stop it:  ${stop}`]
    super(EXIT.cancelled, { workflowId, detached: true, follow, stop }, lines)
  }
}

/**
 * Runs `use` with a Temporal client and the configuration, and closes the connection afterwards.
 *
 * @throws TEMPORAL_UNREACHABLE if the connection fails.
 */
export async function withTemporalClient<T>(
  context: CommandContext,
  use: (client: Client, config: Config) => Promise<T>,
): Promise<T> {
  const config = await loadCommandConfig(context)
  return withClientOf(config.temporal, (client) => use(client, config))
}

/** Like {@link withTemporalClient}, for a command that needs no configuration apart from the server. */
export async function withClientOf<T>(endpoint: TemporalEndpoint, use: (client: Client) => Promise<T>): Promise<T> {
  const client = await (await import('../util/network/temporal-connection.ts')).connectClient(endpoint)
  try {
    return await use(client)
  } finally {
    await client.connection.close()
  }
}

/**
 * Loads the configuration of a command, with its discovered databases. The parser is imported here, so that
 * `holdfast backup` can start without it.
 */
export async function loadCommandConfig({ options }: Pick<CommandContext, 'options'>): Promise<Config> {
  const { loadConfigOrLastValid } = await import('../config/last-valid.ts')
  const { resolveStateDir } = await import('../util/process/state-lock.ts')
  const { config: written, rejection } = await loadConfigOrLastValid(options.config, resolveStateDir(options.config))
  if (rejection && !options.onInvalidConfig) throw rejection
  if (rejection) options.onInvalidConfig?.(rejection)

  const { asOf } = options
  const config = { ...written, temporal: await selectCommandTemporal(options.config, written.temporal) }
  if (!config.serverSources) return viewConfigAsOf(config, asOf)
  return viewConfigAsOf(
    await (await import('../config/discovery/load-inventories.ts')).loadInventories(config, { asOf }),
    asOf,
  )
}

/** Returns the settings of the Temporal server in use, which is the standby after a takeover. */
export async function selectCommandTemporal<T extends TemporalEndpoint>(configFile: string, written: T): Promise<T> {
  if (!written.standby) return written
  const { resolveStateDir } = await import('../util/process/state-lock.ts')
  return (await import('../temporal/control-plane.ts')).selectTemporal(written, resolveStateDir(configFile))
}

/** Opens the repositories and drivers, runs the callback `use`, and closes them afterwards. Does not need Temporal. */
export async function withServices<T>(
  { options, wiring }: CommandContext,
  use: (services: OpenedServices, config: Config) => Promise<T>,
): Promise<T> {
  const config = await loadCommandConfig({ options })
  const services = await wiring.openServices(config)
  try {
    return await use(services, config)
  } finally {
    await services.close()
  }
}

/** Runs `use` with a signal that Ctrl-C, SIGTERM and SIGHUP abort, so that it can clean up. */
export async function withInterruptSignal<T>(use: (signal: AbortSignal) => Promise<T>): Promise<T> {
  const controller = new AbortController()
  const abort = (name: NodeJS.Signals) =>
    controller.abort(new Error(`stopped by ${name === 'SIGINT' ? 'Ctrl-C' : name}`))
  for (const name of STOP_SIGNALS) process.on(name, abort)
  try {
    return await use(controller.signal)
  } finally {
    for (const name of STOP_SIGNALS) process.off(name, abort)
  }
}

/**
 * Parses a repeatable option. Commander's variadic options are not used because they would consume the positional
 * arguments.
 */
export const collectRepeated = (value: string, previous: string[] = []): string[] => [...previous, value]

/** Returns an option parser that accepts only the given values, so that a typo fails before any server is contacted. */
export const oneOf =
  (allowed: readonly string[]) =>
  (value: string): string => {
    if (allowed.includes(value)) return value
    throw new InvalidArgumentError(`one of ${allowed.join(', ')}`)
  }

/**
 * Parses a TCP port number.
 *
 * @param options - `least` is the lowest accepted port (default 1). `next` is the advice to include in the error.
 * @throws INPUT_INVALID if the text is not a valid port.
 */
export function parsePort(text: string, { next, least = 1 }: { next: string; least?: number }): number {
  const port = Number(text)
  if (Number.isInteger(port) && port >= least && port < 65_536) return port
  throw errors.inputInvalid(`"${text}" is not a port`, { object: text, next })
}

/** The `--detach` option, for commands that start a long run. */
export const DETACH_OPTION = ['--detach', 'print the ID of the run without waiting for it', false] as const

/** The `--retrieve` option. Retrieval from an archive storage class costs money, so the user must request it. */
export const RETRIEVE_OPTION = [
  '--retrieve',
  'retrieve data from an archive storage class first, which takes hours',
  false,
] as const

/** Parses the argument of an option to ISO 8601. Throws with a question if it names no single moment. */
export function parseTimeArgument(text: string): string {
  const { time, problem } = parseTime(text)
  if (problem !== undefined) throw new InvalidArgumentError(capitalize(problem))
  return time
}

/** The `--as-of` option. {@link loadCommandConfig} applies it. */
export const AS_OF_OPTION = [
  '--as-of <time>',
  'use the objects that an S3 bucket with versioning had at this time',
  (text: string) => new Date(parseTimeArgument(text)).toISOString(),
] as const

/** The `--scenario` option, for recoveries that are measured against objectives. */
export const SCENARIO_OPTION = [
  '--scenario <name>',
  'measure the recovery against the objectives of this scenario',
] as const
/** The `--confirm` option, for commands that otherwise show a preview and ask. */
export const CONFIRM_OPTION = [
  '--confirm <fingerprint>',
  'do not ask: the fingerprint that the preview prints',
] as const
/** The `--reason` option, for actions that the audit log records. */
export const REASON_OPTION = ['--reason <text>', 'reason, for the audit log'] as const

/**
 * Creates the `--by` option, which names the person who runs the command and defaults to the logged-in user. The value
 * is stored as `requestedBy`, the field name in workflow inputs.
 */
export function byOption(description = 'your name, for the audit log'): Option {
  const option = new Option('--by <name>', description).default(getCurrentUser(), 'the current user')
  option.attributeName = () => 'requestedBy'
  return option
}

/** Returns the name of the person who runs the command. */
export function getCurrentUser(): string {
  try {
    // Under sudo, use the invoking user instead of root, because two-person approval compares names.
    return process.env['SUDO_USER'] || process.env['USER'] || userInfo().username
  } catch {
    return 'unknown'
  }
}
