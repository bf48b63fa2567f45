/** Reads the process tree, CPU time and memory of running servers from /proc. */
import { readFileSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { listPids, readStatus } from '../../src/util/process/procfs.ts'

/** The unit of CPU times in /proc. */
export const TICKS_PER_SECOND = 100
const SAMPLE_MS = 250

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

/** The duration of an operation, and the resident memory in MB of a process during it. */
export interface ProcessUsage {
  seconds: number
  peak: number
  /** The first sample precedes the operation. */
  samples: number[]
  /** The highest sample of any one descendant. */
  children: number
}

/** Runs `operation`, and observes the process `pid` meanwhile. */
export async function measureProcess<T>(
  pid: number,
  operation: () => Promise<T>,
): Promise<ProcessUsage & { result: T }> {
  const samples = [readResidentMb(pid, 'VmRSS')]
  let [children, seconds] = [0, 0]
  const sample = async () => {
    for (; seconds === 0; await delay(SAMPLE_MS)) {
      const [own = 0, ...others] = (await listProcessTree(pid)).map((member) => readResidentMb(member.pid, 'VmRSS'))
      samples.push(own)
      children = Math.max(children, ...others)
    }
  }

  // Resets the kernel's peak counter.
  await writeFile(`/proc/${pid}/clear_refs`, '5')
  const from = performance.now()
  const finished = operation().finally(() => {
    seconds = (performance.now() - from) / 1000
  })
  const [result] = await Promise.all([finished, sample()])
  return { result, seconds, peak: readResidentMb(pid, 'VmHWM'), samples, children }
}

/** Returns a file of /proc/PID, or an empty text if the process has exited. */
export function readProcessFile(pid: number | string, name: string): string {
  try {
    return readFileSync(`/proc/${pid}/${name}`, 'utf8')
  } catch {
    return ''
  }
}
