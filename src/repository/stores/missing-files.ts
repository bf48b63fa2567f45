/** Distinguishes a missing file from a file that cannot be read. */
import { lstat } from 'node:fs/promises'

/**
 * Returns a rejection handler that yields `fallback` if the path is missing. It rethrows every other error, such as EACCES or EIO.
 *
 * @example const names = await readdir(folder).catch(ifMissing([]))
 */
export function ifMissing<T>(fallback: T): (error: unknown) => T {
  return (error) => {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'ENOENT' || code === 'ENOTDIR') return fallback
    throw error
  }
}

/** Returns whether the path exists, without following a final symbolic link. Throws if that cannot be determined. */
export const pathExists = (path: string): Promise<boolean> => lstat(path).then(() => true, ifMissing(false))
