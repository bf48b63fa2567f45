/** Moves a staged tree into its destination, as a whole directory or file by file. A journal lets a retry resume after a crash. */
import { constants } from 'node:fs'
import { chmod, chown, copyFile, link, lstat, mkdir, readlink, rename, rmdir, stat, symlink } from 'node:fs/promises'
import { basename } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { syncFileSystem } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceCommitContext } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { canReplaceWholeTree, listChanges, type TreeChange, type TreeComparison } from './diff.ts'
import type { TreeEntry } from './tree-index.ts'
import { getIndexPath, getTreePath, readIndexFile, removeScratch, resolveRequestedPaths } from './extract.ts'
import { type BytePath, getParent, toFsPath, formatPath } from './paths.ts'
import { type FileSelection, isMissingPathError } from './selection.ts'
import {
  ABSENT_SUFFIX,
  chooseKeptDir,
  findCompletedSwap,
  getStagingDir,
  inspectDestination,
  isConfirmed,
  isKeptDirEmpty,
  readSwapJournal,
  readToken,
  requireConfirmedDirectory,
  staleAttemptError,
  type TreeDestination,
  type TreeSwapJournal,
  writeRunMarker,
  writeSwapJournal,
} from './staging.ts'

/** The destination of a restore, and the selections that decide which existing files it may remove. */
export interface TreeSwapTarget {
  root: string
  selection: FileSelection
  /** The selection at the time of the backup. */
  recorded: FileSelection
}

/**
 * Returns the restore mode. By default, a full restore removes files that are not in the recovery point, and a partial restore keeps them.
 */
export const resolveMode = ({ mode, parts }: DriverRestoreOptions): 'empty' | 'replace' | 'upsert' => mode ?? (parts ? 'upsert' : 'replace')

export interface TreeSwapConfirmation {
  confirm: string
  token?: string
}

export async function commitStagedTree(
  target: TreeSwapTarget,
  manifest: Manifest,
  { confirm, token }: TreeSwapConfirmation,
  filling?: InPlaceCommitContext,
): Promise<InPlaceCommitResult> {
  if (!filling) throw errors.unexpected('a restore of files in place needs the id of its run', { object: target.root })
  const { context, choice } = filling
  const run = basename(filling.dir)
  const destination = await inspectDestination(target.root)
  const dir = getStagingDir(destination, manifest.id)
  let journal = await readSwapJournal(dir)
  if (!journal) {
    const done = await findCompletedSwap(destination, run, confirm)
    if (done) return buildSwapResult(destination, done)
    await requireConfirmedDirectory(destination, manifest, confirm)
    await requireToken(dir, token)
    journal = { ...(await planSwap(target, destination, dir, choice)), confirmed: confirm }
    // The staged files must be on disk before they replace anything.
    await syncFileSystem(dir)
    await writeSwapJournal(dir, journal)
  }
  await requireToken(dir, token)
  context.onProgress({ phase: 'swap' })
  if (journal.how === 'rename') await swapWholeTree(destination, dir, journal, run)
  else await swapFileByFile(target, dir, journal, { context, choice, run })
  await removeScratch(dir)
  return buildSwapResult(destination, journal.kept)
}

async function requireToken(dir: string, token: string | undefined): Promise<void> {
  const found = await readToken(dir)
  if (found === undefined)
    throw errors.notFound(`Cannot put the restored files in place: ${dir} is missing`, { object: dir, next: 'start the restore again' })
  if (token !== undefined && found !== token) throw staleAttemptError(dir)
}

/**
 * Chooses `rename` if the root directory can be replaced as a whole. Otherwise chooses `files`, which preserves files outside the
 * selection.
 */
async function planSwap(
  target: TreeSwapTarget,
  destination: TreeDestination,
  dir: string,
  choice: DriverRestoreOptions,
): Promise<Pick<TreeSwapJournal, 'how' | 'kept'>> {
  const kept = await chooseKeptDir(destination)
  const comparison = await createComparison(target, dir, choice)
  const mode = resolveMode(choice)
  if (mode === 'empty') await requireEmpty(destination, comparison)
  const whole = comparison.picks.whole && (mode === 'replace' || !destination.stat) && !destination.inside
  return { how: whole && (!destination.stat || (await canReplaceWholeTree(comparison))) ? 'rename' : 'files', kept }
}

