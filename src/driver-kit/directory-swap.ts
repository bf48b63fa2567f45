/**
 * Replaces a live directory with a staged directory in two renames, and keeps the old directory.
 *
 * A crash between the renames leaves no directory at the live path. A journal file therefore records the swap, so that
 * a retry can finish it or a rollback can undo it. An empty live directory is overwritten and not kept.
 *
 * A mount point cannot be renamed, so its entries are moved instead: see `SwapTarget.mountPoint`.
 */
import { lstat, mkdir, readdir, realpath, rmdir, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { amendError, errors, hasErrorCode, ignoreErrno, messageOf } from '../core/errors.ts'
import type { DriverContext } from '../core/progress.ts'
import { readMountTable } from '../util/filesystem/mounts.ts'
import { run } from '../util/process/run.ts'
import { requireProgram } from '../util/process/command.ts'
import { until } from '../util/concurrency/wait.ts'
import { openJournal, renameDurably } from '../util/filesystem/durable-files.ts'
import { ifMissing, pathExists } from '../util/filesystem/missing-files.ts'
import type { ConfirmedJob } from './driver.ts'
import {
  discardRestoredEntries,
  type EntrySwap,
  listKeptPaths,
  type LinkedDirectory,
  moveOldEntriesBack,
  moveOldEntriesOut,
  moveRestoredEntriesIn,
  swapLinkedDirectory,
  undoLinkedDirectory,
} from './entry-swap.ts'
import { copyAttributes } from './site-files.ts'
import { syncFileSystem } from './scratch-dir.ts'

/**
 * Describes the live directory that a restore in place replaces, and how to stop and start the service that uses the
 * directory.
 */
export interface SwapTarget {
  path: string
  /**
   * Set if `path` is a mount point. Its entries are then moved one by one. The engine must neither start without
   * `keyEntry`, nor initialize a directory that is not empty. `workDir` is the entry that holds the journal, the staging
   * directories and the old data, and must not match `dataPattern`.
   */
  mountPoint?: Required<Pick<EntrySwap, 'dataPattern' | 'keyEntry'>> & { workDir: string }
  /**
   * Idempotent commands that stop and start the service that uses the directory. If absent, the service must already be
   * stopped.
   */
  service?: { stop: readonly string[]; start: readonly string[]; cwd?: string; user?: string }
  /**
   * The path prefix of this restore's staging directories. The prefix must place them in the same parent as the live
   * directory, or in the `workDir` of a mount point.
   */
  stagingPrefix: string
  removeStagingDir(dir: string): Promise<void>
  /** The old directory is renamed to `<keptPrefix><keptSuffix>`. A number is appended if that path already exists. */
  keptPrefix: string
  keptSuffix: string
  /** Lists the processes that use a directory of this engine. */
  findUsers(dir: string): Promise<{ pid: number; name: string }[]>
  /** Advice for the operator if a process uses the directory. */
  stopHint: string
  /** How long the processes may take to exit after the stop command has returned. */
  stopTimeoutMs: number
  /**
   * Throws SOURCE_LOCKED if a server that `findUsers` cannot see, as in another container, may use the directory. With
   * `wait`, the stop command has run, and the server gets time to exit.
   */
  requireNoHiddenUser?(dir: string, wait?: { signal?: AbortSignal }): Promise<void>
  /**
   * Returns true if the service may already have written to the restored directory. A rollback then leaves that
   * directory in place, so that the writes are not lost. If this method is absent, a rollback assumes that there were
   * writes.
   */
  mayHaveWrites?(): Promise<boolean>
  /**
   * Copies the site's own files into the staged directory. Runs once the service has stopped, so that the latest
   * changes are included.
   */
  keepSiteFiles?(stagedPath: string): Promise<void>
  /**
   * If true, `swapDirectory` undoes a failed swap before it throws. Otherwise a failure leaves the service stopped
   * until the caller retries the swap or rolls it back.
   */
  undoesFailedSwap?: boolean
}

/**
 * Identifies a staged directory by its inode, which a rename does not change. The swap rejects a directory with any
 * other inode. For a mount point, the inodes belong to the key entry.
 */
export interface StagedDirectory {
  path: string
  inode: string
  /**
   * The inode of the old live directory. A retry uses the inode to find that directory after an earlier attempt has
   * renamed it.
   */
  replacedInode?: string
  /** The directories that the live directory links to, whose contents are replaced together with it. */
  links?: LinkedDirectory[]
}

/**
 * Opens the journal file for a swap of the live directory `path`. The journal records the staged directory and the path
 * to which the old directory is moved (`kept`), so that a retry or rollback can find both.
 */
export const openSwapJournal = (path: string, mountPoint?: SwapTarget['mountPoint']) =>
  openJournal<{ staged: StagedDirectory; kept: string }>(
    mountPoint ? join(mountPoint.workDir, 'restore-under-way') : `${path}.restore-under-way`,
  )

/**
 * Creates a staging directory next to the live directory, and calls `fill` to restore the data into it. First undoes
 * the changes of earlier attempts. The restored data is flushed to disk on success, and removed on failure.
 *
 * @param fill - Receives the path of the staging directory. Returns an object whose `path` is the directory to swap in:
 *   the staging directory or a subdirectory.
 * @returns The result of `fill`, plus the inodes of the staged and live directories.
 */
export async function stageDirectory<T extends { path: string }>(
  target: SwapTarget,
  context: DriverContext,
  fill: (dir: string) => Promise<T>,
): Promise<T & StagedDirectory> {
  await mkdir(dirname(target.stagingPrefix), { recursive: true, mode: 0o755 })
  await context.requireCurrent?.()
  // A service that cannot start on the old data must not prevent the restore that replaces this data.
  if ((await undoSwap(target, context.signal)) !== undefined)
    await openSwapJournal(target.path, target.mountPoint).remove()
  await removeStagingDirs(target)
  // Each attempt uses its own name, so that a stale attempt that resumes cannot write into the new staging directory.
  const dir = `${target.stagingPrefix}${crypto.randomUUID().slice(0, 8)}`
  try {
    const staged = await fill(dir)
    await syncFileSystem(staged.path)
    return {
      ...staged,
      inode: String((await lstat(getKeyPath(target, staged.path))).ino),
      replacedInode: await readInode(target, target.path),
    }
  } catch (error) {
    // The rollback repeats a removal that fails here.
    await target.removeStagingDir(dir).catch(() => {})
    throw error
  }
}

/**
 * Stops the service and replaces the live directory with the staged directory, unless an earlier attempt has done so.
 * The caller must then start the service and remove the journal.
 *
 * @returns The path of the old directory, or undefined if there was none.
 * @throws STORE_CONFLICT if another program has recreated the path between the renames.
 * @throws NOT_FOUND if the staged directory is missing or belongs to another attempt.
 * @throws SOURCE_LOCKED if a process uses the old directory.
 */
export async function swapDirectory(
  target: SwapTarget,
  staged: StagedDirectory,
  job: DriverContext & Pick<ConfirmedJob<unknown>, 'requireConfirmed'>,
): Promise<string | undefined> {
  if (await isSwapped(target, staged)) return findOldDirectory(target, staged)
  const kept = await beginSwap(target, staged, job)
  job.onProgress({ phase: 'stop the server' })
  await job.requireCurrent?.()
  try {
    await stopService(target, job.signal)
    // Check again, because another attempt may have done the swap while this attempt was suspended.
    if (!(await isSwapped(target, staged))) await renameIntoPlace(target, staged, kept)
  } catch (error) {
    const problem = target.undoesFailedSwap ? await undoSwap(target).catch(messageOf) : undefined
    if (problem === undefined) throw error
    throw errors.processFailed(`${messageOf(error)}; the rollback failed too: ${problem}`, {
      object: target.path,
      cause: error,
      retryable: false,
    })
  }
  return findOldDirectory(target, staged)
}

/**
 * Prepares a directory swap: checks the operator's confirmation and the staged directory, and writes the journal.
 * Returns the path to which the old directory will be moved.
 */
async function beginSwap(
  target: SwapTarget,
  staged: StagedDirectory,
  job: Pick<ConfirmedJob<unknown>, 'requireConfirmed'>,
) {
  const { path } = target
  const journal = openSwapJournal(path, target.mountPoint)
  const earlier = await journal.read()
  if (!earlier || !(await hasContents(target, earlier.kept))) await job.requireConfirmed()
  else if (await hasContents(target, path))
    throw errors.storeConflict(
      `Cannot replace ${path}: another program has recreated it; the old data is at ${earlier.kept}`,
      {
        object: path,
        next: 'stop the program that created it, move the folder away, and start the restore again',
      },
    )
  if ((await readInode(target, staged.path)) !== staged.inode)
    throw errors.notFound(`Cannot replace ${path}: ${staged.path} is missing, or belongs to another attempt`, {
      object: staged.path,
      next: 'start the restore again',
    })
  const kept = earlier?.kept ?? (await findUnusedPath(`${target.keptPrefix}${target.keptSuffix}`))
  await journal.write({ staged, kept })
  return kept
}

/**
 * Renames the live directory to `kept`, then renames the staged directory to the live path.
 *
 * @throws SOURCE_LOCKED if a process still uses the old directory, because that process would keep serving old data.
 *   The first rename is undone.
 */
async function renameIntoPlace(target: SwapTarget, staged: StagedDirectory, kept: string): Promise<void> {
  const { path, keepSiteFiles } = target
  const entries = toEntrySwap(target, staged, kept)
  if (await hasContents(target, path)) {
    await keepSiteFiles?.(staged.path)
    await syncFileSystem(staged.path)
    // Another attempt may have done the swap while this attempt was suspended.
    if (await isSwapped(target, staged)) return
    if (!entries) await renameDurably(path, kept)
  }
  if (entries) await moveOldEntriesOut(entries)

  try {
    await requireStillUnused(target, kept)
  } catch (error) {
    // In a mount point, the server may be the new one of another attempt. So only a rollback may move entries back.
    if (await isSwapped(target, staged)) return
    if (!entries) await moveOldDirectoryBack(target, staged, kept)
    throw error
  }

  // No data is at the live path now, so no server can start on a mix of old and restored files.
  for (const link of staged.links ?? []) await swapLinkedDirectory(link, kept)
  if (!entries) return renameDurably(staged.path, path)
  // A new volume lacks the owner and the mode that the server requires.
  await copyAttributes(await stat(staged.path), path)
  await moveRestoredEntriesIn(entries)
}

async function requireStillUnused({ path, mountPoint, findUsers, requireNoHiddenUser }: SwapTarget, kept: string) {
  const [user] = await findUsers(mountPoint ? path : kept)
  if (!user) return requireNoHiddenUser?.(kept)
  throw errors.sourceLocked(
    `Cannot replace ${path}: ${user.name} (pid ${user.pid}) opened it after the server was stopped`,
    {
      object: path,
      retryable: false,
      next: 'disable automatic restarts, such as a supervisor or Restart= in a systemd unit, then start the restore again',
    },
  )
}

const toEntrySwap = ({ path, mountPoint }: SwapTarget, staged: StagedDirectory, kept: string): EntrySwap | undefined =>
  mountPoint && { ...mountPoint, target: path, staged: staged.path, kept }

async function moveOldDirectoryBack(target: SwapTarget, staged: StagedDirectory, kept: string): Promise<void> {
  const entries = toEntrySwap(target, staged, kept)
  if (entries) await discardRestoredEntries(entries)
  for (const link of staged.links ?? []) await undoLinkedDirectory(link, kept)
  await (entries ? moveOldEntriesBack(entries) : renameDurably(kept, target.path))
}

async function findOldDirectory(target: SwapTarget, { replacedInode }: StagedDirectory): Promise<string | undefined> {
  const journal = await openSwapJournal(target.path, target.mountPoint).read()
  if (journal) return (await hasContents(target, journal.kept)) ? journal.kept : undefined
  for (const dir of await listPathsWithPrefix(target.keptPrefix))
    if (replacedInode && (await readInode(target, dir)) === replacedInode) return dir
  return undefined
}

/**
 * Undoes an unfinished directory swap, restarts the service and removes the staging directories. The rollback cannot be
 * cancelled.
 *
 * @throws PROCESS_FAILED if the start command fails. A retry runs that command again.
 */
export async function rollBackSwap(target: SwapTarget): Promise<void> {
  const problem = await undoSwap(target)
  await removeStagingDirs(target)
  await removeEmptyWorkDir(target)
  if (problem !== undefined)
    throw errors.processFailed(`Cannot restart the program that uses ${target.path}: ${problem}`, {
      object: target.path,
    })
}

/**
 * Undoes an unfinished swap: moves the old directory back to the live path, and starts the service. If the start fails,
 * keeps the journal for a retry and returns the error message.
 */
async function undoSwap(target: SwapTarget, signal?: AbortSignal): Promise<string | undefined> {
  const { path, mayHaveWrites } = target
  const journal = openSwapJournal(path, target.mountPoint)
  const swap = await journal.read()
  if (!swap) return undefined
  if (mayHaveWrites && (await isSwapped(target, swap.staged))) {
    if (await mayHaveWrites()) {
      await journal.remove()
      return undefined
    }
    await stopService(target, signal).catch((error: unknown) => {
      if (!hasErrorCode(error, 'SOURCE_LOCKED')) throw error
      const message = `${error.message}. The rollback has run the stop command, and the old data is still at ${swap.kept}`
      throw amendError(error, { message })
    })
    // Another attempt may have rolled back while this attempt was suspended.
    if (!(await isSwapped(target, swap.staged))) return undefined
    // The server may have begun to accept writes just before the stop. In that case the new directory stays and is
    // started again.
    const entries = toEntrySwap(target, swap.staged, swap.kept)
    if (!(await mayHaveWrites()))
      await (entries ? discardRestoredEntries(entries) : renameDurably(path, swap.staged.path))
  }

  // In a mount point, this also stops a stale attempt that is about to move the first entry.
  const isVacant = !(await hasContents(target, path))
  if (
    target.mountPoint ? isVacant || !(await pathExists(swap.kept)) : isVacant && (await hasContents(target, swap.kept))
  )
    await moveOldDirectoryBack(target, swap.staged, swap.kept)
  const problem = (await hasContents(target, path)) ? await tryStartService(target, signal) : undefined
  if (problem === undefined) await journal.remove()
  return problem
}

/** Removes the work directory of a mount point after a swap or a rollback, unless it has old data or a journal. */
export async function removeEmptyWorkDir({ path, mountPoint, keptPrefix }: SwapTarget): Promise<void> {
  if (!mountPoint || (await openSwapJournal(path, mountPoint).read())) return
  for (const dir of [...(await listPathsWithPrefix(keptPrefix)), mountPoint.workDir])
    await rmdir(dir).catch(ignoreErrno('ENOENT', 'ENOTEMPTY'))
}

async function removeStagingDirs(target: SwapTarget): Promise<void> {
  for (const dir of await listPathsWithPrefix(target.stagingPrefix)) await target.removeStagingDir(dir)
}

/**
 * Lists the mount points that are `path` itself or lie below it, including bind mounts. Returns none if `path` is
 * missing.
 */
export async function listMountPoints(path: string): Promise<string[]> {
  const root = await realpath(path).catch(ifMissing(undefined))
  if (root === undefined) return []
  return (await readMountTable())
    .map((mount) => mount.path)
    .filter((mount) => mount === root || mount.startsWith(`${root}/`))
}

/**
 * Throws SOURCE_UNFIT if the live directory is or contains a mount point. A rename would fail, or take the mount to the
 * old directory. With `mayBeMountPoint`, only the mount points below the directory count.
 */
export async function requireNoMountPoint(path: string, { mayBeMountPoint = false } = {}): Promise<void> {
  const root = await realpath(path).catch(ifMissing(undefined))
  const mount = (await listMountPoints(path)).find((found) => !mayBeMountPoint || found !== root)
  if (mount === undefined) return
  const isRoot = mount === root
  throw errors.sourceUnfit(
    `Cannot replace ${path}: ${isRoot ? 'it' : mount} is a mount point, which a rename cannot keep in place`,
    {
      object: mount,
      next: isRoot
        ? 'move the data into a folder below the mount point, or restore to a new instance'
        : `mount it outside ${path} and put a symbolic link in its place, or restore to a new instance`,
    },
  )
}

/** Throws SOURCE_LOCKED, with the names of the processes, if the live directory is in use. */
async function requireUnused({ path, findUsers, requireNoHiddenUser, stopHint }: SwapTarget): Promise<void> {
  const users = (await findUsers(path)).map(({ name, pid }) => `${name} (pid ${pid})`)
  if (users.length === 0) return requireNoHiddenUser?.(path)
  throw errors.sourceLocked(`Cannot replace ${path}: it is in use by ${users.join(', ')}`, {
    object: path,
    retryable: false,
    next: stopHint,
  })
}

/**
 * Stops the service and waits until no process uses the directory. If no service is configured, only checks that the
 * directory is unused.
 */
async function stopService(target: SwapTarget, signal: AbortSignal | undefined): Promise<void> {
  const { path, service } = target
  if (!service) return requireUnused(target)
  await runServiceCommand(service.stop, service, signal)
  const isStopped = async () => (await target.findUsers(path)).length === 0
  try {
    await until(isStopped, { timeoutMs: target.stopTimeoutMs, label: `the program that uses ${path} to exit`, signal })
  } catch (error) {
    await requireUnused(target)
    throw error
  }
  await target.requireNoHiddenUser?.(path, { signal })
}

/**
 * Requires that the worker has the programs that stop and start the service, or that the directory is unused if no
 * service is configured.
 *
 * @throws TOOL_MISSING or SOURCE_LOCKED
 */
export async function requireStoppable(target: SwapTarget): Promise<void> {
  const { service } = target
  if (!service) return requireUnused(target)
  for (const [program = ''] of [service.stop, service.start]) requireProgram({ program, cwd: service.cwd })
}

/**
 * Runs the service's start command, if configured. Returns the error message if the command fails. Throws only after an
 * abort.
 */
export async function tryStartService(
  { service }: Pick<SwapTarget, 'service'>,
  signal?: AbortSignal,
): Promise<string | undefined> {
  try {
    if (service) await runServiceCommand(service.start, service, signal)
    return undefined
  } catch (error) {
    if (signal?.aborted) throw error
    return messageOf(error)
  }
}

const SERVICE_COMMAND_TIMEOUT_MS = 300_000

async function runServiceCommand(
  [program = '', ...args]: readonly string[],
  { cwd, user }: { cwd?: string; user?: string },
  signal?: AbortSignal,
): Promise<void> {
  await run({ program, args, cwd, user }, { timeoutMs: SERVICE_COMMAND_TIMEOUT_MS, signal })
}

/** Returns the path that stands for the data in `dir`: the directory itself, or the key entry for a mount point. */
const getKeyPath = ({ mountPoint }: SwapTarget, dir: string): string => join(dir, mountPoint?.keyEntry ?? '')

const readInode = (target: SwapTarget, dir: string): Promise<string | undefined> =>
  lstat(getKeyPath(target, dir)).then(({ ino }) => String(ino), ifMissing(undefined))

const isSwapped = async (target: SwapTarget, { inode }: StagedDirectory): Promise<boolean> =>
  (await readInode(target, target.path)) === inode

/** Returns true if the key path of `dir` exists and is not an empty directory. */
async function hasContents(target: SwapTarget, dir: string): Promise<boolean> {
  const path = getKeyPath(target, dir)
  const stats = await lstat(path).catch(ifMissing(undefined))
  return stats !== undefined && (!stats.isDirectory() || (await readdir(path)).length > 0)
}

async function findUnusedPath(preferred: string): Promise<string> {
  for (let number = 1; ; number += 1) {
    const path = number === 1 ? preferred : `${preferred}-${number}`
    if (!(await Promise.all(listKeptPaths(path).map(pathExists))).includes(true)) return path
  }
}

async function listPathsWithPrefix(prefix: string): Promise<string[]> {
  const names = await readdir(dirname(prefix)).catch(ifMissing<string[]>([]))
  return names.filter((name) => name.startsWith(basename(prefix))).map((name) => join(dirname(prefix), name))
}
