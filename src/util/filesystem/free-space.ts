/** Measures the free space of a local file system. */
import { statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { ifMissing } from './missing-files.ts'

/**
 * Returns the size of the file system at `path`, and the free space that an unprivileged user can use, in bytes.
 * Without a free inode, no space is free. If the path is missing, uses its nearest existing ancestor.
 */
export async function readDiskSpace(path: string): Promise<{ free: number; total: number; lacksInodes: boolean }> {
  const stats = await statfs(path).catch(ifMissing(undefined))
  if (!stats) return readDiskSpace(dirname(path))
  const lacksInodes = stats.files > 0 && stats.ffree === 0
  return { free: lacksInodes ? 0 : stats.bavail * stats.bsize, total: stats.blocks * stats.bsize, lacksInodes }
}

/** Returns the free space at `path` in bytes. See {@link readDiskSpace}. */
export const readFreeBytes = async (path: string): Promise<number> => (await readDiskSpace(path)).free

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
  throw errors.spaceShort(
    `Cannot ${action}: ${path} has ${formatBytes(free)} free, and ${formatBytes(bytes)} are needed`,
    {
      object: path,
      next,
    },
  )
}
