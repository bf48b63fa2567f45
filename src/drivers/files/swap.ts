/**
 * Moves a staged tree into its destination, as a whole directory or file by file. A journal lets a retry resume after a
 * crash.
 */
import { constants } from 'node:fs'
import {
  chmod,
  chown,
  copyFile,
  link,
  lstat,
  mkdir,
  readlink,
  rename,
  rm,
  rmdir,
  stat,
  symlink,
} from 'node:fs/promises'
import { basename } from 'node:path'
import { errors, HoldfastError, ignoreErrno, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings } from '../../core/warnings.ts'
import { renameDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import type { InPlaceCommitResult } from '../../driver-kit/driver.ts'
import type { DriverRestoreOptions, RestoreJob } from '../../driver-kit/job.ts'
import { requireConfirmed } from '../../driver-kit/confirm-in-place.ts'
import { requireNoOwnStorage } from '../../driver-kit/own-storage.ts'
import { removeMarkedDir, syncFileSystem } from '../../driver-kit/scratch-dir.ts'
import type { FilesSourceConfig } from './config.ts'
import { canReplaceWholeTree, createComparison, listChanges, type TreeComparison } from './diff.ts'
import { getIndexPath, getTreePath, readIndexFile } from './extract.ts'
import { copyEntry, listMounts, moveEntry } from './mounts.ts'
import {
  type BytePath,
  formatPath,
  formatPathList,
  getParent,
  isWithin,
  joinBytePath,
  MAX_LISTED_PATHS,
  toFsPath,
  toText,
} from './paths.ts'
import { type FileSelection, isSelectedByName } from './selection.ts'
import {
  ABSENT_SUFFIX,
  chooseKeptDir,
  findCompletedSwap,
  getStagingDir,
  identifyDestination,
  inspectDestination,
  isConfirmed,
  isKeptDirEmpty,
  openSwapJournal,
  readToken,
  requireToken,
  type TreeDestination,
  writeRunMarker,
} from './staging.ts'
import type { TreeEntry } from './tree-index.ts'
import { selectsParts } from '../../driver-kit/requested-paths.ts'

/** A job that restores files over the live directory, with the operator's confirmation. */
type SwapJob = RestoreJob<FilesSourceConfig> & { confirm: string }

/** The directories that are involved in moving a staged tree into its destination. */
interface SwapPaths {
  root: string
  /** The staged directory tree, whose files are moved to the destination `root`. */
  tree: string
  /** The directory that receives replaced and removed files. */
  keptDir: string
  /** The mount points below `root`. */
  mounts: readonly BytePath[]
}

/**
 * Returns the restore mode. By default, a full restore removes files that are not in the recovery point, and a partial
 * restore keeps them.
 */
export const resolveMode = (options: DriverRestoreOptions): 'empty' | 'replace' | 'upsert' =>
  options.mode ?? (selectsParts(options) ? 'upsert' : 'replace')

/**
 * Moves restored files from their staging directory into the live `folder`, replacing the files that `selection`
 * covers. `token` identifies the attempt that prepared the staging directory. Throws if another attempt has replaced
 * that directory.
 */
export async function commitStagedTree(
  job: SwapJob,
  folder: string,
  selection: FileSelection,
  token: string,
): Promise<InPlaceCommitResult> {
  const { manifest, confirm } = job
  const destination = await inspectDestination(folder)
  const { root } = destination
  const dir = getStagingDir(destination, manifest.id)
  const compare = () => createComparison(job, root, selection, () => readIndexFile(dir))
  const finish = async (keptDir: string): Promise<InPlaceCommitResult> => {
    const result = await describeSwap(root, keptDir)
    if ((await readToken(dir)) !== token) return result
    job.onProgress({ phase: 'compare' })
    // An earlier attempt may have begun to remove the staging directory after its comparison.
    const { notes = [], warnings } = (await pathExists(getIndexPath(dir)))
      ? await checkResult(job, await compare())
      : {}
    job.onProgress({ phase: 'clean up' })
    await removeMarkedDir(dir)
    return { ...result, notes: [...(result.notes ?? []), ...notes], warnings }
  }
  let journal = await openSwapJournal(dir).read()
  if (!journal) {
    const completed = await findCompletedSwap(destination, basename(job.dir), confirm)
    if (completed) return finish(completed)
    requireConfirmed(manifest, confirm, identifyDestination(destination))
    await requireToken(dir, token)
    const method = await chooseSwapMethod(job, destination, await compare())
    journal = { method, keptDir: await chooseKeptDir(destination), confirmed: confirm }
    // The staged files must be on disk before they replace anything.
    await syncFileSystem(dir)
    await openSwapJournal(dir).write(journal)
  }
  await requireToken(dir, token)
  job.onProgress({ phase: 'move the files into place' })
  const paths = { root, tree: getTreePath(dir), keptDir: journal.keptDir, mounts: await listMounts(root) }
  if (journal.method === 'rename') await swapWholeTree(job, paths, journal.confirmed)
  else await swapFileByFile(job, paths, await compare())
  // Remove the journal first. With a journal and a partly removed staging directory, a retry would fail although the
  // swap is complete.
  await openSwapJournal(dir).remove()
  return finish(journal.keptDir)
}

/**
 * Compares the live tree with the recovery point after the swap, and describes the mounts that have changed since the
 * backup.
 */
async function checkResult(
  { signal }: SwapJob,
  comparison: TreeComparison,
): Promise<Pick<InPlaceCommitResult, 'notes' | 'warnings'>> {
  const { root, newMounts, missingMounts } = comparison
  const paths: BytePath[] = []
  let count = 0
  for await (const { change, entry } of listChanges(comparison)) {
    signal.throwIfAborted()
    if ((change === 'added' || change === 'changed') && ++count <= MAX_LISTED_PATHS) paths.push(entry.path)
  }
  const notes = [
    ...newMounts.map((mount) => `${formatPath(mount)} was mounted after the backup, so nothing was removed from it`),
    ...missingMounts.map(
      (mount) => `${formatPath(mount)} is no longer a mount point. Mounting it again would hide its restored files`,
    ),
  ]
  const advice = `Stop the program that writes to ${root}, add it to applications in holdfast.yaml, and restore again`
  return {
    notes,
    warnings:
      count > 0
        ? toWarnings(
            'restored-differently',
            `after the restore, these files differ from the backup: ${formatPathList(paths, count)}. ${advice}`,
          )
        : undefined,
  }
}

/**
 * Chooses how to move the staged tree into place. `rename` replaces the whole root directory, and is used if possible.
 * `files` moves each file separately, and keeps files outside the selection.
 */
async function chooseSwapMethod(
  job: SwapJob,
  destination: TreeDestination,
  comparison: TreeComparison,
): Promise<'rename' | 'files'> {
  const mode = resolveMode(job.options)
  if (mode === 'empty') await requireEmpty(destination, comparison)
  if (destination.stat) await requireReplaceable(job, comparison)
  if (!comparison.requested.isWhole || destination.workDir === destination.root) return 'files'
  if (!destination.stat) return 'rename'
  return mode === 'replace' && (await canReplaceWholeTree(comparison)) ? 'rename' : 'files'
}

/**
 * Throws SOURCE_UNFIT if the restore would move a mount or Holdfast's own storage away, to make room for another type
 * of file.
 */
async function requireReplaceable(job: SwapJob, comparison: TreeComparison): Promise<void> {
  const { root, mounts } = comparison
  for await (const { entry, existing } of listChanges(comparison, false)) {
    if (!existing || existing.type === entry.type) continue
    const path = `${root}/${formatPath(entry.path)}`
    const mount = mounts.find((candidate) => isWithin(candidate, entry.path))
    if (mount !== undefined)
      throw errors.sourceUnfit(
        `Cannot replace ${path} with a ${entry.type}: ${root}/${formatPath(mount)} is a mount point`,
        {
          object: path,
          next: 'unmount it, or restore the other files with --part',
        },
      )
    if (existing.type === 'folder') await requireNoOwnStorage(job.ownStorage, path)
  }
}

/** Throws INPUT_INVALID if the restore would change or remove a file in the destination. */
export async function requireEmpty(
  { root, stat: rootStat }: TreeDestination,
  comparison: TreeComparison,
): Promise<void> {
  if (!rootStat) return
  for await (const { change } of listChanges(comparison)) {
    // Identical files are allowed, because an earlier attempt of this restore may have written them.
    if (change === 'added' || change === 'same') continue
    throw errors.inputInvalid(`Cannot restore into ${root}: it is not empty`, {
      object: root,
      next: 'choose a new or empty folder with --into. To overwrite the live folder, use --in-place with --mode replace or upsert',
    })
  }
}

/**
 * Swaps the directories with two renames. The root is briefly missing in between, because Node.js has no call to
 * exchange two paths atomically.
 */
async function swapWholeTree(job: SwapJob, { root, tree, keptDir }: SwapPaths, confirmed: string): Promise<void> {
  if (!(await pathExists(tree))) return
  const old = await stat(root, { bigint: true }).catch(ifMissing(undefined))
  if (old && !isConfirmed(old, confirmed))
    throw errors.sourceUnfit(`${root} is no longer the folder that was confirmed: it was replaced by another folder`, {
      object: root,
      next: `compare ${root}, ${keptDir} and ${tree} before you retry the restore`,
    })
  if (old) await renameDurably(root, keptDir)
  else if (confirmed.endsWith(ABSENT_SUFFIX)) await writeRunMarker(keptDir, basename(job.dir))
  await renameDurably(tree, root)
}

async function swapFileByFile(job: SwapJob, paths: SwapPaths, comparison: TreeComparison): Promise<void> {
  const { root, keptDir } = paths
  const isNewRoot = (await mkdir(root, { recursive: true })) !== undefined
  await mkdir(keptDir, { recursive: true, mode: 0o700 })
  await applyChanges(job, paths, comparison).catch((error: unknown) => {
    if (job.signal.aborted) throw error
    const message = `${root} was only partly replaced: ${messageOf(error)}`
    throw new HoldfastError(error instanceof HoldfastError ? error.code : 'PROCESS_FAILED', message, {
      object: root,
      cause: error,
      next: `fix the reported problem and start the restore again; the files that were replaced so far are in ${keptDir}`,
    })
  })
  if (isNewRoot || (comparison.requested.isWhole && resolveMode(job.options) !== 'upsert'))
    await applyRootModeAndOwner(comparison)
  const usedMounts = comparison.mounts.filter((mount) => isSelectedByName(comparison.recorded, mount, 'folder'))
  for (const path of [root, ...usedMounts.map((mount) => `${root}/${toText(mount)}`)]) await syncFileSystem(path)
  await writeRunMarker(keptDir, basename(job.dir))
}

/** Restores the mode and owner of the root directory from the first index entry. */
async function applyRootModeAndOwner({ root, readIndex }: TreeComparison): Promise<void> {
  for await (const entry of readIndex()) return applyModeAndOwner(root, entry)
}

async function describeSwap(root: string, keptDir: string): Promise<InPlaceCommitResult> {
  const remove = `rm -r ${quoteShellArg(keptDir)}`
  if (await isKeptDirEmpty(keptDir))
    return { database: root, notes: [`nothing was replaced. To delete the empty folder: ${remove}`] }
  const compare = `diff -r ${quoteShellArg(keptDir)} ${quoteShellArg(root)}`
  const notes = [`the old files are kept in ${keptDir}. To compare: ${compare}. To delete them: ${remove}`]
  return { database: root, keptAs: keptDir, notes }
}

/** Applies the entry's mode to an existing path, and also its owner if the worker runs as root. */
async function applyModeAndOwner(path: string, { mode, uid, gid }: TreeEntry): Promise<void> {
  if (process.getuid?.() === 0) await chown(path, uid, gid)
  await chmod(path, mode)
}

/**
 * Moves staged files into the live tree with one atomic rename each, and keeps the old versions. Idempotent, so a retry
 * continues after a crash.
 */
async function applyChanges(job: SwapJob, paths: SwapPaths, comparison: TreeComparison): Promise<void> {
  const removesFiles = resolveMode(job.options) === 'replace'
  const removedFolders: BytePath[] = []
  let applied = 0
  for await (const { change, entry, existing } of listChanges(comparison)) {
    job.signal.throwIfAborted()
    if (change === 'same' || change === 'kept' || (change === 'removed' && !removesFiles)) continue
    if (change !== 'removed') await moveIntoPlace(paths, entry, existing)
    else if (entry.type === 'folder') removedFolders.push(entry.path)
    else await moveToKeptDir(paths, entry.path)
    applied += 1
    if (applied % 500 === 0) job.onProgress({ phase: 'move the files into place' })
  }
  // Remove directories last, deepest first. A directory that still has files outside the selection is not removed.
  for (const folder of removedFolders.reverse()) {
    await createKeptDir(paths, folder)
    await rmdir(toFsPath(paths.root, folder)).catch(ignoreErrno('ENOTEMPTY', 'ENOENT', 'ENOTDIR', 'EBUSY'))
  }
}

async function moveIntoPlace(paths: SwapPaths, staged: TreeEntry, existing: TreeEntry | undefined): Promise<void> {
  const from = toFsPath(paths.tree, staged.path)
  const to = toFsPath(paths.root, staged.path)
  // A missing entry was already moved, with its parent directory or by an earlier attempt.
  const isStaged = await pathExists(from)
  if (staged.type === 'folder' && existing?.type === 'folder') return applyModeAndOwner(to, staged)
  if (existing && isStaged) await saveReplacedEntry(paths, staged, existing)
  // The link's target may have been intact, and then is not the staged file.
  if (staged.type === 'hard link')
    return replaceEntry(paths, staged, (partial) => link(toFsPath(paths.root, staged.target ?? ''), partial))
  if (!isStaged) return
  await rename(from, to).catch(async (error: NodeJS.ErrnoException) => {
    if (error.code !== 'EXDEV' && error.code !== 'EBUSY') throw error
    // A file that is a mount point itself can only be overwritten.
    if (paths.mounts.includes(staged.path)) return copyEntry(from, to)
    await replaceEntry(paths, staged, (partial) => copyEntry(from, partial))
  })
}

/** Creates an entry under a temporary name in its live directory, and renames it into place. */
async function replaceEntry(
  { root }: SwapPaths,
  { path }: TreeEntry,
  create: (partial: string) => Promise<void>,
): Promise<void> {
  const partial = toFsPath(root, joinBytePath(getParent(path), '.holdfast_restore_partial'))
  const remove = () => rm(partial, { recursive: true, force: true })
  await remove()
  await create(partial)
    .then(() => rename(partial, toFsPath(root, path)))
    .finally(remove)
}

/**
 * Saves a live file or directory in `paths.keptDir` before the restore replaces it. A file is hard-linked, so that
 * applications never find it missing. If the old or the new entry is a directory, the old entry is moved instead.
 */
async function saveReplacedEntry(paths: SwapPaths, staged: TreeEntry, existing: TreeEntry): Promise<void> {
  if (existing.type === 'folder' || staged.type === 'folder') return moveToKeptDir(paths, existing.path)
  const to = await prepareKeptPath(paths, existing.path)
  const from = toFsPath(paths.root, existing.path)
  await link(from, to).catch(async (error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') return
    // Some file systems and kernel settings forbid hard links, so fall back to a copy.
    if (existing.type === 'link') return symlink(await readlink(from, { encoding: 'buffer' }), to)
    if (existing.type !== 'file') return moveToKeptDir(paths, existing.path)
    await copyFile(from, to, constants.COPYFILE_FICLONE)
    await applyModeAndOwner(to, existing)
  })
}

async function moveToKeptDir(paths: SwapPaths, path: BytePath): Promise<void> {
  const to = await prepareKeptPath(paths, path)
  // The path may already have been moved with its parent directory.
  await moveEntry(toFsPath(paths.root, path), to).catch(ifMissing(undefined))
}

/** Returns the location at which the old version of `path` is kept, and creates the parent directories. */
async function prepareKeptPath(paths: SwapPaths, path: BytePath): Promise<string> {
  await createKeptDir(paths, getParent(path))
  return toFsPath(paths.keptDir, path)
}

/**
 * Recreates `folder` inside the directory that keeps replaced files. The new directory gets the permissions of the
 * original, so that other users gain no access to the old files.
 */
async function createKeptDir({ keptDir, root }: SwapPaths, folder: BytePath): Promise<void> {
  if (folder === '.' || (await mkdir(toFsPath(keptDir, folder), { recursive: true })) === undefined) return
  for (let at = folder; at !== '.'; at = getParent(at)) {
    const original = await lstat(toFsPath(root, at)).catch(() => undefined)
    if (original) await chmod(toFsPath(keptDir, at), original.mode & 0o7777)
  }
}
