/** Runs the commands of a `command` source with its environment and timeout, redacts secrets, and parses their output. */
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records.ts'
import type { Command } from '../../process/command.ts'
import { run, type RunResult } from '../../process/run.ts'
import type { DriverDependencies } from '../legacy.ts'
import type { CommandSourceConfig } from './config.ts'

export type CommandStep = keyof CommandSourceConfig['commands']

/** Values that a command receives as `HOLDFAST_*` environment variables. */
export interface CommandVariables {
  target: 'scratch' | 'live'
  dir?: string
  point?: string
  depth?: 'restore' | 'full'
}

export interface CommandRunner {
  readonly config: CommandSourceConfig
  readonly source: string
  /** Builds the command for a configured step or an explicit argument list. Returns undefined if the step is not configured. */
  command(step: CommandStep | readonly string[], variables: CommandVariables): Promise<Command | undefined>
  /**
   * Runs a command to completion. Returns undefined if the step is not configured. Throws on a non-zero exit code, unless `accept` lists
   * it.
   */
  call(
    step: CommandStep | readonly string[],
    variables: CommandVariables,
    options: { signal?: AbortSignal; accept?: number[] },
  ): Promise<RunResult | undefined>
  /** Runs `act` with a signal that also aborts after the source's `timeout`, and then throws PROCESS_TIMEOUT. */
  withinTime<T>(step: CommandStep, signal: AbortSignal, act: (signal: AbortSignal) => Promise<T>): Promise<T>
  /** Returns the error with the values of `env` redacted. */
  clean(error: unknown): Promise<unknown>
}

export function createCommandRunner(
  config: CommandSourceConfig,
  { source, secret }: Pick<DriverDependencies, 'source' | 'secret'>,
): CommandRunner {
  const secrets = async () =>
    Object.fromEntries(await Promise.all(Object.entries(config.env).map(async ([name, ref]) => [name, await secret(ref)] as const)))
  const command: CommandRunner['command'] = async (step, variables) => {
    const [program, ...args] = (typeof step === 'string' ? config.commands[step] : step) ?? []
    if (program === undefined) return undefined
    const { target, dir, point, depth } = variables
    const env = {
      ...(await secrets()),
      HOLDFAST_SOURCE: source,
      HOLDFAST_TARGET: target,
      ...(dir !== undefined && { HOLDFAST_DIR: dir }),
      ...(point !== undefined && { HOLDFAST_POINT: point }),
      ...(depth && { HOLDFAST_DEPTH: depth }),
    }
    return { program, args, env, ...(config.osUser !== undefined && { user: config.osUser }) }
  }
  const clean = async (error: unknown) => redactError(error, Object.values(await secrets().catch(() => ({}))))
  return {
    config,
    source,
    command,
    clean,
    async call(step, variables, { signal, accept }) {
      const resolved = await command(step, variables)
      if (!resolved) return undefined
      const timeoutMs = parseDurationSeconds(config.timeout) * 1000
      try {
        const result = await run(resolved, {
          timeoutMs,
          mustProgress: true,
          maxOutputBytes: 4 * 1024 * 1024,
          ...(signal && { signal }),
          ...(accept && { accept }),
        })
        const hide = createRedactor(Object.values(await secrets()))
        return { ...result, stdout: hide(result.stdout), stderr: hide(result.stderr) }
      } catch (error) {
        throw await clean(error)
      }
    },
    async withinTime(step, signal, act) {
      const timeout = AbortSignal.timeout(parseDurationSeconds(config.timeout) * 1000)
      return act(AbortSignal.any([signal, timeout])).catch(async (error: unknown) => {
        if (!signal.aborted && timeout.aborted)
          throw errors.processTimeout(`${step} of ${source} did not finish within ${config.timeout}`, {
            object: source,
            next: 'find out what it waited for, or raise timeout of the source',
          })
        throw await clean(error)
      })
    },
  }
}

/**
 * Replaces secret values, which commands may echo, for example in an error about a wrong password. Values of up to 3 characters are not
 * replaced.
 */
const createRedactor =
  (values: readonly string[]) =>
  (text: string): string =>
    values.filter((value) => value.length > 3).reduce((rest, value) => rest.replaceAll(value, '***'), text)

function redactError(error: unknown, values: readonly string[]): unknown {
  if (!(error instanceof HoldfastError) || values.length === 0) return error
  const hide = createRedactor(values)
  const details = JSON.parse(JSON.stringify(error.details), (_, value: unknown) =>
    typeof value === 'string' ? hide(value) : value,
  ) as Record<string, unknown>
  const { code, next, retryable, object } = error
  // Omit `cause`, because it contains the unredacted text.
  return new HoldfastError(code, hide(error.message), {
    next: hide(next),
    retryable,
    details,
    ...(object !== undefined && { object: hide(object) }),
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

/** Parses the `version name value` and `bytes number` lines of the `check` command. */
export function parseCheckOutput(text: string): { versions: Record<string, string>; bytes: number | undefined } {
  const lines = text.split('\n')
  const versions = lines.flatMap((line) => {
    const [, name, value] = /^version (\S+) (.+)$/.exec(line.trim()) ?? []
    return name !== undefined && value !== undefined ? [[name, value] as const] : []
  })
  const bytes = lines.map((line) => /^bytes (\d+)$/.exec(line.trim())?.[1]).find((found) => found !== undefined)
  return { versions: Object.fromEntries(versions), bytes: bytes === undefined ? undefined : Number(bytes) }
}

/**
 * Parses Test Anything Protocol lines: `ok 1 - name`, `not ok name: why` and `1..3`. Adds a failed check if the number of results differs
 * from the plan.
 */
export function parseTapOutput(text: string): VerificationCheck[] {
  const checks: VerificationCheck[] = []
  let planned: number | undefined
  for (const line of text.split('\n')) {
    const plan = /^1\.\.(\d+)\s*$/.exec(line)?.[1]
    if (plan !== undefined) planned = Number(plan)
    const [, not, words] = /^(not )?ok\b(?:\s+\d+\b)?\s*(?:-\s*)?(.*)$/.exec(line) ?? []
    if (words === undefined) continue
    const [name = '', why = ''] = not ? splitNameAndReason(words) : [words]
    checks.push({
      name: name || `check ${checks.length + 1}`,
      ok: !not,
      expected: 'ok',
      actual: not ? `not ok${why && `: ${why}`}` : 'ok',
    })
  }
  if (planned !== undefined && planned !== checks.length)
    checks.push({ name: 'plan', ok: false, expected: `${planned} checks`, actual: `${checks.length}` })
  return checks
}

function splitNameAndReason(words: string): [string, string] {
  const at = words.indexOf(': ')
  return at < 0 ? [words, ''] : [words.slice(0, at), words.slice(at + 2)]
}