export async function requireEmpty({ root, stat: rootStat }: TreeDestination, comparison: TreeComparison): Promise<void> {
  if (!rootStat) return
  for await (const { change } of listChanges(comparison)) {
    // Identical files are allowed, because an earlier attempt of this restore may have written them.
    if (change === 'added' || change === 'same') continue
    throw errors.inputInvalid(`Cannot restore into ${root}: it is not empty`, {
      object: root,
      next: 'add --mode replace or --mode upsert, or choose another folder',
    })
  }
}

async function createComparison(
  { root, selection, recorded }: TreeSwapTarget,
  dir: string,
  { parts }: DriverRestoreOptions,
): Promise<TreeComparison> {
  const entries = () => readIndexFile(getIndexPath(dir))
  return { root, selection, recorded, picks: await resolveRequestedPaths(parts, entries), entries: entries() }
}

/**
 * Swaps the directories with two renames. The root is briefly missing in between, because Node.js has no call to exchange two paths
 * atomically.
 */
async function swapWholeTree({ root }: TreeDestination, dir: string, { kept, confirmed }: TreeSwapJournal, run: string): Promise<void> {
  if (!(await lstat(getTreePath(dir)).catch(ifMissing(undefined)))) return
  const old = await stat(root, { bigint: true }).catch(ifMissing(undefined))
  if (old && !isConfirmed(old, confirmed))
    throw errors.sourceUnfit(`${root} is no longer the folder that was confirmed: another one has taken its place`, {
      object: root,
      next: `compare ${root}, ${kept} and ${dir} before you start again`,
    })
  if (old) await renameDurably(root, kept)
  else if (confirmed.endsWith(ABSENT_SUFFIX)) await writeRunMarker(kept, run)
  await renameDurably(getTreePath(dir), root)
}

async function swapFileByFile(
  target: TreeSwapTarget,
  dir: string,
  { kept }: TreeSwapJournal,
  { context, choice, run }: { context: DriverContext; choice: DriverRestoreOptions; run: string },
): Promise<void> {
  await mkdir(target.root, { recursive: true })
  await mkdir(kept, { recursive: true, mode: 0o700 })
  const swap = {
    root: target.root,
    tree: getTreePath(dir),
    kept,
    remove: resolveMode(choice) === 'replace',
    signal: context.signal,
    onDone: (done: number) => {
      if (done % 500 === 0) context.onProgress({ phase: 'swap' })
    },
  }
  const comparison = await createComparison(target, dir, choice)
  await swapFiles(listChanges(comparison), swap).catch((error: unknown) => {
    if (context.signal.aborted) throw error
    const message = `${target.root} was only partly replaced: ${messageOf(error)}`
    throw new HoldfastError(error instanceof HoldfastError ? error.code : 'PROCESS_FAILED', message, {
      object: target.root,
      cause: error,
      next: `repair what the message names and start the restore again; the files that were replaced so far are in ${kept}`,
    })
  })
  if (comparison.picks.whole && resolveMode(choice) !== 'upsert') await applyRootModeAndOwner(target.root, dir)
  await syncFileSystem(target.root)
  await writeRunMarker(kept, run)
}

/** Applies the mode and owner of the first index entry, which is the root directory. */
async function applyRootModeAndOwner(root: string, dir: string): Promise<void> {
  for await (const entry of readIndexFile(getIndexPath(dir))) return applyModeAndOwner(root, entry)
}

async function buildSwapResult({ root }: TreeDestination, kept: string): Promise<InPlaceCommitResult> {
  const isEmpty = await isKeptDirEmpty(kept)
  const [old, now] = [quoteShellArg(kept), quoteShellArg(root)]
  const notes = isEmpty
    ? `nothing was replaced. To delete the empty copy: rm -r ${old}`
    : `the old files are kept in ${kept}. To compare: diff -r ${old} ${now}. To delete them: rm -r ${old}`
  return { database: root, ...(!isEmpty && { keptAs: kept }), notes: [notes] }
}

export interface FileSwap {
  root: string
  /** The staged tree. Files are moved from here to `root`. */
  tree: string
  /** The directory that receives replaced and removed files. */
  kept: string
  /** If true, removes files that are not in the recovery point. */
  remove: boolean
  signal: AbortSignal
  onDone(done: number): void
}

