/** Runs the commands of the section `secretCommands`, whose output replaces `${command:NAME}`. */
import { withoutWatchdog } from '../concurrency/watchdog.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { hideRotatingSecret, maskSecrets, redact } from '../logging/redaction.ts'
import type { Command } from '../process/command.ts'
import { formatStderrTail } from '../process/output.ts'
import { run } from '../process/run.ts'

const TIMEOUT_MS = 30_000
/** How long a value is reused. Tokens usually last at least 15 minutes. */
const REUSE_MS = 60_000
/** How many values of each command stay redacted. */
const REDACTED_VALUES = 60
const ANY_EXIT_CODE = Array.from({ length: 256 }, (_, code) => code)

const commands = new Map<string, Command>()
/**
 * The latest run of each command, by the command as JSON. `endedAt` is a value of `performance.now()`, and infinite
 * during the run.
 */
const latestRuns = new Map<string, { value: Promise<string>; endedAt: number }>()

/**
 * Declares the commands of a configuration. The commands of an earlier configuration remain registered, because its
 * activities may still be running.
 *
 * @param folder - The working directory of the commands.
 */
export function registerSecretCommands(declared: Readonly<Record<string, readonly string[]>>, folder: string): void {
  for (const [name, [program = '', ...args]] of Object.entries(declared))
    commands.set(name, { program, args, cwd: folder })
}

/**
 * Returns the output of a command without its final newline. Concurrent callers share one run.
 *
 * @param notBefore - A value of `performance.now()`. An older output is not reused. By default, one minute ago.
 * @throws SECRET_MISSING if the command is unknown, fails or prints nothing. The error never includes its standard
 *   output.
 */
export function readSecretCommand(name: string, notBefore = performance.now() - REUSE_MS): Promise<string> {
  const command = commands.get(name)
  if (!command) return Promise.reject(commandError(name, 'there is no such command', false))
  const key = JSON.stringify(command)
  const latest = latestRuns.get(key)
  if (latest && latest.endedAt >= notBefore) return latest.value

  // The run is shared, so the watchdog of one attempt must not stop it.
  const started = { value: withoutWatchdog(() => runSecretCommand(name, command)), endedAt: Number.POSITIVE_INFINITY }
  latestRuns.set(key, started)
  started.value.then(
    () => Object.assign(started, { endedAt: performance.now() }),
    () => latestRuns.delete(key),
  )
  return started.value
}

async function runSecretCommand(name: string, command: Command): Promise<string> {
  const { exitCode, stdout, stderr, truncated } = await run(command, {
    timeoutMs: TIMEOUT_MS,
    accept: ANY_EXIT_CODE,
  }).catch((error: unknown) => Promise.reject(commandError(name, messageOf(error))))
  const value = stdout.replace(/\r?\n$/, '')
  if (exitCode !== 0) {
    // A script that traces its commands repeats the secret on stderr.
    const tail = formatStderrTail(maskSecrets(stderr, value.split('\n')), command)
    throw commandError(name, `${command.program} exited with ${exitCode}${tail && `: ${tail}`}`)
  }
  if (value === '' || truncated)
    throw commandError(name, `${command.program} printed ${truncated ? 'too much' : 'nothing'}`)
  hideRotatingSecret(`command ${name}`, value, REDACTED_VALUES)
  return value
}

/** A failed command is retried, because it usually asks a remote service. */
const commandError = (name: string, reason: string, retryable = true) =>
  errors.secretMissing(`Cannot read the secret \${command:${name}}: ${redact(reason)}`, {
    object: `\${command:${name}}`,
    next: `check secretCommands.${name}: it must print the secret when the worker's user runs it in the folder of the configuration`,
    retryable,
  })
