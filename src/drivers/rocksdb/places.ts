import { link, lstat, mkdir, readdir, rm, rmdir, stat, writeFile } from 'node:fs/promises'
import type { Stats } from 'node:fs'
import { dirname, join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { copyLargeFile } from '../../process/local-files.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { RocksdbSourceConfig } from './config.ts'

/** Returns the directory for the checkpoint of one recovery point. All attempts use the same path, so a retry finds earlier work. */
export function getCheckpointDir(
  { path, checkpointDir }: Pick<RocksdbSourceConfig, 'path' | 'checkpointDir'>,
  source: string,
  id: string,
): string {
  return join(checkpointDir ?? `${path}.checkpoints`, `${source}-${id}`)
}

/** Removes the checkpoint directory. Also removes its parent if that is the default location and is empty. */
export async function removeCheckpointDir(
  config: Pick<RocksdbSourceConfig, 'path' | 'checkpointDir'>,
  source: string,
  id: string,
): Promise<void> {
  const folder = getCheckpointDir(config, source, id)
  await rm(folder, { recursive: true, force: true, maxRetries: 5 })
  if (config.checkpointDir === undefined) await rmdir(dirname(folder)).catch(() => {})
}

const SCRATCH_MARKER_FILE = '.holdfast-scratch'

/** Returns the path of the restored store inside a scratch directory. */
export const getScratchStorePath = (dir: string): string => join(dir, 'data')

/** Creates an empty, private scratch directory with a marker file. Throws SOURCE_UNFIT if `dir` has files but no marker. */
export async function makeScratch(dir: string): Promise<void> {
  await removeScratch(dir)
  await mkdir(dir, { recursive: true, mode: 0o700 })
  await writeFile(join(dir, SCRATCH_MARKER_FILE), 'Holdfast restored this copy, and deletes the folder with everything in it.\n')
}

/** Removes a scratch directory if it exists. Throws SOURCE_UNFIT if it has files but no marker. */
export async function removeScratch(dir: string): Promise<void> {
  const found = await lstat(dir).catch(ifMissing(undefined))
  if (!found) return
  const entries = found.isDirectory() ? await readdir(dir) : [dir]
  if (entries.length > 0 && !entries.includes(SCRATCH_MARKER_FILE))
    throw new HoldfastError('SOURCE_UNFIT', `Cannot use ${dir}: it has files that Holdfast did not write`, {
      object: dir,
      next: 'choose another scratchDir, or delete the folder if nobody needs it',
    })
  await rm(dir, { recursive: true, force: true, maxRetries: 5 })
}

export async function exists(path: string): Promise<boolean> {
  return (await statIfExists(path)) !== undefined
}

/** Returns undefined if the path does not exist. */
export async function statIfExists(path: string): Promise<Stats | undefined> {
  return stat(path).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
}

/** Files that RocksDB never modifies after it has written them. */
const IMMUTABLE_FILE = /\.(sst|blob)$/

/** Creates a copy of a store that is safe to write to. Immutable files are hard-linked if possible, and all others are copied. */
export async function cloneStoreFiles(names: readonly string[], from: string, to: string): Promise<void> {
  for (const name of names) {
    await mkdir(dirname(join(to, name)), { recursive: true, mode: 0o700 })
    await (IMMUTABLE_FILE.test(name) ? linkOrCopy : copyLargeFile)(join(from, name), join(to, name))
  }
}

async function linkOrCopy(from: string, to: string): Promise<void> {
  await link(from, to).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EXDEV' || error.code === 'EPERM') return copyLargeFile(from, to)
    throw error
  })
}
