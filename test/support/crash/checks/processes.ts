/** Finds processes started by a crash run's workers, including orphans. */
import { readdir, readFile, readlink } from 'node:fs/promises'
import { until } from '../../../../src/util/concurrency/wait.ts'
import { CRASH_ENV } from '../plan.ts'

/**
 * Waits up to 30 s for the workers' child processes to exit, and describes the remaining ones. They are recognized by
 * `mark` in their inherited environment. Processes whose working directory is under `except` are ignored.
 */
export async function markedProcesses(mark: string, except: string): Promise<string[]> {
  let remaining: string[] = []
  await until(
    async () => {
      remaining = await marked(mark, except)
      return remaining.length === 0
    },
    { timeoutMs: 30_000, everyMs: 500, label: 'the processes of the workers to end' },
  ).catch(() => {})
  return remaining
}

async function marked(mark: string, except: string): Promise<string[]> {
  const pids = (await readdir('/proc')).filter((entry) => /^\d+$/.test(entry))
  const found = await Promise.all(
    pids.map(async (pid) => {
      const environment = await readFile(`/proc/${pid}/environ`, 'utf8').catch(() => '')
      if (!environment.split('\0').some((entry) => entry.startsWith(`${CRASH_ENV}=`) && entry.includes(mark))) return []
      const cwd = await readlink(`/proc/${pid}/cwd`).catch(() => '')
      if (cwd.startsWith(`${except}/`)) return []
      const command = (await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')).replaceAll('\0', ' ').trim()
      return [`process ${pid}: ${command}`]
    }),
  )
  return found.flat()
}
