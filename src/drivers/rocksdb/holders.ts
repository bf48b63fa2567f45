import { readdir, readFile, readlink, realpath } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { DENIED, listPids, readProc } from '../../process/proc.ts'
import { ifMissing } from '../../storage/missing.ts'
import { statIfExists } from './places.ts'

export interface RocksdbLockHolder {
  pid: number
  name: string
}

/**
 * Returns the processes that have the store open. RocksDB holds a lock on the file `LOCK` while it can write. The search uses `/proc/locks`
 * and open file descriptors, so it misses processes in other containers.
 */
export async function findLockHolders(path: string): Promise<RocksdbLockHolder[]> {
  const lock = join(path, 'LOCK')
  const inode = (await statIfExists(lock))?.ino
  if (inode === undefined) return []
  const lockPath = await realpath(lock)
  const locking = await listLockingPids(inode)
  const found: RocksdbLockHolder[] = []
  // The list of locks also names processes that /proc hides.
  for (const pid of new Set([...(await listPids()), ...locking])) {
    if (await isLockHolder(pid, lockPath, locking)) found.push({ pid, name: await getProcessName(pid) })
  }
  return found
}

/** Throws SOURCE_LOCKED, naming the processes, if the store is open. */
export async function requireClosed(path: string, next: string): Promise<void> {
  const holders = await findLockHolders(path)
  if (holders.length === 0) return
  const who = holders.map(({ pid, name }) => `${name} (pid ${pid})`).join(', ')
  throw new HoldfastError('SOURCE_LOCKED', `Cannot use ${path}: ${who} has it open`, { object: path, next, retryable: false })
}

/** Parses `/proc/locks`, whose lines have the form `1: POSIX  ADVISORY  WRITE 818 fe:00:10495465 0 EOF`. */
async function listLockingPids(inode: number): Promise<Set<number>> {
  const lines = (await readFile('/proc/locks', 'utf8').catch(ifMissing(''))).split('\n').map((line) => line.trim().split(/\s+/))
  return new Set(
    lines.filter((words) => words.find((word) => /:\w+:\d+$/.test(word))?.endsWith(`:${inode}`)).map((words) => Number(words.at(-4))),
  )
}

/**
 * Checks the open file descriptors of a process, because the same inode number may exist on another device. Falls back to `locking` if they
 * are unreadable.
 */
async function isLockHolder(pid: number, lockPath: string, locking: Set<number>): Promise<boolean> {
  const handles = await readProc(readdir(`/proc/${pid}/fd`))
  if (!Array.isArray(handles)) return locking.has(pid)
  for (const handle of handles) {
    const target = await readProc(readlink(`/proc/${pid}/fd/${handle}`))
    if (target === DENIED) return locking.has(pid)
    if (target === lockPath) return true
  }
  return false
}

async function getProcessName(pid: number): Promise<string> {
  const name = await readProc(readFile(`/proc/${pid}/comm`, 'utf8'))
  return typeof name === 'string' ? name.trim() : 'a hidden process'
}
