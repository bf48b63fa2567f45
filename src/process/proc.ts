/**
 * Reads the status and resource usage of processes from /proc. `readProc` distinguishes "permission denied" from "no such process".
 *
 * Root needs CAP_SYS_PTRACE to read `cwd`, `fd`, `fdinfo` and `environ` of another user's process, and containers drop that capability by
 * default. The owner of the process does not need it, so root repeats a denied read as the owner.
 *
 * @see https://man7.org/linux/man-pages/man2/ptrace.2.html, "Ptrace access mode checking"
 */
import { execFile } from 'node:child_process'
import { readdir, readFile, stat } from 'node:fs/promises'
import { requireProgram } from './find.ts'

/** The entry exists, but this process may not read it. */
export const DENIED = Symbol('denied')

const OWNER_READ_TIMEOUT_MS = 30_000

/** Returns the IDs of all processes that are visible in /proc. */
export async function listPids(): Promise<number[]> {
  return (await readdir('/proc')).filter((entry) => /^\d+$/.test(entry)).map(Number)
}

/** Awaits a read below /proc/PID. Returns undefined if the process has ended, or DENIED. Throws any other error. */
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

export interface ProcessStatus {
  name: string
  parent: number
}

/** Returns the name and parent of a process, undefined if it has ended or is a zombie, or DENIED. */
export async function readStatus(pid: number): Promise<ProcessStatus | undefined | typeof DENIED> {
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

/**
 * Runs a program that reads /proc once per owner of the processes, as that owner. Does nothing unless this process is root.
 *
 * @param argsOf - Builds the arguments for the processes of one owner. The program must end each output record with a NUL byte.
 * @returns The output records, and the users that the program ran as. A process that is still unreadable has no record.
 */
export async function readAsOwners(
  pids: readonly number[],
  program: string,
  argsOf: (pids: number[]) => string[],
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
  for (const { uid, gid, pids: own } of groups.values()) {
    const output = await runAs({ uid, gid }, requireProgram({ program }), argsOf(own))
    if (output === undefined) continue
    result.records.push(...output.split('\0').slice(0, -1))
    result.uids.push(uid)
  }
  return result
}

/** Returns stdout, or undefined if the program could not start or was killed. A process that ends meanwhile causes an exit code. */
function runAs(owner: { uid: number; gid: number }, program: string, args: string[]): Promise<string | undefined> {
  // The other user can read the environment of the program, so it must not inherit the secrets of the worker.
  const options = { ...owner, env: {}, cwd: '/', timeout: OWNER_READ_TIMEOUT_MS, killSignal: 'SIGKILL', maxBuffer: 2 ** 26 } as const
  return new Promise<string | undefined>((resolve) => {
    execFile(program, args, options, (error, stdout) => resolve(!error || typeof error.code === 'number' ? stdout : undefined))
  }).catch(() => undefined)
}
