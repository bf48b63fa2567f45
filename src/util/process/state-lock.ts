/**
 * Locks folders, such as the state directory of `holdfast up`. The kernel releases a lock when its holder exits, even
 * after SIGKILL.
 */
import { type FileHandle, open, readFile, stat } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { ifMissing } from '../filesystem/missing-files.ts'
import { launch } from './launch.ts'
import { createFolders } from '../filesystem/ownership.ts'

/** The file in the state directory that `holdfast up` locks. */
export const STATE_LOCK_FILE = 'up.lock'

/** The process that holds the lock. */
export interface LockHolder {
  pid: number
  /** The address of the web UI. Absent while the process is starting. */
  pageUrl?: string
}

interface StateLock {
  /** Records the address of the web UI, for `findLockHolder`. */
  announce(pageUrl: string): Promise<void>
  release(): Promise<void>
}

/** Returns the absolute path of the state directory. The default is `state`, next to the configuration file. */
export const resolveStateDir = (configFile: string, stateDir?: string): string =>
  resolve(stateDir ?? join(dirname(configFile), 'state'))

/**
 * Creates the state directory if it is missing, and locks it.
 *
 * @throws BUSY if another process holds the lock.
 * @throws PERMISSION_DENIED if the directory is not writable.
 */
export async function lockStateDir(dir: string): Promise<StateLock> {
  const file = await createFolders(dir, 0o700)
    .then(() => open(join(dir, STATE_LOCK_FILE), 'a', 0o600))
    .catch((cause: unknown) => {
      const next = 'run holdfast up as the owner of this folder, or choose another folder with --state-dir'
      throw errors.permissionDenied(`Cannot write to the state folder ${dir}: ${messageOf(cause)}`, {
        object: dir,
        next,
        cause,
      })
    })
  // Wait briefly, because `findLockHolder` takes the lock for a moment.
  if (!(await tryLock(file, ['--wait', '1']))) {
    await file.close()
    const { pid, pageUrl } = (await findLockHolder(dir)) ?? {}
    throw errors.busy(`holdfast up is already running with ${dir}${pid ? `, as process ${pid}` : ''}`, {
      object: dir,
      next: `${pageUrl ? `open ${pageUrl}, or ` : ''}stop it first: Ctrl-C in its terminal, or sudo systemctl stop holdfast`,
    })
  }
  const announce = async (pageUrl?: string) => {
    await file.truncate()
    await file.write(`${process.pid} ${pageUrl ?? ''}`)
    await giveContentsToOwner(dir)
  }
  await announce()
  return { announce, release: () => giveContentsToOwner(dir).finally(() => file.close()) }
}

/**
 * Under sudo, transfers Temporal's files to the owner of the state directory, whose next start would fail otherwise.
 */
async function giveContentsToOwner(dir: string): Promise<void> {
  if (process.getuid?.() !== 0 || !(await stat(dir).catch(ifMissing(undefined)))?.uid) return
  const args = [
    '--recursive',
    '--no-dereference',
    '--from=0',
    '--reference=.',
    STATE_LOCK_FILE,
    'temporal',
    'temporal.log',
  ]
  await launch({ program: 'chown', args, cwd: dir }, ['ignore', 'ignore', 'ignore']).exited
}

/** Returns the process that holds the lock of a state directory, or undefined if the lock is free. */
export async function findLockHolder(dir: string): Promise<LockHolder | undefined> {
  const path = join(dir, STATE_LOCK_FILE)
  if (!(await isLocked(path))) return undefined
  const [, pid, pageUrl] = /^([1-9]\d*) (\S+)?$/.exec(await readFile(path, 'utf8')) ?? []
  return pid ? { pid: Number(pid), pageUrl } : undefined
}

/**
 * Runs `use` while this process holds an exclusive lock on a folder. A missing folder is not locked.
 *
 * @throws BUSY if the lock is not free within two minutes.
 */
export const withFolderLock = <T>(dir: string, use: () => Promise<T>): Promise<T> => withLock(dir, '--exclusive', use)

/** Like {@link withFolderLock}, but for a lock on a file that several callers can hold at once. */
export const withSharedLock = <T>(path: string, use: () => Promise<T>): Promise<T> => withLock(path, '--shared', use)

/** Returns true if any caller, in this process or another, holds a lock on the file. Returns false if it is missing. */
export async function isLocked(path: string): Promise<boolean> {
  const file = await open(path, 'r').catch(ifMissing(undefined))
  return file !== undefined && !(await tryLock(file, ['--nonblock']).finally(() => file.close()))
}

async function withLock<T>(path: string, mode: '--exclusive' | '--shared', use: () => Promise<T>): Promise<T> {
  const file = await open(path, 'r').catch(ifMissing(undefined))
  try {
    if (!file || (await tryLock(file, [mode, '--wait', '120']))) return await use()
    throw errors.busy(`Cannot lock ${path}: another process has held its lock for two minutes`, {
      object: path,
      next: 'try again later',
    })
  } finally {
    await file?.close()
  }
}

/**
 * Node has no flock(2). The lock that flock(1) takes on an inherited descriptor lasts until this process closes the
 * file.
 */
async function tryLock(file: FileHandle, args: string[]): Promise<boolean> {
  return (await launch({ program: 'flock', args: [...args, '0'] }, [file.fd, 'ignore', 'ignore']).exited).code === 0
}
