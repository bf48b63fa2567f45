/** Writes, renames and removes small local files so that the change survives a machine crash. */
import { open, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { dirname } from 'node:path'
import { ignoreErrno } from '../../core/errors.ts'
import { createFolders, inheritOwner } from './ownership.ts'

/** Calls fsync on a directory, which makes its created, renamed and removed entries durable. */
export async function syncFolder(path: string): Promise<void> {
  const folder = await open(path, 'r')
  await folder.sync().finally(() => folder.close())
}

/**
 * Writes a file and calls fsync on it. To make the directory entry durable too, call `syncFolder`. With the flag `wx`,
 * throws EEXIST if the file exists.
 */
export async function writeSynced(
  path: string,
  body: Buffer | string,
  mode: number,
  flags: 'w' | 'wx' = 'w',
): Promise<void> {
  await writeFile(path, body, { mode, flag: flags, flush: true })
}

/** Replaces a file atomically and durably, through the temporary file `<path>.new`. */
export async function writeDurably(path: string, text: string, mode = 0o600): Promise<void> {
  const tempPath = `${path}.new`
  await rm(tempPath, { force: true })
  await writeSynced(tempPath, text, mode, 'wx')
  await renameDurably(tempPath, path)
}

/**
 * Like `writeDurably`, for a file that only the user of the installation may read, even if root writes it. Creates its
 * folder if that is missing.
 */
export async function writePrivateFile(path: string, text: string): Promise<void> {
  await createFolders(dirname(path), 0o700)
  await writeDurably(path, text)
  await inheritOwner(path)
}

/** Renames a file or directory and calls fsync on both parent directories. */
export async function renameDurably(from: string, to: string): Promise<void> {
  await rename(from, to)
  await syncFolder(dirname(to))
  if (dirname(from) !== dirname(to)) await syncFolder(dirname(from))
}

/** Removes a file if it exists, and calls fsync on its directory. */
export async function removeDurably(path: string): Promise<void> {
  await rm(path, { force: true })
  await syncFolder(dirname(path)).catch(ignoreErrno('ENOENT'))
}

/** Parses a JSON file without validating it. Returns undefined if the file is missing. */
export async function readJson<T>(path: string): Promise<T | undefined> {
  const text = await readFile(path, 'utf8').catch(ignoreErrno('ENOENT'))
  return text === undefined ? undefined : (JSON.parse(text) as T)
}

/**
 * Opens a journal: a JSON file that records the progress of a commit, so that a retry or a rollback can continue after
 * a crash. `read` returns undefined if the file is missing.
 */
export const openJournal = <T>(path: string) => ({
  read: () => readJson<T>(path),
  write: (entry: T) => writeDurably(path, JSON.stringify(entry)),
  remove: () => removeDurably(path),
})
