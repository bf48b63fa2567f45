import { statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'

/** Extra space for the WAL that replay writes. */
const WAL_HEADROOM_BYTES = 256 * 1024 * 1024

/**
 * Checks that the file system of `dir` has room for `bytes` plus 5% and 256 MiB of WAL. `dir` does not have to exist.
 *
 * @param alternative - Suggestion for the error's hint, in addition to freeing space.
 * @throws SPACE_SHORT if there is too little free space.
 */
export async function requireSpace(dir: string, bytes: number, alternative = 'choose another scratchDir'): Promise<void> {
  const needed = Math.ceil(bytes * 1.05) + WAL_HEADROOM_BYTES
  const found = await statNearestFileSystem(dir)
  const free = found.bavail * found.bsize
  if (free >= needed) return
  throw new HoldfastError('SPACE_SHORT', `${dir} has ${formatMiB(free)} free and the restore needs ${formatMiB(needed)}`, {
    object: dir,
    next: `free ${formatMiB(needed - free)} there, or ${alternative}`,
    details: { free, needed },
  })
}

async function statNearestFileSystem(path: string): Promise<{ bavail: number; bsize: number }> {
  const found = await statfs(path).catch(() => undefined)
  return found ?? statNearestFileSystem(dirname(path))
}

const formatMiB = (bytes: number) => `${Math.ceil(bytes / 1024 / 1024)} MiB`
