/**
 * Replaces the contents of a directory that cannot be renamed, as part of a directory swap: a data directory that is a
 * mount point, or the target of a link, such as the WAL directory on another disk.
 *
 * The entries are moved one by one. The name of the directory for the old entries records the progress: it ends in
 * `.partial` until all of them have arrived, and in `.returning` during a rollback. A stale attempt that resumes finds
 * no directory under the name that it expects, and so cannot move a file.
 */
import { lstat, mkdir, readdir, readlink, rename, rm, rmdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { ignoreErrno } from '../core/errors.ts'
import { renameDurably, syncFolder } from '../util/filesystem/durable-files.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import { copyAttributes, copyLink } from './site-files.ts'

/** The three directories of a swap of entries. They are on the same mount. */
export interface EntrySwap {
  /** The real path of the directory whose entries are replaced. */
  target: string
  /** A regular expression for the names of the entries of `target` that are data. The other entries stay. */
  dataPattern: string
  /** The directory with the restored entries. */
  staged: string
  /** The directory that receives the old entries. It must not exist before the swap. */
  kept: string
  /** An entry without which no server starts. It is the first to leave `target`, and the last to arrive. */
  keyEntry?: string
}

/** A symbolic link in a live directory whose target holds data. */
export interface LinkedDirectory extends EntrySwap {
  /** The path of the link, relative to the live directory. */
  name: string
  /** The text of the link, which may be a relative path. */
  text: string
}

/** The subdirectory of `kept` that receives the restored entries during a rollback. */
const DISCARDED = '.discarded'

/** Returns the paths that the old entries can have: at rest, on their way out, and on their way back. */
export const listKeptPaths = (kept: string) => [kept, `${kept}.partial`, `${kept}.returning`] as const

/**
 * Moves the old entries to `kept`. Idempotent.
 *
 * @throws ENOENT, before any change, if a rollback has discarded the restored entries.
 */
export async function moveOldEntriesOut(swap: EntrySwap): Promise<void> {
  const { target, staged, kept } = swap
  const [, partial] = listKeptPaths(kept)
  await stat(staged)
  if (await pathExists(kept)) return
  await mkdir(partial, { recursive: true })

  // Another attempt may have finished or undone the swap while this attempt was suspended.
  if ((await pathExists(kept)) || !(await pathExists(staged))) return rmdir(partial)
  await copyAttributes(await stat(target), partial)
  await moveEntries(swap, target, partial)
  await renameDurably(partial, kept)
}

/** Moves the restored entries into the directory, after `moveOldEntriesOut`. Idempotent. */
export const moveRestoredEntriesIn = (swap: EntrySwap): Promise<void> => moveEntries(swap, swap.staged, swap.target)

/** The first half of a rollback: takes the restored entries out of the directory. Idempotent. */
export async function discardRestoredEntries(swap: EntrySwap): Promise<void> {
  const { target, staged, kept } = swap
  // The rename comes first, so that a stale attempt cannot move a half-deleted tree into place.
  await rename(staged, `${staged}${DISCARDED}`).catch(ignoreErrno('ENOENT'))
  await rm(`${staged}${DISCARDED}`, { recursive: true, force: true })
  if (!(await pathExists(kept))) return
  await mkdir(join(kept, DISCARDED)).catch(ignoreErrno('EEXIST'))
  await moveEntries(swap, target, join(kept, DISCARDED))
}

/** The second half of a rollback, after `discardRestoredEntries`: moves the old entries back. Idempotent. */
export async function moveOldEntriesBack(swap: EntrySwap): Promise<void> {
  const [kept, partial, returning] = listKeptPaths(swap.kept)
  for (const path of [partial, kept]) await renameDurably(path, returning).catch(ignoreErrno('ENOENT', 'ENOTEMPTY'))
  if (!(await pathExists(returning))) return
  await rm(join(returning, DISCARDED), { recursive: true, force: true })
  await moveEntries(swap, returning, swap.target)
  await rmdir(returning)
}

/**
 * Replaces the data in the linked directory, and points the link in the old data directory `keptDir` to the old data.
 * Idempotent.
 */
export async function swapLinkedDirectory(link: LinkedDirectory, keptDir: string): Promise<void> {
  await moveOldEntriesOut(link)
  await replaceLink(join(keptDir, link.name), link.kept)
  await moveRestoredEntriesIn(link)
}

/** Undoes a complete or partial `swapLinkedDirectory`, and deletes the restored data. Idempotent. */
export async function undoLinkedDirectory(link: LinkedDirectory, keptDir: string): Promise<void> {
  if (await pathExists(link.kept)) await replaceLink(join(keptDir, link.name), link.text)
  await discardRestoredEntries(link)
  await moveOldEntriesBack(link)
}

async function moveEntries({ target, dataPattern, staged, kept, keyEntry }: EntrySwap, from: string, to: string) {
  const own = [staged, ...listKeptPaths(kept)]
  const isData = (name: string) => new RegExp(dataPattern).test(name) && !own.includes(join(from, name))
  const names = (await readdir(from)).filter(isData)
  const key = names.filter((name) => name === keyEntry)
  const others = names.filter((name) => name !== keyEntry)

  // Each batch is flushed, so that the order also holds after a power failure.
  for (const batch of from === target ? [key, others] : [others, key]) {
    for (const name of batch) await rename(join(from, name), join(to, name))
    await Promise.all([from, to].map(syncFolder))
  }
}

async function replaceLink(path: string, text: string): Promise<void> {
  if ((await readlink(path)) === text) return
  await rm(`${path}.new`, { force: true })
  await copyLink(text, `${path}.new`, await lstat(path))
  await renameDurably(`${path}.new`, path)
}
