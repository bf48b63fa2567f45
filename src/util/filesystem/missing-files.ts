/** Distinguishes a missing file from a file that cannot be read. */
import { access, lstat } from 'node:fs/promises'
import { hasErrnoCode } from '../../core/errors.ts'

/**
 * Returns a rejection handler that yields `fallback` if the path is missing. It rethrows every other error, such as
 * EACCES or EIO.
 *
 * @example const names = await readdir(folder).catch(ifMissing([]))
 */
export function ifMissing<T>(fallback: T): (error: unknown) => T {
  return (error) => {
    if (hasErrnoCode(error, 'ENOENT', 'ENOTDIR')) return fallback
    throw error
  }
}

/** Returns whether the path exists, without following a final symbolic link. Throws if that cannot be determined. */
export const pathExists = (path: string): Promise<boolean> => lstat(path).then(() => true, ifMissing(false))

/** True if this process can access the path. `mode` is a mask such as `constants.R_OK`. Any error counts as false. */
export const isAccessiblePath = (path: string, mode?: number): Promise<boolean> =>
  access(path, mode).then(
    () => true,
    () => false,
  )
