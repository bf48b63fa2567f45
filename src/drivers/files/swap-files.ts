import { constants } from 'node:fs'
import { chmod, chown, copyFile, link, lstat, mkdir, readlink, rename, rmdir, symlink } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { TreeChange } from './difference.ts'
import type { TreeEntry } from './entries.ts'
import { type BytePath, getParent, toFsPath, formatPath } from './names.ts'
import { isMissingPathError } from './walk.ts'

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
export async function applyModeAndOwner(path: string, { mode, uid, gid }: TreeEntry): Promise<void> {
  if (process.getuid?.() === 0) await chown(path, uid, gid)
  await chmod(path, mode)
}

/**
 * Moves staged files into the live tree with one atomic rename each, and keeps the old versions. Idempotent, so a retry continues after a
 * crash.
 */
export async function swapFiles(changes: AsyncIterable<TreeChange>, swap: FileSwap): Promise<FileSwapCounts> {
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
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore ${swap.root}/${formatPath(staged.path)} in place: it is on a different file system than ${swap.root}`,
      {
        object: swap.root,
        next: 'restore into a new folder, and copy from there what you need',
      },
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
