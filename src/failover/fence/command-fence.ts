/** Fences a host from outside with configured commands, for example by powering it off or cutting its network. */
import type { CommandFenceConfig, FailoverGroupConfig } from '../../config/schema.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { run, type RunResult } from '../../util/process/run.ts'
import { until } from '../../util/concurrency/wait.ts'

interface CommandFence {
  isolate: string[]
  /** The command that verifies the isolation. It must exit with 0 only while the host is isolated. */
  verify: string[]
  release?: string[]
  timeoutMs?: number
  signal?: AbortSignal
}

interface CommandFenceReport {
  verified: true
  isolated: 'already' | 'now'
  readBack: { exitCode: 0; message: string }
  seconds: number
}

/**
 * All exit codes from 0 to 255. Pass this list as the accepted codes of a command if the caller evaluates the exit code
 * itself.
 */
export const ALL_EXIT_CODES = Array.from({ length: 256 }, (_, code) => code)

/**
 * Isolates a host with the `isolate` command, and polls the `verify` command until it confirms the isolation. Skips
 * `isolate` if the host is already isolated.
 *
 * @throws FENCE_UNVERIFIED if `verify` does not exit with 0 within `timeoutMs` (default: 60 s) after `isolate` has
 *   ended.
 */
export async function fenceByCommand(options: CommandFence): Promise<CommandFenceReport> {
  const startedAt = performance.now()
  const timeoutMs = options.timeoutMs ?? 60_000
  const report = (isolated: 'already' | 'now', { stdout }: RunResult): CommandFenceReport => ({
    verified: true,
    isolated,
    readBack: { exitCode: 0, message: stdout.trim() },
    seconds: secondsSince(startedAt),
  })
  const before = await readBack(options)
  if (before.exitCode === 0) return report('already', before)
  // The exit code of `isolate` is not conclusive either way. Only `verify` decides.
  const failure = await run(toCommand(options.isolate), { signal: options.signal, timeoutMs }).then(() => '', messageOf)
  let last = before
  const after = await until(
    async () => {
      last = await readBack(options)
      return last.exitCode === 0 && last
    },
    {
      timeoutMs,
      everyMs: 200,
      label: `${options.verify[0]} to confirm that the host is isolated`,
      signal: options.signal,
    },
  ).catch((cause: unknown) => {
    if (options.signal?.aborted) throw cause
    throw errors.fenceUnverified(
      `Cannot verify that the host is isolated: ${options.verify[0]} ended with exit code ${last.exitCode}${failure ? `; ${failure}` : ''}`,
      {
        object: options.verify[0],
        cause,
        details: { exitCode: last.exitCode, output: `${last.stdout}${last.stderr}`.slice(-2000) },
      },
    )
  })
  return report('now', after)
}

/** Ends the isolation with the `release` command, if configured. */
export async function releaseCommandFence({ release, signal }: CommandFence): Promise<void> {
  if (release) await run(toCommand(release), { signal, timeoutMs: 60_000 })
}

function readBack({ verify: command, signal }: CommandFence): Promise<RunResult> {
  return run(toCommand(command), { signal, timeoutMs: 30_000, accept: ALL_EXIT_CODES })
}

const toCommand = ([program = '', ...args]: string[]) => ({ program, args })

/**
 * Returns the fence command that is configured for the given site. Never falls back to the other site's command, which
 * would isolate the healthy host.
 */
export function findFenceCommand(group: FailoverGroupConfig, site: string): CommandFenceConfig | undefined {
  return group.fence.find((fence): fence is CommandFenceConfig => fence.type === 'command' && fence.site === site)
}
