/** Stopping a program with everything it started: asked first, forced after a while. */
import { HoldfastError } from '../core/errors.ts'
import { describeCommand } from './command.ts'
import { isGroupAlive } from './group.ts'
import type { LaunchedProgram } from './launch.ts'
import { until } from './wait.ts'

export interface TerminateOptions {
  /** Time between the first signal and SIGKILL. The default is 10 s. */
  graceMs?: number
  /** The first signal. The default is SIGTERM. */
  signal?: NodeJS.Signals
}

const SIGKILL_TIMEOUT_MS = 10_000

/**
 * Stops a program and all members of its process group, even if the program itself has already exited. It is idempotent.
 *
 * @throws PROCESS_TIMEOUT if a member is still running 10 s after SIGKILL.
 */
export async function terminate(launched: LaunchedProgram, { graceMs = 10_000, signal = 'SIGTERM' }: TerminateOptions = {}): Promise<void> {
  const { pid, command } = launched
  if (launched.allGone()) return
  signalGroup(pid, signal)
  if (await waitForGroupExit(pid, graceMs)) return
  signalGroup(pid, 'SIGKILL')
  if (await waitForGroupExit(pid, SIGKILL_TIMEOUT_MS)) return
  throw new HoldfastError(
    'PROCESS_TIMEOUT',
    `${describeCommand(command)} (process group ${pid}) still runs ${SIGKILL_TIMEOUT_MS / 1000} s after SIGKILL`,
    {
      object: command.program,
      next: `see what it waits for: cat /proc/${pid}/stack`,
    },
  )
}

async function waitForGroupExit(group: number, timeoutMs: number): Promise<boolean> {
  const what = `process group ${group} to end`
  return until(() => !isGroupAlive(group), { timeoutMs, everyMs: 20, what }).catch(() => !isGroupAlive(group))
}

function signalGroup(group: number, signal: NodeJS.Signals): void {
  try {
    process.kill(-group, signal)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
  }
}
