/**
 * A size-limited cache on this machine's disk, which all processes of a user share. It only saves downloads, so its
 * errors are ignored. Callers must validate the cached data.
 */
import { hash, randomUUID } from 'node:crypto'
import { lstat, mkdir, readdir, readFile, rename, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { cacheDir } from '../util/process/command.ts'
import { readFreeBytes } from '../util/filesystem/free-space.ts'

const MAX_BYTES = 1024 ** 3
const MAX_ENTRIES = 4_000
/** The largest share of the space that is free without the cache. The disk may also hold a database. */
const MAX_FREE_FRACTION = 0.1

/** Returns the folder of the cache. The home directory of a container or a service may be read-only. */
async function openFolder(): Promise<string> {
  const uid = process.getuid?.()
  const open = async (folder: string) => {
    await mkdir(folder, { recursive: true, mode: 0o700 })
    const stats = await lstat(folder)
    if (stats.isDirectory() && stats.uid === uid) return folder
    throw new Error(`${folder} belongs to another user`)
  }
  return open(join(cacheDir(), 'objects')).catch(() => open(join(tmpdir(), `holdfast-objects-${uid}`)))
}

/** Returns the bytes that were cached under a name, or undefined. Never throws. */
export async function readCached(name: string): Promise<Buffer | undefined> {
  try {
    const file = join(await openFolder(), hash('sha256', name))
    await utimes(file, new Date(), new Date())
    return await readFile(file)
  } catch {
    return undefined
  }
}

/** Caches bytes under a name, and evicts the least recently used entries to stay within `maxBytes`. Never throws. */
export async function writeCached(name: string, bytes: Buffer, maxBytes = MAX_BYTES): Promise<void> {
  try {
    const folder = await openFolder()
    if (!(await makeRoom(folder, bytes.length, maxBytes))) return
    const partial = join(folder, randomUUID())
    await writeFile(partial, bytes, { mode: 0o600 })
    await rename(partial, join(folder, hash('sha256', name)))
  } catch {
    // A partial file is evicted like any other entry.
  }
}

/** Returns false if an entry of this size does not fit into the cache at all. */
async function makeRoom(folder: string, bytes: number, maxBytes: number): Promise<boolean> {
  const inspect = (file: string) =>
    lstat(file).then(
      ({ size, mtimeMs }) => [{ file, size, mtimeMs }],
      () => [],
    )
  const entries = (await Promise.all((await readdir(folder)).map((name) => inspect(join(folder, name))))).flat()
  const available = entries.reduce((sum, { size }) => sum + size, await readFreeBytes(folder))
  const limit = Math.min(maxBytes, MAX_FREE_FRACTION * available)

  let used = bytes > limit ? 0 : bytes
  for (const [rank, { file, size }] of entries.sort((a, b) => b.mtimeMs - a.mtimeMs).entries()) {
    used += size
    if (used > limit || rank >= MAX_ENTRIES) await rm(file, { force: true })
  }
  return bytes <= limit
}
