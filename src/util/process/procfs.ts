/**
 * Reads the status and resource usage of processes from /proc.
 *
 * In a container, root usually lacks CAP_SYS_PTRACE, and so cannot read `cwd`, `fd`, `fdinfo` or `environ` of another
 * user's process. If such a read is denied, root repeats the read as the user who owns the process.
 *
 * @see https://man7.org/linux/man-pages/man2/ptrace.2.html, "Ptrace access mode checking"
 */
import { execFile } from 'node:child_process'
import { readdir, readFile, stat } from 'node:fs/promises'
import { requireProgram } from './command.ts'
import { mapConcurrently } from '../concurrency/parallel.ts'

/** Sentinel value that `readProc` returns if a /proc entry exists but permission to read it is denied. */
export const DENIED = Symbol('denied')

const OWNER_READ_TIMEOUT_MS = 30_000

/** Returns the IDs of all processes that are visible in /proc. */
export async function listPids(): Promise<number[]> {
  return (await readdir('/proc')).filter((entry) => /^\d+$/.test(entry)).map(Number)
}

/**
 * Awaits a read below /proc/PID and returns its result. Returns undefined if the process has ended, and DENIED if
 * permission is missing. Throws any other error.
 */
export async function readProc<T>(read: Promise<T>): Promise<T | undefined | typeof DENIED> {
  try {
    return await read
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'ENOENT' || code === 'ESRCH') return undefined
    if (code === 'EACCES' || code === 'EPERM') return DENIED
    throw error
  }
}

/**
 * Returns the name and parent PID of a process. Returns undefined if the process has ended or is a zombie, and DENIED
 * if permission is missing.
 */
export async function readStatus(pid: number): Promise<{ name: string; parent: number } | undefined | typeof DENIED> {
  const text = await readProc(readFile(`/proc/${pid}/stat`, 'utf8'))
  if (typeof text !== 'string') return text
  const [, name = '', state = 'X', parent] = /\((.*)\) (\S) (\d+)/s.exec(text) ?? []
  return state === 'Z' || state === 'X' ? undefined : { name, parent: Number(parent) }
}

/** Returns the effective user and group of a process, or undefined if it has ended or /proc hides it. */
export async function readOwner(pid: number): Promise<{ uid: number; gid: number } | undefined> {
  const found = await readProc(stat(`/proc/${pid}`))
  return typeof found === 'object' ? { uid: found.uid, gid: found.gid } : undefined
}

/** The files that a process can change through a shared memory mapping. */
export interface MappedFiles {
  /** Without device numbers, which do not match the results of `stat` on overlayfs and Btrfs. */
  inodes: ReadonlySet<bigint>
  /** The start of the scan, in milliseconds since the Unix epoch. */
  listedAt: number
}

/** Lists the shared, writable mappings of all processes that the worker may inspect. See proc_pid_maps(5). */
export async function listMappedFiles(): Promise<MappedFiles> {
  const inodes = new Set<bigint>()
  const listedAt = Date.now()
  await mapConcurrently(await listPids(), async (pid) => {
    const maps = await readProc(readFile(`/proc/${pid}/maps`, 'latin1'))
    if (typeof maps === 'string')
      for (const [, inode = 0] of maps.matchAll(/^\S+ .w.s \S+ \S+ (\d+)/gm)) inodes.add(BigInt(inode))
  })
  return { inodes, listedAt }
}

/**
 * Reads the /proc entries of other users' processes. Runs `program` once for each user who owns any of `pids`, as that
 * user. Does nothing unless the worker is root.
 *
 * @param buildArgs - Builds the program's arguments from one user's PIDs. The program must end each output record with
 *   a NUL byte.
 * @returns The output records, and the IDs of the users that the program ran as. An unreadable process has no record.
 */
export async function readAsOwners(
  pids: readonly number[],
  program: string,
  buildArgs: (pids: number[]) => string[],
): Promise<{ records: string[]; uids: number[] }> {
  const result = { records: [] as string[], uids: [] as number[] }
  if (process.getuid?.() !== 0) return result
  const groups = new Map<string, { uid: number; gid: number; pids: number[] }>()
  for (const pid of pids) {
    const owner = await readOwner(pid)
    if (!owner || owner.uid === 0) continue
    const key = `${owner.uid}:${owner.gid}`
    groups.set(key, { ...owner, pids: [...(groups.get(key)?.pids ?? []), pid] })
  }
  for (const { uid, gid, pids: ownerPids } of groups.values()) {
    const output = await runAs({ uid, gid }, requireProgram({ program }), buildArgs(ownerPids))
    if (output === undefined) continue
    result.records.push(...output.split('\0').slice(0, -1))
    result.uids.push(uid)
  }
  return result
}

