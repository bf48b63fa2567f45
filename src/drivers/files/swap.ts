/** Moves a staged tree into its destination, as a whole directory or file by file. A journal lets a retry resume after a crash. */
import { constants } from 'node:fs'
import { chmod, chown, copyFile, link, lstat, mkdir, readlink, rename, rmdir, stat, symlink } from 'node:fs/promises'
import { basename } from 'node:path'
import { errors, HoldfastError, ignoreErrno, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { ifMissing, pathExists } from '../../repository/stores/missing-files.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { DriverRestoreOptions, RestoreJob } from '../job.ts'
import { requireConfirmed } from '../kit/confirm-in-place.ts'
import { removeMarkedDir, syncFileSystem } from '../kit/scratch-dir.ts'
import type { FilesSourceConfig } from './config.ts'
import { canReplaceWholeTree, createComparison, listChanges, type TreeComparison } from './diff.ts'
import { getTreePath, readIndexFile } from './extract.ts'
import { type BytePath, formatPath, getParent, toFsPath } from './paths.ts'
import type { FileSelection } from './selection.ts'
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

/** A job that restores files over the live directory, with the operator's confirmation. */
type SwapJob = RestoreJob<FilesSourceConfig> & { confirm: string }

/** The directories that are involved in moving a staged tree into its destination. */
interface SwapPaths {
  root: string
  /** The staged directory tree, whose files are moved to the destination `root`. */
  tree: string
  /** The directory that receives replaced and removed files. */
  keptDir: string
}

/**
 * Returns the restore mode. By default, a full restore removes files that are not in the recovery point, and a partial restore keeps them.
 */
export const resolveMode = ({ mode, parts }: DriverRestoreOptions): 'empty' | 'replace' | 'upsert' => mode ?? (parts ? 'upsert' : 'replace')

/**
 * Moves restored files from their staging directory into the live `folder`, replacing the files that `selection` covers. `token` identifies
 * the attempt that prepared the staging directory. Throws if another attempt has replaced that directory.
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
  let journal = await openSwapJournal(dir).read()
  if (!journal) {
    const completed = await findCompletedSwap(destination, basename(job.dir), confirm)
    if (completed && (await readToken(dir)) === token) await removeMarkedDir(dir)
    if (completed) return describeSwap(root, completed)
    requireConfirmed(manifest, confirm, identifyDestination(destination))
    await requireToken(dir, token)
    const method = await chooseSwapMethod(job, destination, await compare())
    journal = { method, keptDir: await chooseKeptDir(destination), confirmed: confirm }
    // The staged files must be on disk before they replace anything.
    await syncFileSystem(dir)
    await openSwapJournal(dir).write(journal)
  }
  await requireToken(dir, token)
  job.onProgress({ phase: 'swap' })
  const paths = { root, tree: getTreePath(dir), keptDir: journal.keptDir }
  if (journal.method === 'rename') await swapWholeTree(job, paths, journal.confirmed)
  else await swapFileByFile(job, paths, await compare())
  // Remove the journal first. With a journal and a partly removed staging directory, a retry would fail although the swap is complete.
  await openSwapJournal(dir).remove()
  job.onProgress({ phase: 'clean up' })
  await removeMarkedDir(dir)
  return describeSwap(root, journal.keptDir)
}

/**
 * Chooses how to move the staged tree into place. `rename` replaces the whole root directory, and is used if possible. `files` moves each
 * file separately, and keeps files outside the selection.
 */
async function chooseSwapMethod(job: SwapJob, destination: TreeDestination, comparison: TreeComparison): Promise<'rename' | 'files'> {
  const mode = resolveMode(job.options)
  if (mode === 'empty') await requireEmpty(destination, comparison)
  if (!comparison.requested.isWhole || destination.workDir === destination.root) return 'files'
  if (!destination.stat) return 'rename'
  return mode === 'replace' && (await canReplaceWholeTree(comparison)) ? 'rename' : 'files'
}

/** Throws INPUT_INVALID if the restore would change or remove a file in the destination. */
export async function requireEmpty({ root, stat: rootStat }: TreeDestination, comparison: TreeComparison): Promise<void> {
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
 * Swaps the directories with two renames. The root is briefly missing in between, because Node.js has no call to exchange two paths
 * atomically.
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
  await mkdir(root, { recursive: true })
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
  if (comparison.requested.isWhole && resolveMode(job.options) !== 'upsert') await applyRootModeAndOwner(comparison)
  await syncFileSystem(root)
  await writeRunMarker(keptDir, basename(job.dir))
}

/** Restores the mode and owner of the root directory from the first index entry. */
async function applyRootModeAndOwner({ root, readIndex }: TreeComparison): Promise<void> {
  for await (const entry of readIndex()) return applyModeAndOwner(root, entry)
}

async function describeSwap(root: string, keptDir: string): Promise<InPlaceCommitResult> {
  const remove = `rm -r ${quoteShellArg(keptDir)}`
  if (await isKeptDirEmpty(keptDir)) return { database: root, notes: [`nothing was replaced. To delete the empty folder: ${remove}`] }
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
 * Moves staged files into the live tree with one atomic rename each, and keeps the old versions. Idempotent, so a retry continues after a
 * crash.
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
    if (applied % 500 === 0) job.onProgress({ phase: 'swap' })
  }
  // Remove directories last, deepest first. A directory that still has files outside the selection is not removed.
  for (const folder of removedFolders.reverse()) {
    await createKeptDir(paths, folder)
    await rmdir(toFsPath(paths.root, folder)).catch(ignoreErrno('ENOTEMPTY', 'ENOENT', 'ENOTDIR'))
  }
}

async function moveIntoPlace(paths: SwapPaths, staged: TreeEntry, existing: TreeEntry | undefined): Promise<void> {
  const [from, to] = [toFsPath(paths.tree, staged.path), toFsPath(paths.root, staged.path)]
  // The entry was already moved, with its parent directory or by an earlier attempt.
  if (!(await pathExists(from))) return
  if (staged.type === 'folder' && existing?.type === 'folder') return applyModeAndOwner(to, staged)
  if (existing) await saveReplacedEntry(paths, staged, existing)
  await rename(from, to).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EXDEV') throw error
    throw errors.sourceUnfit(
      `Cannot restore ${paths.root}/${formatPath(staged.path)} in place: it is on a different file system than ${paths.root}`,
      { object: paths.root, next: 'restore into a new folder, and copy the files that you need from there' },
    )
  })
}

/**
 * Saves a live file or directory in `paths.keptDir` before the restore replaces it. A file is hard-linked, so that applications never find
 * it missing. If the old or the new entry is a directory, the old entry is moved instead.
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
  await rename(toFsPath(paths.root, path), to).catch(ifMissing(undefined))
}

/** Returns the location at which the old version of `path` is kept, and creates the parent directories. */
async function prepareKeptPath(paths: SwapPaths, path: BytePath): Promise<string> {
  await createKeptDir(paths, getParent(path))
  return toFsPath(paths.keptDir, path)
}

/**
 * Recreates `folder` inside the directory that keeps replaced files. The new directory gets the permissions of the original, so that other
 * users gain no access to the old files.
 */
async function createKeptDir({ keptDir, root }: SwapPaths, folder: BytePath): Promise<void> {
  if (folder === '.' || (await mkdir(toFsPath(keptDir, folder), { recursive: true })) === undefined) return
  for (let at = folder; at !== '.'; at = getParent(at)) {
    const original = await lstat(toFsPath(root, at)).catch(() => undefined)
    if (original) await chmod(toFsPath(keptDir, at), original.mode & 0o7777)
  }
}
