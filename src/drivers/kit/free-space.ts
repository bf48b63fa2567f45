/** Measures the free space of a local file system. */
import { statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'

/**
 * Returns the free space at `path` that an unprivileged user can use, in bytes. If the path is missing, uses its nearest existing ancestor.
 */
export async function readFreeBytes(path: string): Promise<number> {
  const stats = await statfs(path).catch(ifMissing(undefined))
  return stats ? stats.bavail * stats.bsize : readFreeBytes(dirname(path))
}

/**
 * Checks that the file system of `path` has at least `bytes` of free space.
 *
 * @param action - Completes "Cannot …" in the message, such as `restore the store`.
 * @param next - Replaces the default advice.
 * @throws SPACE_SHORT if the free space is insufficient.
 */
export async function requireFreeSpace(path: string, bytes: number, action: string, next?: string): Promise<void> {
  const free = await readFreeBytes(path)
  if (free >= bytes) return
  throw errors.spaceShort(`Cannot ${action}: ${path} has ${formatBytes(free)} free, and ${formatBytes(bytes)} are needed`, {
    object: path,
    next,
  })
}
