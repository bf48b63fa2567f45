/** Divides the CPU time of one command among the processes of `holdfast up`, and finds its busiest thread. */
import { readdirSync, writeFileSync } from 'node:fs'
import { listProcessTree, readCpuSeconds, readProcessFile, readResidentMb } from './processes.ts'
import { cpuSeconds } from './rounds.ts'

const SAMPLE_MS = 250

/** All fields are CPU seconds, except for `peakMb`. */
export interface CpuBudget {
  command: number
  temporal: number
  /** Includes the worker's threads and its Node children. */
  worker: number
  mainThread: number
  busiestThread: number
  /** The worker's other children: PostgreSQL's programs, `zstd` and `age`. */
  programs: number
  /** The benchmark's own server. The sandboxed instance of a verification is not counted anywhere. */
  server: number
  /** The highest resident memory of the worker together with its Node children. */
  peakMb: number
}

const listThreads = (pid: number): string[] => readdirSync(`/proc/${pid}/task`).map((id) => `${pid}/task/${id}`)

const listChildren = (pid: number, command: RegExp): number[] =>
  readProcessFile(pid, `task/${pid}/children`)
    .split(' ')
    .map(Number)
    .filter((child) => command.test(readProcessFile(child, 'cmdline')))

/**
 * Runs a command as a child of this process, and observes the processes meanwhile. A thread or a Node child that ends
 * is counted up to its last sample.
 *
 * @param pids - The process IDs of `holdfast up` and of the PostgreSQL server.
 */
export async function measureCpuBudget(
  { worker, server }: { worker: number; server: number },
  runCommand: () => Promise<unknown>,
): Promise<CpuBudget> {
  // Before the command, the worker's only descendants are Temporal and the programs around it.
  const temporal = (await listProcessTree(worker)).slice(1).map(({ pid }) => String(pid))
  const readTotals = () => ({
    ...readCpuSeconds(worker),
    command: readCpuSeconds('self').children,
    temporal: cpuSeconds(temporal),
    server: cpuSeconds([server, ...listChildren(server, /./)].map(String)),
  })
  const threadsBefore = new Map(listThreads(worker).map((thread) => [thread, readCpuSeconds(thread).own]))
  const threads = new Map<string, number>()
  const helpers = new Map<number, number>()
  let peakMb = 0
  const sample = () => {
    for (const thread of listThreads(worker))
      threads.set(
        thread,
        Math.max(threads.get(thread) ?? 0, readCpuSeconds(thread).own - (threadsBefore.get(thread) ?? 0)),
      )
    const running = listChildren(worker, /-program\.[jt]s/).filter((pid) => !temporal.includes(String(pid)))
    for (const pid of running) helpers.set(pid, Math.max(helpers.get(pid) ?? 0, readCpuSeconds(pid).own))
    peakMb = Math.max(peakMb, sum([worker, ...running].map((pid) => readResidentMb(pid, 'VmRSS'))))
  }

  // Resets the kernel's peak counter.
  writeFileSync(`/proc/${worker}/clear_refs`, '5')
  const before = readTotals()
  const timer = setInterval(sample, SAMPLE_MS)
  await runCommand().finally(() => clearInterval(timer))
  sample()

  const after = readTotals()
  const used = (name: keyof typeof after) => after[name] - before[name]
  return {
    command: used('command'),
    temporal: used('temporal'),
    worker: used('own') + sum(helpers.values()),
    mainThread: threads.get(`${worker}/task/${worker}`) ?? Number.NaN,
    busiestThread: Math.max(...threads.values(), ...helpers.values()),
    programs: used('children') - sum(helpers.values()),
    server: used('server'),
    peakMb: Math.max(peakMb, readResidentMb(worker, 'VmHWM')),
  }
}

const sum = (values: Iterable<number>): number => [...values].reduce((total, value) => total + value, 0)
