/** Inspects and copies a database that other processes may be using. */
import type { Stats } from 'node:fs'
import { open, readdir, readlink, realpath, stat, writeFile } from 'node:fs/promises'
import { basename, dirname } from 'node:path'
import { pathToFileURL } from 'node:url'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { DENIED, listPids, readProc } from '../../util/process/procfs.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { listMountPoints } from '../../driver-kit/directory-swap.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { runSqlite, type SqliteJob } from './sqlite3.ts'

/**
 * Returns the status of the database file, or undefined if it is missing. Throws SOURCE_UNFIT if the worker cannot
 * safely open it.
 */
export async function statDatabase(path: string): Promise<Stats | undefined> {
  const file = await stat(path).catch(ifMissing(undefined))
  if (file && !file.isFile())
    throw errors.sourceUnfit(`Cannot open ${path}: it is not a regular file`, {
      object: path,
      next: 'set path to the database file',
    })
  // SQLite assigns new -wal and -shm files to the database's owner only if it runs as root. Another user's files would
  // block the application.
  if (file && ![0, file.uid].includes(process.geteuid?.() ?? 0))
    throw errors.sourceUnfit(`Cannot open ${path}: it belongs to another user (uid ${file.uid})`, {
      object: path,
      next: 'run the worker as that user or as root',
    })
  return file
}

/**
 * Returns the live database's file status, journal mode, page size and size in bytes. Throws SOURCE_UNFIT if the file
 * is missing.
 */
export async function inspectDatabase(job: SqliteJob) {
  const { path } = job.config
  const file = await statDatabase(path)
  if (!file)
    throw errors.sourceUnfit(`Cannot open ${path}: it does not exist`, {
      object: path,
      next: 'correct the path, or restore it',
    })
  const commands = ['SELECT sqlite_version()', 'PRAGMA journal_mode', 'PRAGMA page_size', 'PRAGMA page_count']
  const [version = '', journalMode, pageSize, pageCount] = (
    await runSqlite(job, path, commands, { isLive: true })
  ).split('\n')
  return {
    file,
    version,
    isWal: journalMode === 'wal',
    pageSize: Number(pageSize),
    bytes: Number(pageSize) * Number(pageCount),
  }
}

/**
 * Copies the live database consistently to `target`, without fsync. Throws SOURCE_LOCKED if writers make the copy time
 * out.
 */
export async function copyDatabase(job: SqliteJob, target: string): Promise<void> {
  const { path, maxWriterPause, copyTimeout } = job.config
  const { isWal, bytes } = await inspectDatabase(job)
  await requireFreeSpace(dirname(target), bytes, `copy ${path}`)
  const tryCopy = async (commands: string[], limit?: string): Promise<boolean> => {
    const timeoutMs = limit === undefined ? undefined : parseDurationMs(limit)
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
  // Each commit restarts .backup, unless a read transaction pins the snapshot. That transaction blocks writers, except
  // in WAL mode.
  if (await tryCopy(['BEGIN', 'PRAGMA schema_version', backup, 'COMMIT'], isWal ? undefined : maxWriterPause)) return
  if (await tryCopy([backup], copyTimeout)) return
  throw errors.sourceLocked(
    `Cannot copy ${path}: the copy exceeded maxWriterPause (${maxWriterPause}) and copyTimeout (${copyTimeout})`,
    {
      object: path,
      next: 'switch the database to WAL mode (PRAGMA journal_mode=WAL), or raise one of these limits',
    },
  )
}

/**
 * Throws SOURCE_LOCKED if a process has the file open, even after its deletion. Processes that the worker cannot
 * inspect are skipped.
 */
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

/**
 * Throws SOURCE_UNFIT if the application keeps the database's WAL in another place than the worker would. That happens
 * if it opens the file under another name: by a hard link, or in a container that has only this file mounted. Commits
 * in that WAL are invisible to the worker. Call this before SQLite opens the file.
 *
 * @see https://www.sqlite.org/howtocorrupt.html, section "Multiple links to the same file"
 */
export async function requireSharedWal(configuredPath: string): Promise<void> {
  const file = await statDatabase(configuredPath)
  if (!file) return
  const path = await realpath(configuredPath)
  if (!(await isInWalMode(path))) return
  const pid = await findUserOfOtherWal(path, file)
  if (pid === undefined && !(await listMountPoints(path)).includes(path)) return
  const reason =
    pid === undefined
      ? 'only this file is mounted, without its WAL'
      : `process ${pid} uses it under another name, with its own WAL`
  throw errors.sourceUnfit(`Cannot use ${configuredPath}: ${reason}`, {
    object: configuredPath,
    next: "give the application and the worker the database's whole directory instead of the single file, and use the same file name in both",
  })
}

/** Byte 18 of the header is the write version, which is 2 in WAL mode. */
const isInWalMode = async (path: string): Promise<boolean> => (await readHeader(path))[18] === 2

/**
 * Returns the version of the library that last wrote the file, as a number like 3040001. A copy has the version of the
 * worker instead.
 */
export const readWriterVersion = async (path: string): Promise<number> => (await readHeader(path)).readUInt32BE(96)

/** @see https://www.sqlite.org/fileformat.html#the_database_header */
async function readHeader(path: string): Promise<Buffer> {
  const handle = await open(path)
  return (await handle.read(Buffer.alloc(100), 0, 100, 0).finally(() => handle.close())).buffer
}

async function findUserOfOtherWal(path: string, file: Stats): Promise<number | undefined> {
  const identify = async (name: string) => {
    const stats = await readProc(stat(name))
    return stats && stats !== DENIED ? `${stats.dev} ${stats.ino} ${stats.birthtimeMs}` : undefined
  }
  for (const pid of await listPids()) {
    const names = await readProc(readdir(`/proc/${pid}/fd`))
    const descriptors = (Array.isArray(names) ? names : []).map((name) => `/proc/${pid}/fd/${name}`)
    const targets = await Promise.all(descriptors.map((descriptor) => readProc(readlink(descriptor))))
    for (const [index, target] of targets.entries()) {
      if (typeof target !== 'string' || !target.endsWith('-wal')) continue
      const wal = descriptors[index] ?? ''
      const database = descriptors[targets.indexOf(target.slice(0, -4))]
      if (!database || (await identify(database)) !== `${file.dev} ${file.ino} ${file.birthtimeMs}`) continue
      // The application may close the database and create a new WAL at any time, so its descriptor is checked before
      // and after.
      const before = await identify(wal)
      const own = await identify(`${path}-wal`)
      const after = await identify(wal)
      if (before !== undefined && before === after && before !== own && (await readProc(readlink(wal))) === target)
        return pid
    }
  }
  return undefined
}
