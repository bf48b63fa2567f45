import { constants } from 'node:fs'
import { chmod, chown, copyFile, link, lstat, mkdir, readlink, rename, rmdir, symlink } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { Change } from './difference.ts'
import type { Entry } from './entries.ts'
import { type BytePath, parentOf, pathBelow, shown } from './names.ts'
import { isGone } from './walk.ts'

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

export interface Done {
  added: number
  changed: number
  removed: number
}

/** Applies the entry's mode to an existing path, and also its owner if the worker runs as root. */
export async function dress(path: string, { mode, uid, gid }: Entry): Promise<void> {
  if (process.getuid?.() === 0) await chown(path, uid, gid)
  await chmod(path, mode)
}

/**
 * Moves staged files into the live tree with one atomic rename each, and keeps the old versions. Idempotent, so a retry continues after a
 * crash.
 */
export async function swapFiles(changes: AsyncIterable<Change>, swap: FileSwap): Promise<Done> {
  const done: Done = { added: 0, changed: 0, removed: 0 }
  const emptied: Entry[] = []
  for await (const one of changes) {
    swap.signal.throwIfAborted()
    if (one.change === 'same' || one.change === 'kept' || (one.change === 'removed' && !swap.remove)) continue
    if (one.change === 'removed' && one.there.type === 'folder') {
      emptied.push(one.there)
      continue
    }
    if (one.change === 'removed') await keepAway(swap, one.there.path)
    else await put(swap, one.wanted, one.change === 'changed' ? one.there : undefined)
    done[one.change] += 1
    swap.onDone(done.added + done.changed + done.removed)
  }
  // Remove directories last, deepest first. A directory that still has files outside the selection is not removed.
  for (const folder of emptied.reverse()) if (await removeEmpty(swap, folder)) done.removed += 1
  return done
}

async function put(swap: FileSwap, wanted: Entry, there: Entry | undefined): Promise<void> {
  const [from, to] = [pathBelow(swap.tree, wanted.path), pathBelow(swap.root, wanted.path)]
  const isThere = await lstat(from).catch(ifMissing(undefined))
  // The entry was already moved, with its parent directory or by an earlier attempt.
  if (!isThere) return
  if (wanted.type === 'folder' && there?.type === 'folder') return dress(to, wanted)
  if (there) await keepBehind(swap, wanted, there)
  await rename(from, to).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EXDEV') throw error
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `Cannot restore ${swap.root}/${shown(wanted.path)} in place: it is on a different file system than ${swap.root}`,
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
async function keepBehind(swap: FileSwap, wanted: Entry, there: Entry): Promise<void> {
  if (there.type === 'folder' || wanted.type === 'folder') return keepAway(swap, there.path)
  const to = await placeFor(swap, there.path)
  const from = pathBelow(swap.root, there.path)
  await link(from, to).catch(async (error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') return
    // Some file systems and kernel settings forbid hard links, so fall back to a copy.
    if (there.type === 'link') return symlink(await readlink(from, { encoding: 'buffer' }), to)
    if (there.type !== 'file') return keepAway(swap, there.path)
    await copyFile(from, to, constants.COPYFILE_FICLONE)
    await dress(to, there)
  })
}

async function keepAway(swap: FileSwap, path: BytePath): Promise<void> {
  const to = await placeFor(swap, path)
  // The path may already have been moved with its parent directory.
  await rename(pathBelow(swap.root, path), to).catch((error: unknown) => {
    if (!isGone(error)) throw error
  })
}

/** Returns the location for `path` in the `kept` directory, and creates its parents. */
async function placeFor(swap: FileSwap, path: BytePath): Promise<string> {
  await keepFolder(swap, parentOf(path))
  return pathBelow(swap.kept, path)
}

/** Creates a directory under `kept` with the original permissions, so that the old files are not exposed to other users. */
async function keepFolder({ kept, root }: FileSwap, folder: BytePath): Promise<void> {
  if (folder === '.' || (await mkdir(pathBelow(kept, folder), { recursive: true })) === undefined) return
  for (let at = folder; at !== '.'; at = parentOf(at)) {
    const like = await lstat(pathBelow(root, at)).catch(() => undefined)
    if (like) await chmod(pathBelow(kept, at), like.mode & 0o7777)
  }
}

async function removeEmpty(swap: FileSwap, { path }: Entry): Promise<boolean> {
  await keepFolder(swap, path)
  return rmdir(pathBelow(swap.root, path)).then(
    () => true,
    (error: NodeJS.ErrnoException) => {
      if (error.code === 'ENOTEMPTY' || isGone(error)) return false
      throw error
    },
  )
}
