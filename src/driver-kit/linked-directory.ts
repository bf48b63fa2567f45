/**
 * Replaces the contents of a directory that a data directory links to, such as the WAL directory on another disk, as
 * part of a directory swap. The linked directory itself stays, because it may be a mount point.
 *
 * The entries are moved one by one. The name of the directory for the old entries records the progress: it ends in
 * `.partial` until all of them have arrived. A stale attempt that resumes finds no directory under the name that it
 * expects, and so cannot move a file.
 */
import { lstat, mkdir, readdir, readlink, rename, rm, rmdir, stat } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { ignoreErrno } from '../core/errors.ts'
import { renameDurably, syncFolder } from '../util/filesystem/durable-files.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import { copyAttributes, copyLink } from './site-files.ts'

/** A symbolic link in a live directory whose target holds data. All three directories are on the same file system. */
export interface LinkedDirectory {
  /** The path of the link, relative to the live directory. */
  name: string
  /** The text of the link, which may be a relative path. */
  text: string
  /** The real path of the linked directory. */
  target: string
  /** A regular expression for the names of the entries of `target` that are data. The other entries stay. */
  dataPattern: string
  /** The directory with the restored entries. */
  staged: string
  /** The directory that receives the old entries. Its name must be unique to the staging attempt. */
  kept: string
}

/** The subdirectory of `kept` that receives the restored entries during a rollback. */
const DISCARDED = '.discarded'

/**
 * Replaces the data in the linked directory, and points the link in the old data directory `keptDir` to the old data.
 * Idempotent.
 */
export async function swapLinkedDirectory(link: LinkedDirectory, keptDir: string): Promise<void> {
  const { target, staged, kept } = link
  const partial = `${kept}.partial`
  // Throws before any change if a rollback has discarded the restored entries. A backup may also have the site's own
  // subdirectories.
  const restored = (await readdir(staged)).filter((name) => new RegExp(link.dataPattern).test(name))
  if (!(await pathExists(kept))) {
    await mkdir(partial, { recursive: true })
    await copyAttributes(await stat(target), partial)
    await moveEntries(target, partial, await listData(link))
    await renameDurably(partial, kept)
  }
  await replaceLink(join(keptDir, link.name), kept)
  await moveEntries(staged, target, restored)
}

/** Undoes a complete or partial `swapLinkedDirectory`, and deletes the restored data. Idempotent. */
export async function undoLinkedDirectory(link: LinkedDirectory, keptDir: string): Promise<void> {
  const { target, staged, kept } = link
  const partial = `${kept}.partial`
  if (await pathExists(kept)) {
    await rm(staged, { recursive: true, force: true })
    await mkdir(join(kept, DISCARDED)).catch(ignoreErrno('EEXIST'))
    await moveEntries(target, join(kept, DISCARDED), await listData(link))
    await renameDurably(kept, partial)
  }
  if (!(await pathExists(partial))) return
  await rm(join(partial, DISCARDED), { recursive: true, force: true })
  await moveEntries(partial, target, await readdir(partial))
  await replaceLink(join(keptDir, link.name), link.text)
  await rmdir(partial)
}

async function listData({ target, dataPattern, staged, kept }: LinkedDirectory): Promise<string[]> {
  const own = [staged, kept, `${kept}.partial`].map((path) => basename(path))
  return (await readdir(target)).filter((name) => new RegExp(dataPattern).test(name) && !own.includes(name))
}

async function moveEntries(from: string, to: string, names: readonly string[]): Promise<void> {
  for (const name of names) await rename(join(from, name), join(to, name))
  await Promise.all([from, to].map(syncFolder))
}

async function replaceLink(path: string, text: string): Promise<void> {
  if ((await readlink(path)) === text) return
  await rm(`${path}.new`, { force: true })
  await copyLink(text, `${path}.new`, await lstat(path))
  await renameDurably(`${path}.new`, path)
}
