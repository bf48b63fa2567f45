import { statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'

/** Extra space for the WAL that replay writes. */
const WAL_ROOM = 256 * 1024 * 1024

/**
 * Checks that the file system of `dir` has room for `bytes` plus 5% and 256 MiB of WAL. `dir` does not have to exist.
 *
 * @param alternative - Suggestion for the error's hint, in addition to freeing space.
 * @throws SPACE_SHORT if there is too little free space.
 */
export async function requireSpace(dir: string, bytes: number, otherwise = 'choose another scratchDir'): Promise<void> {
  const needed = Math.ceil(bytes * 1.05) + WAL_ROOM
  const found = await nearest(dir)
  const free = found.bavail * found.bsize
  if (free >= needed) return
  throw new HoldfastError('SPACE_SHORT', `${dir} has ${mib(free)} free and the restore needs ${mib(needed)}`, {
    object: dir,
    next: `free ${mib(needed - free)} there, or ${otherwise}`,
    details: { free, needed },
  })
}

async function nearest(path: string): Promise<{ bavail: number; bsize: number }> {
  const found = await statfs(path).catch(() => undefined)
  return found ?? nearest(dirname(path))
}

const mib = (bytes: number) => `${Math.ceil(bytes / 1024 / 1024)} MiB`
