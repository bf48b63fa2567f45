/** Processes by a mark in their environment, which all that they start inherit: found also when who started them is gone. */
import { readFile } from 'node:fs/promises'
import { DENIED, listPids, readAsOwners, readProc } from './proc.ts'
import { until } from './wait.ts'

/** Returns the environment that marks a command and all its descendants, so that `stopMarked` can find them. */
export const markerEnv = (mark: string): Record<string, string> => ({ HOLDFAST_MARK: mark })

/**
 * Stops all processes with the marker: with SIGTERM, and with SIGKILL after `graceMs`.
 *
 * @throws PROCESS_TIMEOUT if a process is still running 30 s after SIGKILL.
 */
export async function stopMarked(mark: string, graceMs = 5_000): Promise<void> {
  await signalMarked(mark, 'SIGTERM')
  const haveExited = async () => (await listMarkedPids(mark)).length === 0
  const waiting = { timeoutMs: graceMs, everyMs: 50, what: `the processes of ${mark} to end` }
  await until(haveExited, waiting).catch(async () => {
    // Signal on every poll, because a process may fork between the scan and the signal.
    const forced = async () => {
      await signalMarked(mark, 'SIGKILL')
      return haveExited()
    }
    await until(forced, { ...waiting, timeoutMs: 30_000 })
  })
}

async function signalMarked(mark: string, signal: NodeJS.Signals): Promise<void> {
  for (const pid of await listMarkedPids(mark)) {
    try {
      process.kill(pid, signal)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
    }
  }
}

/** Zombies have no environment, so they are not listed. */
async function listMarkedPids(mark: string): Promise<number[]> {
  const wanted = `HOLDFAST_MARK=${mark}`
  const found: number[] = []
  const denied: number[] = []
  for (const pid of await listPids()) {
    const environment = await readProc(readFile(`/proc/${pid}/environ`, 'utf8'))
    if (environment === DENIED) denied.push(pid)
    else if (environment?.split('\0').includes(wanted)) found.push(pid)
  }
  const { records } = await readAsOwners(denied, 'grep', (pids) => ['-lZzxF', '--', wanted, ...pids.map((pid) => `/proc/${pid}/environ`)])
  return [...found, ...records.map((path) => Number(path.split('/')[2]))]
}
