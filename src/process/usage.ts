/** Tells from /proc whether a program and its descendants do work. See proc_pid_stat(5) and proc_pid_io(5). */
import { readdir, readFile } from 'node:fs/promises'

interface Usage {
  cpuMs: number
  readBytes: number
  writtenBytes: number
}

/**
 * Decides what counts as work. For a `tool`, a single written byte does. A `server` writes a little even when it is idle.
 * A `helper` is one of Holdfast's own Node programs: it polls while it waits, so its CPU time does not count either.
 */
export type ProgramKind = 'tool' | 'server' | 'helper'

/** USER_HZ is 100 on every architecture that Node supports. */
const MS_PER_TICK = 10
/** Rates that an idle program with timers stays below. */
const BUSY = { cpuShare: 0.03, bytesPerSecond: 64 * 1024 }

/**
 * Returns a probe that is true if the process tree used CPU or did I/O since the previous call. It is always true on systems without /proc,
 * where a stalled program cannot be distinguished from a busy one. See proc_pid_stat(5) and proc_pid_io(5).
 */
export function createUsageProbe(kind: ProgramKind): (pid: number) => Promise<boolean> {
  let previous = { at: performance.now(), usages: new Map<number, Usage>() }
  return async (pid) => {
    if (process.platform !== 'linux') return true
    const usages = await readTreeUsage(pid)
    const at = performance.now()
    const elapsedMs = at - previous.at
    const growth = (field: keyof Usage) =>
      [...usages].reduce((sum, [member, usage]) => sum + usage[field] - (previous.usages.get(member)?.[field] ?? 0), 0)
    const [cpuMs, read, written] = [growth('cpuMs'), growth('readBytes'), growth('writtenBytes')]
    previous = { at, usages }
    if (kind === 'tool' && written > 0) return true
    // A single tick may be a rounding effect.
    if (kind !== 'helper' && cpuMs > MS_PER_TICK + BUSY.cpuShare * elapsedMs) return true
    return read + written > (BUSY.bytesPerSecond * elapsedMs) / 1000
  }
}

async function readTreeUsage(root: number): Promise<Map<number, Usage>> {
  const pids = (await readdir('/proc')).filter((entry) => /^\d+$/.test(entry)).map(Number)
  const all = await Promise.all(pids.map(readCpuStat))
  const tree = new Set(all.filter(({ pid, group }) => pid === root || group === root))
  for (const member of tree) for (const other of all) if (other.parent === member.pid) tree.add(other)
  return new Map(await Promise.all([...tree].map(async ({ pid, cpuMs }) => [pid, { cpuMs, ...(await readIoCounters(pid)) }] as const)))
}

/** Empty if the process has ended, or if its counters are hidden from this user. */
const readProcFileOrEmpty = (pid: number, file: string): Promise<string> => readFile(`/proc/${pid}/${file}`, 'utf8').catch(() => '')

async function readCpuStat(pid: number): Promise<{ pid: number; parent: number; group: number; cpuMs: number }> {
  const stat = await readProcFileOrEmpty(pid, 'stat')
  // The fields after the name, which may contain spaces and brackets.
  const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ')
  // utime, stime, and the same for children that have ended.
  const ticks = fields.slice(11, 15).reduce((sum, field) => sum + Number(field), 0)
  return { pid, parent: Number(fields[1]), group: Number(fields[2]), cpuMs: ticks * MS_PER_TICK }
}

async function readIoCounters(pid: number): Promise<Omit<Usage, 'cpuMs'>> {
  const text = await readProcFileOrEmpty(pid, 'io')
  const counter = (name: string) => Number(new RegExp(`^${name}: (\\d+)`, 'm').exec(text)?.[1] ?? 0)
  return { readBytes: counter('rchar') + counter('read_bytes'), writtenBytes: counter('wchar') }
}