/**
 * Runs a program as another user and returns its stdout, or undefined if the program could not start or was killed. A
 * non-zero exit code is accepted, because an inspected process may end during the read.
 */
function runAs(owner: { uid: number; gid: number }, program: string, args: string[]): Promise<string | undefined> {
  // The other user can read the environment of the program, so it must not inherit the secrets of the worker.
  const options = {
    ...owner,
    env: {},
    cwd: '/',
    timeout: OWNER_READ_TIMEOUT_MS,
    killSignal: 'SIGKILL',
    maxBuffer: 2 ** 26,
  } as const
  return new Promise<string | undefined>((resolve) => {
    execFile(program, args, options, (error, stdout) =>
      resolve(!error || typeof error.code === 'number' ? stdout : undefined),
    )
  }).catch(() => undefined)
}

interface Usage {
  cpuMs: number
  readBytes: number
  writtenBytes: number
}

/**
 * The kind of a program that is monitored for stalls. Each kind has its own definition of progress:
 *
 * - `tool`: the program writes any data.
 * - `server`: CPU use or I/O exceeds the level of an idle server.
 * - `helper` (a Node program of Holdfast): I/O exceeds a threshold. CPU use is ignored, because a waiting helper uses
 *   CPU to poll.
 */
type ProgramKind = 'tool' | 'server' | 'helper'

/** Milliseconds per CPU time tick in /proc. The tick rate USER_HZ is 100 on every architecture that Node supports. */
const MS_PER_TICK = 10
/**
 * The CPU and I/O rates above which a program counts as busy. An idle program that only runs timers is below both
 * rates.
 */
const BUSY = { cpuShare: 0.03, bytesPerSecond: 64 * 1024 }

/**
 * Creates a function that reports whether the trees of some processes have used CPU or done I/O since the previous call. On systems
 * without /proc, the function always returns true, because a stall cannot be detected. See proc_pid_stat(5) and
 * proc_pid_io(5).
 */
export function createUsageProbe(kind: ProgramKind): (...pids: number[]) => Promise<boolean> {
  let previous = { at: performance.now(), usages: new Map<number, Usage>() }
  return async (...pids) => {
    if (process.platform !== 'linux') return true
    const usages = await readTreeUsage(pids)
    const at = performance.now()
    const elapsedMs = at - previous.at
    const growth = (field: keyof Usage) =>
      [...usages].reduce((sum, [member, usage]) => sum + usage[field] - (previous.usages.get(member)?.[field] ?? 0), 0)
    const cpuMs = growth('cpuMs')
    const read = growth('readBytes')
    const written = growth('writtenBytes')
    previous = { at, usages }
    if (kind === 'tool' && written > 0) return true
    // A single tick may be a rounding effect.
    if (kind !== 'helper' && cpuMs > MS_PER_TICK + BUSY.cpuShare * elapsedMs) return true
    return read + written > (BUSY.bytesPerSecond * elapsedMs) / 1000
  }
}

async function readTreeUsage(roots: number[]): Promise<Map<number, Usage>> {
  const all = await Promise.all((await listPids()).map(readCpuStat))
  const tree = new Set(all.filter(({ pid, group }) => roots.includes(pid) || roots.includes(group)))
  for (const member of tree) for (const other of all) if (other.parent === member.pid) tree.add(other)
  return new Map(
    await Promise.all(
      [...tree].map(async ({ pid, cpuMs }) => [pid, { cpuMs, ...(await readIoCounters(pid)) }] as const),
    ),
  )
}

/**
 * Reads a file below /proc/PID. Returns an empty string if the process has ended or this user may not read the file.
 */
const readProcFileOrEmpty = (pid: number, file: string): Promise<string> =>
  readFile(`/proc/${pid}/${file}`, 'utf8').catch(() => '')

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

/**
 * Sends a signal to a process, or to a process group if `pid` is negative. Ignores a target that has already exited.
 */
export function sendSignal(pid: number, signal: NodeJS.Signals): void {
  try {
    process.kill(pid, signal)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
  }
}

/** True if a process has this id, even if it belongs to another user. */
export function processExists(pid: number): boolean {
  try {
    return process.kill(pid, 0)
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'EPERM'
  }
}
