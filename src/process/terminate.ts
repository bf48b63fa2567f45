/** Stopping a program with everything it started: asked first, forced after a while. */
import { HoldfastError } from '../core/errors.ts'
import { describe } from './command.ts'
import { groupAlive } from './group.ts'
import type { Launched } from './launch.ts'
import { until } from './wait.ts'

export interface TerminateOptions {
  /** Time between the first signal and SIGKILL. The default is 10 s. */
  graceMs?: number
  /** The first signal. The default is SIGTERM. */
  signal?: NodeJS.Signals
}

const FORCED_MS = 10_000

/**
 * Stops a program and all members of its process group, even if the program itself has already exited. It is idempotent.
 *
 * @throws PROCESS_TIMEOUT if a member is still running 10 s after SIGKILL.
 */
export async function terminate(launched: Launched, { graceMs = 10_000, signal = 'SIGTERM' }: TerminateOptions = {}): Promise<void> {
  const { pid, command } = launched
  if (launched.allGone()) return
  signalGroup(pid, signal)
  if (await gone(pid, graceMs)) return
  signalGroup(pid, 'SIGKILL')
  if (await gone(pid, FORCED_MS)) return
  throw new HoldfastError('PROCESS_TIMEOUT', `${describe(command)} (process group ${pid}) still runs ${FORCED_MS / 1000} s after SIGKILL`, {
    object: command.program,
    next: `see what it waits for: cat /proc/${pid}/stack`,
  })
}

async function gone(group: number, timeoutMs: number): Promise<boolean> {
  const what = `process group ${group} to end`
  return until(() => !groupAlive(group), { timeoutMs, everyMs: 20, what }).catch(() => !groupAlive(group))
}

function signalGroup(group: number, signal: NodeJS.Signals): void {
  try {
    process.kill(-group, signal)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
  }
}
