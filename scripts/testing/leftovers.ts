/** Finds and stops processes that a test run left behind. */
import { readdirSync, readFileSync } from 'node:fs'
import { until } from '../../src/util/concurrency/wait.ts'

const MARKER_VARIABLE = 'HOLDFAST_TEST_RUN'
const KILL_AFTER_MS = 10_000

/**
 * Returns the environment variable that marks every process of the run, including processes that outlive their parent.
 */
export function runMarkerEnv(run: string): Record<string, string> {
  return { [MARKER_VARIABLE]: run }
}

/**
 * Waits up to `graceMs` for the run's processes to exit, then stops the rest. Returns one message per process that had
 * to be stopped.
 */
export async function stopLeftovers(run: string, graceMs: number): Promise<string[]> {
  const haveExited = await until(() => listMarkedProcesses(run).length === 0, {
    timeoutMs: graceMs,
    label: 'the processes of the tests to end',
  }).catch(() => false)
  if (haveExited) return []
  const remaining = listMarkedProcesses(run)
  for (const { pid } of remaining) sendSignal(pid, 'SIGTERM')
  await until(() => listMarkedProcesses(run).length === 0, {
    timeoutMs: KILL_AFTER_MS,
    label: 'leftovers to end',
  }).catch(() => {
    for (const { pid } of listMarkedProcesses(run)) sendSignal(pid, 'SIGKILL')
  })
  return remaining.map(({ pid, command }) => `process ${pid} was left behind: ${command}`)
}

function listMarkedProcesses(run: string): { pid: number; command: string }[] {
  const pids = readdirSync('/proc').filter((entry) => /^\d+$/.test(entry) && Number(entry) !== process.pid)
  return pids.flatMap((pid) => {
    const environment = readProcFile(`/proc/${pid}/environ`).split('\0')
    if (!environment.includes(`${MARKER_VARIABLE}=${run}`)) return []
    return [{ pid: Number(pid), command: readProcFile(`/proc/${pid}/cmdline`).replaceAll('\0', ' ').slice(0, 120) }]
  })
}

/** Reads a file in /proc. Returns an empty string if the process has exited or belongs to another user. */
function readProcFile(path: string): string {
  try {
    return readFileSync(path, 'utf8')
  } catch {
    return ''
  }
}

function sendSignal(pid: number, name: NodeJS.Signals): void {
  try {
    process.kill(pid, name)
  } catch {
    // The process has already exited.
  }
}
