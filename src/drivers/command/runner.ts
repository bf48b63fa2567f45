/**
 * Runs the commands of a `command` source with its environment and timeout, redacts secrets, and parses their output.
 */
import { errors, HoldfastError } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { maskSecrets } from '../../util/logging/redaction.ts'
import type { Command } from '../../util/process/command.ts'
import { run, type RunResult } from '../../util/process/run.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { CommandSourceConfig } from './config.ts'

export type CommandJob = Job<CommandSourceConfig>

/** Values that a command receives as `HOLDFAST_*` environment variables. */
export interface CommandVariables {
  target: 'scratch' | 'source'
  dir?: string
  point?: string
  depth?: 'restore' | 'full'
}

export const ANY_EXIT_CODE = Array.from({ length: 256 }, (_, code) => code)

/**
 * Runs a command to completion, and returns its redacted output. Throws on a non-zero exit code, unless `accept` lists
 * it.
 */
export async function runCommand(
  job: CommandJob,
  argv: readonly string[],
  variables: CommandVariables,
  accept?: number[],
): Promise<RunResult> {
  const { command, timeoutMs, redact } = await prepareCommand(job, argv, variables)
  try {
    // The lines of these two commands are results, and the lost ones could be the failures.
    const needsAllOutput = argv === job.config.commands.verify || argv === job.config.commands.counts
    const result = await run(command, { signal: job.signal, accept, timeoutMs, mustProgress: true, needsAllOutput })
    return { ...result, stdout: redact(result.stdout), stderr: redact(result.stderr) }
  } catch (error) {
    throw redactError(error, redact)
  }
}

/**
 * Prepares the source's `backup` or `restore` command, and passes it to the callback `stream` for execution. The
 * callback's signal is aborted after the source's `timeout`, and this function then throws PROCESS_TIMEOUT.
 */
export async function withStreamingCommand<T>(
  job: CommandJob,
  step: 'backup' | 'restore',
  variables: CommandVariables,
  stream: (command: Command, signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const { config, source, signal } = job
  const { command, timeoutMs, redact } = await prepareCommand(job, config.commands[step], variables)
  const timeout = AbortSignal.timeout(timeoutMs)
  try {
    return await stream(command, AbortSignal.any([signal, timeout]))
  } catch (error) {
    if (signal.aborted || !timeout.aborted) throw redactError(error, redact)
    throw errors.processTimeout(`the ${step} command of ${source} did not finish within ${config.timeout}`, {
      object: source,
      next: 'check why the command is slow, or raise the timeout setting of the source',
    })
  }
}

async function prepareCommand(
  { config, source, secret }: CommandJob,
  [program = '', ...args]: readonly string[],
  variables: CommandVariables,
) {
  const env: Record<string, string> = {}
  for (const [name, reference] of Object.entries(config.env)) env[name] = await secret(reference)
  // Commands may echo a secret, for example in an error about a wrong password.
  const secrets = Object.values(env)
  for (const [name, value] of Object.entries({ source, ...variables })) env[`HOLDFAST_${name.toUpperCase()}`] = value
  return {
    command: { program, args, env, user: config.osUser },
    timeoutMs: parseDurationMs(config.timeout),
    redact: (text: string) => maskSecrets(text, secrets),
  }
}

/**
 * Returns a copy of a `HoldfastError` with secrets redacted. The copy has no `cause`, because the cause contains the
 * unredacted text.
 */
function redactError(error: unknown, redact: (text: string) => string): unknown {
  if (!(error instanceof HoldfastError)) return error
  const details = JSON.parse(JSON.stringify(error.details), (_, value: unknown) =>
    typeof value === 'string' ? redact(value) : value,
  )
  const { code, message, next, retryable, object } = error
  return new HoldfastError(code, redact(message), {
    object: object && redact(object),
    next: redact(next),
    retryable,
    details,
  })
}

/** Parses `name value` lines, where the value is the last word. Ignores other lines and `#` comments. */
export function parseCounts(text: string): Record<string, string> {
  const found = text.split('\n').flatMap((line) => {
    const [, name, value] = /^\s*(\S.*?)\s+(\S+)\s*$/.exec(line) ?? []
    return name !== undefined && value !== undefined && !name.startsWith('#') ? [[name, value] as const] : []
  })
  return Object.fromEntries(found)
}

/**
 * Parses Test Anything Protocol (TAP) output into checks: `ok 1 - name`, `not ok name: why` and the plan `1..3`. Adds a
 * failed check if the number of results differs from the plan.
 */
export function parseTapOutput(text: string): VerificationCheck[] {
  const checks: VerificationCheck[] = []
  let planned: number | undefined
  for (const line of text.split('\n')) {
    const plan = /^1\.\.(\d+)\s*$/.exec(line)?.[1]
    if (plan !== undefined) planned = Number(plan)
    const [, not, words] = /^(not )?ok\b(?:\s+\d+\b)?\s*(?:-\s*)?(.*)$/.exec(line) ?? []
    if (words === undefined) continue
    const [name = '', reason = ''] = not ? splitNameAndReason(words) : [words]
    checks.push({
      id: 'tap-test',
      name: name || `check ${checks.length + 1}`,
      ok: !not,
      expected: 'ok',
      actual: not ? `not ok${reason && `: ${reason}`}` : 'ok',
    })
  }
  if (planned !== undefined && planned !== checks.length)
    checks.push({ id: 'tap-plan', name: 'plan', ok: false, expected: `${planned} checks`, actual: `${checks.length}` })
  return checks
}

function splitNameAndReason(words: string): [string, string] {
  const at = words.indexOf(': ')
  return at < 0 ? [words, ''] : [words.slice(0, at), words.slice(at + 2)]
}
