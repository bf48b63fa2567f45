/** File system operations on RocksDB directories: listing, checksums, cloning and lock detection. */
import type { Stats } from 'node:fs'
import { link, mkdir, readdir, readFile, readlink, realpath, rm, stat } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { DENIED, listPids, readProc } from '../../util/process/procfs.ts'
import { copyLargeFile } from '../../util/concurrency/watchdog.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'

export interface RocksdbFile {
  /** Path of the file, relative to the RocksDB directory. */
  name: string
  bytes: number
  /** The BLAKE3 hash of the file in hexadecimal. Undefined until the file has been hashed. */
  blake3?: string
}

/**
 * Lists all files recursively, sorted by name in byte order. Throws SOURCE_UNFIT for a symbolic link or special file,
 * because its data would not be in the backup.
 */
export async function listStoreFiles(folder: string): Promise<RocksdbFile[]> {
  const entries = await readdir(folder, { recursive: true, withFileTypes: true }).catch(
    (error: NodeJS.ErrnoException) => {
      throw ['ENOENT', 'ENOTDIR'].includes(error.code ?? '') ? missingDirectoryError(folder) : error
    },
  )
  const found: RocksdbFile[] = []
  for (const entry of entries) {
    const path = join(entry.parentPath, entry.name)
    if (entry.isDirectory()) continue
    if (!entry.isFile())
      throw errors.sourceUnfit(`Cannot back up ${path}: it is neither a file nor a folder`, {
        object: path,
        next: 'remove symbolic links and special files from the database directory',
      })
    found.push({ name: relative(folder, path), bytes: (await stat(path)).size })
  }
  return found.sort(compareByName)
}

export function missingDirectoryError(folder: string): HoldfastError {
  return errors.notFound(`Backup directory not found: ${folder}`, { object: folder, next: 'retry the operation' })
}

const compareByName = (a: RocksdbFile, b: RocksdbFile) => Buffer.compare(Buffer.from(a.name), Buffer.from(b.name))

/**
 * Returns the BLAKE3 hash of the `b3sum` output for the files, in the given order. It can be reproduced with
 * `b3sum * | b3sum`.
 */
export function computeDirectoryDigest(files: readonly Pick<RocksdbFile, 'name' | 'blake3'>[]): string {
  const hasher = new Blake3Hasher()
  for (const { name, blake3 } of files) hasher.update(Buffer.from(`${blake3}  ${name}\n`))
  return hasher.digest('hex')
}

export const sumFileSizes = (files: readonly RocksdbFile[]): number => files.reduce((sum, { bytes }) => sum + bytes, 0)

/**
 * Returns the processes that have the store open. RocksDB holds a lock on the file `LOCK` while it can write. The
 * search uses `/proc/locks` and open file descriptors, so it misses processes in other containers.
 */
export async function findLockHolders(path: string): Promise<{ pid: number; name: string }[]> {
  const lock = join(path, 'LOCK')
  const inode = (await statIfExists(lock))?.ino
  const lockPath = await realpath(lock).catch(ifMissing(undefined))
  if (inode === undefined || lockPath === undefined) return []
  const lockingPids = await listLockingPids(inode)
  const found: { pid: number; name: string }[] = []
  // The list of locks also names processes that /proc hides.
  for (const pid of new Set([...(await listPids()), ...lockingPids])) {
    if (await isLockHolder(pid, lockPath, lockingPids)) found.push({ pid, name: await getProcessName(pid) })
  }
  return found
}

/**
 * Returns the IDs of the processes that hold a lock on an inode. Reads `/proc/locks`, whose lines have the form
 * `1: POSIX  ADVISORY  WRITE 818 fe:00:10495465 0 EOF`.
 */
async function listLockingPids(inode: number): Promise<Set<number>> {
  const lines = (await readFile('/proc/locks', 'utf8').catch(ifMissing('')))
    .split('\n')
    .map((line) => line.trim().split(/\s+/))
  return new Set(
    lines
      .filter((words) => words.find((word) => /:\w+:\d+$/.test(word))?.endsWith(`:${inode}`))
      .map((words) => Number(words.at(-4))),
  )
}

/**
 * Returns true if the process has RocksDB's lock file open. If the process's file descriptors are unreadable, falls
 * back to `lockingPids`, the lock holders according to `/proc/locks`. The fallback compares only inode numbers, so it
 * can report a false match.
 */
async function isLockHolder(pid: number, lockPath: string, lockingPids: Set<number>): Promise<boolean> {
  const handles = await readProc(readdir(`/proc/${pid}/fd`))
  if (!Array.isArray(handles)) return lockingPids.has(pid)
  for (const handle of handles) {
    const target = await readProc(readlink(`/proc/${pid}/fd/${handle}`))
    if (target === DENIED) return lockingPids.has(pid)
    if (target === lockPath) return true
  }
  return false
}

async function getProcessName(pid: number): Promise<string> {
  const name = await readProc(readFile(`/proc/${pid}/comm`, 'utf8'))
  return typeof name === 'string' ? name.trim() : 'a hidden process'
}

/** Returns the file status of a path, following symbolic links. Returns undefined if the path does not exist. */
export const statIfExists = (path: string): Promise<Stats | undefined> => stat(path).catch(ifMissing(undefined))

/** Files that RocksDB never modifies after it has written them. */
export const IMMUTABLE_FILE = /\.(sst|blob)$/

/**
 * Replaces `to` with a clone of a store that is safe to write to. Immutable files are hard-linked if possible; the rest
 * are copied.
 */
export async function cloneStoreFiles(from: string, to: string, exclude?: RegExp): Promise<void> {
  await rm(to, { recursive: true, force: true })
  for (const { name } of await listStoreFiles(from)) {
    if (exclude?.test(name)) continue
    await mkdir(dirname(join(to, name)), { recursive: true, mode: 0o700 })
    await (IMMUTABLE_FILE.test(name) ? linkOrCopy : copyLargeFile)(join(from, name), join(to, name))
  }
}

async function linkOrCopy(from: string, to: string): Promise<void> {
  await link(from, to).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EXDEV' || error.code === 'EPERM') return copyLargeFile(from, to)
    throw error
  })
}
