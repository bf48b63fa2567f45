/** Reads the process tree, CPU time and memory of running servers from /proc. */
import { readFileSync } from 'node:fs'
import { listPids, readStatus } from '../../src/util/process/procfs.ts'

/** The unit of CPU times in /proc. */
export const TICKS_PER_SECOND = 100

/** Returns a process and all its descendants. The first entry is `root`. */
export async function listProcessTree(root: number): Promise<{ pid: number; name: string }[]> {
  const statuses = await Promise.all((await listPids()).map(async (pid) => ({ pid, status: await readStatus(pid) })))
  const processes = statuses.flatMap(({ pid, status }) => (typeof status === 'object' ? [{ pid, ...status }] : []))
  const tree = processes.filter(({ pid }) => pid === root)
  for (const { pid } of tree) tree.push(...processes.filter(({ parent }) => parent === pid))
  return tree
}

/** Returns the CPU seconds of a process and of its exited children. Both are 0 if the process has exited. */
export function readCpuSeconds(pid: number | string): { own: number; children: number } {
  const fields = readProcessFile(pid, 'stat')
    .replace(/^.*\) /s, '')
    .split(' ')
  const sumTwoFields = (at: number) => (Number(fields[at] ?? 0) + Number(fields[at + 1] ?? 0)) / TICKS_PER_SECOND
  return { own: sumTwoFields(11), children: sumTwoFields(13) }
}

/**
 * Returns the current (`VmRSS`) or peak (`VmHWM`) resident memory of a process in MB, or 0 if the process has exited.
 */
export function readResidentMb(pid: number, field: 'VmRSS' | 'VmHWM'): number {
  const [, kibibytes = 0] = new RegExp(`^${field}:\\s+(\\d+) kB`, 'm').exec(readProcessFile(pid, 'status')) ?? []
  return Math.round((Number(kibibytes) * 1024) / 1e6)
}

function readProcessFile(pid: number | string, name: string): string {
  try {
    return readFileSync(`/proc/${pid}/${name}`, 'utf8')
  } catch {
    return ''
  }
}
