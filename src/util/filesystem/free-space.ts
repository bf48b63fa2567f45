/** Measures the free space of a local file system. */
import { lstat, readdir, statfs } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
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
  const limit = await readVolumeLimit(path)
  return {
    free: lacksInodes ? 0 : Math.min(stats.bavail * stats.bsize, limit.free),
    total: Math.min(stats.blocks * stats.bsize, limit.total),
    lacksInodes,
  }
}

/**
 * Applies `HOLDFAST_VOLUME_LIMIT`, like `/var/lib/holdfast:50Gi`, which the Helm chart sets for an `emptyDir`. The file
 * system does not show that limit, and Kubernetes evicts a pod that exceeds it.
 */
async function readVolumeLimit(path: string): Promise<{ free: number; total: number }> {
  const [, volume, count, prefix = '', binary] =
    /^(\/.+):(\d+)([MGT])(i?)$/.exec(process.env['HOLDFAST_VOLUME_LIMIT'] ?? '') ?? []
  if (!volume || !`${resolve(path)}/`.startsWith(`${volume}/`)) return { free: Infinity, total: Infinity }
  const total = Number(count) * (binary ? 1024 : 1000) ** ('MGT'.indexOf(prefix) + 2)
  return { free: Math.max(0, total - (await measureUsedBytes(volume))), total }
}

/** Returns the disk usage of a folder. Files that vanish meanwhile, or cannot be read, are left out. */
async function measureUsedBytes(path: string): Promise<number> {
  const stats = await lstat(path).catch(() => undefined)
  let bytes = (stats?.blocks ?? 0) * 512
  const names = stats?.isDirectory() ? await readdir(path).catch(() => []) : []
  for (const name of names) bytes += await measureUsedBytes(join(path, name))
  return bytes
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
