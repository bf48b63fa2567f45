/** Inspects and copies a database that other processes may be using. */
import type { Stats } from 'node:fs'
import { readdir, readlink, stat, writeFile } from 'node:fs/promises'
import { basename, dirname } from 'node:path'
import { pathToFileURL } from 'node:url'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { DENIED, listPids, readProc } from '../../process/procfs.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { requireFreeSpace } from '../kit/free-space.ts'
import { runSqlite, type SqliteJob } from './sqlite3.ts'

/** Returns the status of the database file, or undefined if it is missing. Throws SOURCE_UNFIT if the worker cannot safely open it. */
export async function statDatabase(path: string): Promise<Stats | undefined> {
  const file = await stat(path).catch(ifMissing(undefined))
  if (file && !file.isFile())
    throw errors.sourceUnfit(`Cannot open ${path}: it is not a regular file`, { object: path, next: 'set path to the database file' })
  // SQLite gives new -wal and -shm files to the database's owner only if it runs as root. Another user's files would block the application.
  if (file && ![0, file.uid].includes(process.geteuid?.() ?? 0))
    throw errors.sourceUnfit(`Cannot open ${path}: it belongs to another user (uid ${file.uid})`, {
      object: path,
      next: 'run the worker as that user or as root',
    })
  return file
}

/** Returns the live database's file status, journal mode, page size and size in bytes. Throws SOURCE_UNFIT if the file is missing. */
export async function inspectDatabase(job: SqliteJob) {
  const { path } = job.config
  const file = await statDatabase(path)
  if (!file) throw errors.sourceUnfit(`Cannot open ${path}: it does not exist`, { object: path, next: 'correct the path, or restore it' })
  const commands = ['SELECT sqlite_version()', 'PRAGMA journal_mode', 'PRAGMA page_size', 'PRAGMA page_count']
  const [version = '', journalMode, pageSize, pageCount] = (await runSqlite(job, path, commands, { isLive: true })).split('\n')
  return { file, version, isWal: journalMode === 'wal', pageSize: Number(pageSize), bytes: Number(pageSize) * Number(pageCount) }
}

/** Copies the live database consistently to `target`, without fsync. Throws SOURCE_LOCKED if writers make the copy time out. */
export async function copyDatabase(job: SqliteJob, target: string): Promise<void> {
  const { path, maxWriterPause, copyTimeout } = job.config
  const { isWal, bytes } = await inspectDatabase(job)
  await requireFreeSpace(dirname(target), bytes, `copy ${path}`)
  const tryCopy = async (commands: string[], limit?: string): Promise<boolean> => {
    const timeoutMs = limit === undefined ? undefined : parseDurationSeconds(limit) * 1000
    if (timeoutMs === 0) return false
    await writeFile(target, '', { mode: 0o600 })
    try {
      await runSqlite(job, path, commands, { isLive: true, timeoutMs })
      return true
    } catch (error) {
      if (hasErrorCode(error, 'PROCESS_TIMEOUT')) return false
      throw error
    }
  }
  const backup = `.backup --async ${pathToFileURL(target).href}`
  // Each commit restarts .backup, unless a read transaction pins the snapshot. That transaction blocks writers, except in WAL mode.
  if (await tryCopy(['BEGIN', 'PRAGMA schema_version', backup, 'COMMIT'], isWal ? undefined : maxWriterPause)) return
  if (await tryCopy([backup], copyTimeout)) return
  throw errors.sourceLocked(`Cannot copy ${path}: the copy exceeded maxWriterPause (${maxWriterPause}) and copyTimeout (${copyTimeout})`, {
    object: path,
    next: 'switch the database to WAL mode (PRAGMA journal_mode=WAL), or raise one of these limits',
  })
}

/** Throws SOURCE_LOCKED if a process has the file open, even after its deletion. Processes that the worker cannot inspect are skipped. */
export async function requireNotOpen(path: string, file: Stats | undefined): Promise<void> {
  for (const pid of await listPids()) {
    const descriptors = await readProc(readdir(`/proc/${pid}/fd`))
    for (const descriptor of Array.isArray(descriptors) ? descriptors : []) {
      if (!(await refersTo(`/proc/${pid}/fd/${descriptor}`, path, file))) continue
      throw errors.sourceLocked(`Cannot replace the file ${path}: process ${pid} has it open`, {
        object: path,
        next: 'stop that process, then repeat the restore',
      })
    }
  }
}

async function refersTo(descriptor: string, path: string, file: Stats | undefined): Promise<boolean> {
  const target = await readProc(readlink(descriptor))
  if (target === path || target === `${path} (deleted)`) return true
  if (!file || typeof target !== 'string' || basename(target) !== basename(path)) return false
  // A process in a container may see the same file under another directory.
  const opened = await readProc(stat(descriptor))
  return opened !== DENIED && opened?.dev === file.dev && opened.ino === file.ino
}
