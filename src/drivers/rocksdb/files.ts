/** File system operations on RocksDB directories (live, checkpoint and scratch): paths, listing, checksums, cloning and lock detection. */
import { readdir, stat } from 'node:fs/promises'
import { join, relative } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'

export interface RocksdbFile {
  /** Path relative to the directory. */
  name: string
  bytes: number
}
export interface HashedRocksdbFile extends RocksdbFile {
  blake3: string
}

/**
 * Lists all files recursively, sorted by name in byte order. Throws SOURCE_UNFIT for a symbolic link or special file, because its data
 * would not be in the backup.
 */
export async function listStoreFiles(folder: string): Promise<RocksdbFile[]> {
  const entries = await readdir(folder, { recursive: true, withFileTypes: true }).catch((error: NodeJS.ErrnoException) => {
    throw ['ENOENT', 'ENOTDIR'].includes(error.code ?? '') ? missingDirectoryError(folder) : error
  })
  const found: RocksdbFile[] = []
  for (const entry of entries) {
    const path = join(entry.parentPath, entry.name)
    if (entry.isDirectory()) continue
    if (!entry.isFile())
      throw new HoldfastError('SOURCE_UNFIT', `Cannot back up ${path}: it is neither a file nor a folder`, {
        object: path,
        next: 'keep links and sockets out of the folder of the database',
      })
    found.push({ name: relative(folder, path), bytes: (await stat(path)).size })
  }
  return found.sort(compareByName)
}

export function missingDirectoryError(folder: string): HoldfastError {
  return new HoldfastError('NOT_FOUND', `Backup directory not found: ${folder}`, { object: folder, next: 'start it again' })
}

const compareByName = (a: RocksdbFile, b: RocksdbFile) => Buffer.compare(Buffer.from(a.name), Buffer.from(b.name))

/** Returns the BLAKE3 hash of the `b3sum` output for the files, in the given order. It can be reproduced with `b3sum * | b3sum`. */
export function computeDirectoryDigest(files: readonly Pick<HashedRocksdbFile, 'name' | 'blake3'>[]): string {
  const hasher = new Blake3Hasher()
  for (const { name, blake3 } of files) hasher.update(Buffer.from(`${blake3}  ${name}\n`))
  return hasher.digest('hex')
}

export const sumFileSizes = (files: readonly RocksdbFile[]): number => files.reduce((sum, { bytes }) => sum + bytes, 0)
