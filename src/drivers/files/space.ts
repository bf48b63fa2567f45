import { statfs } from 'node:fs/promises'
import { dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { getRecordedCounts } from './count.ts'

/** Throws SPACE_SHORT unless the file system has room for the recovery point, plus 4 KiB per file and directory. */
export async function requireSpace(folder: string, manifest: Manifest): Promise<void> {
  const counts = getRecordedCounts(manifest.inventory)
  const needed = manifest.sizeBytes + 4096 * ((counts?.files ?? 0) + (counts?.folders ?? 0))
  const fileSystem = await statfs(folder).catch(() => statfs(dirname(folder)))
  const free = Number(fileSystem.bavail) * Number(fileSystem.bsize)
  if (free >= needed) return
  throw new HoldfastError('SPACE_SHORT', `Cannot restore into ${folder}: it has ${free} bytes free, and the files may need ${needed}`, {
    object: folder,
  })
}
