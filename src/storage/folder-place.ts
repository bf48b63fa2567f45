/** Gives a finished file its name in one step that survives a crash, and takes it only where the name is free. */
import { randomBytes } from 'node:crypto'
import { link, mkdir, readdir, rename, rm, stat } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { syncFolder, writeSynced } from './durable.ts'
import { hasErrnoCode } from './folder-errors.ts'

/** Moves complete files to their final path atomically and durably. With `ifAbsent`, an existing file is kept. */
export interface FilePublisher {
  /** Writes the bytes to a staging file and publishes that file. */
  write(target: string, body: Buffer, options: { ifAbsent: boolean }): Promise<'created' | 'exists'>
  /** Publishes a file that is already synced. With `ifAbsent`, it uses a hard link, so the staging path remains. */
  place(file: string, target: string, options: { ifAbsent: boolean }): Promise<'created' | 'exists'>
  /** Removes staging files older than a day, which crashed writers left behind. */
  sweep(): Promise<void>
}

/** The staging directory in the root. It cannot collide with an object, because keys cannot start with a dot. */
export const STAGING_DIR = '.uploads'
const STAGING_FILE_PREFIX = 'put-'
const STALE_MS = 24 * 3600 * 1000

export function createFilePublisher(root: string): FilePublisher {
  const stagingDir = join(root, STAGING_DIR)

  const place: FilePublisher['place'] = async (file, target, options) => {
    for (;;) {
      // Throws if the repository was removed. Otherwise, `publishFile` would create its directory again.
      await stat(file)
      try {
        return await publishFile(root, file, target, options)
      } catch (error) {
        // A concurrent delete may have removed the empty parent directory. Retry in that case.
        if (!hasErrnoCode(error, 'ENOENT')) throw error
      }
    }
  }

  const write: FilePublisher['write'] = async (target, body, options) => {
    await mkdir(stagingDir, { recursive: true })
    const file = join(stagingDir, `${STAGING_FILE_PREFIX}${randomBytes(8).toString('hex')}`)
    try {
      await writeSynced(file, body, 0o640)
      return await place(file, target, options)
    } finally {
      await rm(file, { force: true })
    }
  }

  const sweep = async () => {
    for (const name of await readdir(stagingDir).catch(() => [])) {
      if (!name.startsWith(STAGING_FILE_PREFIX)) continue
      const found = await stat(join(stagingDir, name)).catch(() => undefined)
      if (found && Date.now() - found.mtimeMs > STALE_MS) await rm(join(stagingDir, name), { force: true })
    }
  }

  return { write, place, sweep }
}

async function publishFile(root: string, file: string, target: string, { ifAbsent }: { ifAbsent: boolean }): Promise<'created' | 'exists'> {
  await createSyncedFolders(root, dirname(target))
  try {
    await (ifAbsent ? link(file, target) : rename(file, target))
  } catch (error) {
    if (ifAbsent && hasErrnoCode(error, 'EEXIST')) return 'exists'
    throw error
  }
  // ENOENT means that the published file was already deleted again, which is not a write failure.
  await syncFolder(dirname(target)).catch((error: unknown) => {
    if (!hasErrnoCode(error, 'ENOENT')) throw error
  })
  return 'created'
}

async function createSyncedFolders(root: string, dir: string): Promise<void> {
  const first = await mkdir(dir, { recursive: true })
  if (first === undefined) return
  for (let at = dir; at.startsWith(root); at = dirname(at)) {
    await syncFolder(at)
    if (at === dirname(first)) return
  }
}
