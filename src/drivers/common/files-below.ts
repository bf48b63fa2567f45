/** Finds backup files to import, and infers when each backup was taken. */
import { readdir, stat } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'

/**
 * Returns the given files and all files below the given directories, sorted and without duplicates.
 *
 * @throws INPUT_INVALID if `paths` is empty or has a relative path.
 * @throws NOT_FOUND if a path cannot be read on this host.
 */
export async function listImportFiles(paths: readonly string[]): Promise<string[]> {
  const found = new Set<string>()
  for (const path of requireAbsolutePaths(paths)) {
    if (!(await statImportPath(path)).isDirectory()) {
      found.add(path)
      continue
    }
    for (const entry of await readdir(path, { recursive: true, withFileTypes: true }).catch(throwUnreadable(path)))
      if (entry.isFile()) found.add(join(entry.parentPath, entry.name))
  }
  return [...found].sort()
}

/**
 * Returns `paths` unchanged.
 *
 * @throws INPUT_INVALID if the list is empty or has a relative path.
 */
export function requireAbsolutePaths(paths: readonly string[]): readonly string[] {
  const relative = paths.find((path) => !path.startsWith('/'))
  if (paths.length > 0 && relative === undefined) return paths
  throw new HoldfastError(
    'INPUT_INVALID',
    relative === undefined ? 'no file or folder to import was given' : `"${relative}" is not a full path`,
    {
      object: relative ?? 'from',
      next: 'give the full path of files or folders, like /var/backups/orders',
    },
  )
}

/**
 * Like `fs.stat`.
 *
 * @throws NOT_FOUND with the host name if the path cannot be read.
 */
export const statImportPath = (path: string) => stat(path).catch(throwUnreadable(path))

function throwUnreadable(path: string) {
  return (error: unknown): never => {
    throw new HoldfastError('NOT_FOUND', `Cannot read ${path} on ${hostname()}: ${messageOf(error)}`, {
      object: path,
      next: 'correct the path, copy the files to the host of the worker, or let its user read them',
      cause: error,
    })
  }
}

/** True for the error of a system call. Such an error concerns one file, and should not end the scan. */
export const isSystemCallError = (error: unknown): error is Error => error instanceof Error && 'syscall' in error && 'errno' in error