export interface FileSwapCounts {
  added: number
  changed: number
  removed: number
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
async function swapFiles(changes: AsyncIterable<TreeChange>, swap: FileSwap): Promise<FileSwapCounts> {
  const done: FileSwapCounts = { added: 0, changed: 0, removed: 0 }
  const emptied: TreeEntry[] = []
  for await (const item of changes) {
    swap.signal.throwIfAborted()
    if (item.change === 'same' || item.change === 'kept' || (item.change === 'removed' && !swap.remove)) continue
    if (item.change === 'removed' && item.there.type === 'folder') {
      emptied.push(item.there)
      continue
    }
    if (item.change === 'removed') await moveToKeptDir(swap, item.there.path)
    else await moveIntoPlace(swap, item.wanted, item.change === 'changed' ? item.there : undefined)
    done[item.change] += 1
    swap.onDone(done.added + done.changed + done.removed)
  }
  // Remove directories last, deepest first. A directory that still has files outside the selection is not removed.
  for (const folder of emptied.reverse()) if (await removeDirIfEmpty(swap, folder)) done.removed += 1
  return done
}

async function moveIntoPlace(swap: FileSwap, staged: TreeEntry, existing: TreeEntry | undefined): Promise<void> {
  const [from, to] = [toFsPath(swap.tree, staged.path), toFsPath(swap.root, staged.path)]
  const stagedStat = await lstat(from).catch(ifMissing(undefined))
  // The entry was already moved, with its parent directory or by an earlier attempt.
  if (!stagedStat) return
  if (staged.type === 'folder' && existing?.type === 'folder') return applyModeAndOwner(to, staged)
  if (existing) await saveReplacedEntry(swap, staged, existing)
  await rename(from, to).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EXDEV') throw error
    throw errors.sourceUnfit(
      `Cannot restore ${swap.root}/${formatPath(staged.path)} in place: it is on a different file system than ${swap.root}`,
      { object: swap.root, next: 'restore into a new folder, and copy from there what you need' },
    )
  })
}

/**
 * Saves the entry that is about to be replaced. A file is hard-linked, so that its path never disappears. If either side is a directory,
 * the old entry must be moved away instead.
 */
async function saveReplacedEntry(swap: FileSwap, staged: TreeEntry, existing: TreeEntry): Promise<void> {
  if (existing.type === 'folder' || staged.type === 'folder') return moveToKeptDir(swap, existing.path)
  const to = await prepareKeptPath(swap, existing.path)
  const from = toFsPath(swap.root, existing.path)
  await link(from, to).catch(async (error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') return
    // Some file systems and kernel settings forbid hard links, so fall back to a copy.
    if (existing.type === 'link') return symlink(await readlink(from, { encoding: 'buffer' }), to)
    if (existing.type !== 'file') return moveToKeptDir(swap, existing.path)
    await copyFile(from, to, constants.COPYFILE_FICLONE)
    await applyModeAndOwner(to, existing)
  })
}

async function moveToKeptDir(swap: FileSwap, path: BytePath): Promise<void> {
  const to = await prepareKeptPath(swap, path)
  // The path may already have been moved with its parent directory.
  await rename(toFsPath(swap.root, path), to).catch((error: unknown) => {
    if (!isMissingPathError(error)) throw error
  })
}

/** Returns the location for `path` in the `kept` directory, and creates its parents. */
async function prepareKeptPath(swap: FileSwap, path: BytePath): Promise<string> {
  await createKeptDir(swap, getParent(path))
  return toFsPath(swap.kept, path)
}

/** Creates a directory under `kept` with the original permissions, so that the old files are not exposed to other users. */
async function createKeptDir({ kept, root }: FileSwap, folder: BytePath): Promise<void> {
  if (folder === '.' || (await mkdir(toFsPath(kept, folder), { recursive: true })) === undefined) return
  for (let at = folder; at !== '.'; at = getParent(at)) {
    const original = await lstat(toFsPath(root, at)).catch(() => undefined)
    if (original) await chmod(toFsPath(kept, at), original.mode & 0o7777)
  }
}

async function removeDirIfEmpty(swap: FileSwap, { path }: TreeEntry): Promise<boolean> {
  await createKeptDir(swap, path)
  return rmdir(toFsPath(swap.root, path)).then(
    () => true,
    (error: NodeJS.ErrnoException) => {
      if (error.code === 'ENOTEMPTY' || isMissingPathError(error)) return false
      throw error
    },
  )
}
