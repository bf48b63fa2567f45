/**
 * Assigns a data worker one name for each of its scratch directories. The name is stored in the directory, so it
 * survives a restart, and workers have the same name exactly if they share the directory.
 */
import { randomBytes } from 'node:crypto'
import { lstat, mkdir, readFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { errors, messageOf } from '../../src/core/errors.ts'
import { requireResponsive } from '../../src/util/filesystem/mounts.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { withFolderLock } from '../../src/util/process/state-lock.ts'
import { writeDurably } from '../../src/util/filesystem/durable-files.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import type { Services } from './services.ts'

const log = logger('worker')

/**
 * The subdirectory of a scratch directory that holds the name and the journal. Each user has their own, because /tmp is
 * shared.
 */
export const WORKER_STATE_DIR = `.holdfast-worker-${process.getuid?.()}`

/** A scratch directory of a data worker. */
export interface ScratchDisk {
  root: string
  stateDir: string
  /**
   * The name under which workflows address the worker, such as `data-3fa9c1d2@node1`. The host name is only a hint for
   * operators.
   */
  name: string
}

/**
 * Opens the scratch directories of the sources without a `host`, and returns them by source. Logs and omits an unusable
 * directory, so that the worker still serves the other sources.
 */
export async function openScratchDisks({ config, scratchRoot }: Pick<Services, 'config' | 'scratchRoot'>) {
  const disks = new Map<string, ScratchDisk>()
  const sources = Object.entries(config.sources).filter(([, { host }]) => host === undefined)
  for (const [root, sharing] of Map.groupBy(sources, ([, source]) => scratchRoot(source)))
    try {
      const disk = await openScratchDisk(root)
      for (const [source] of sharing) disks.set(source, disk)
    } catch (error) {
      log.warn({ root, error: messageOf(error) }, 'cannot store the name of this data worker in its scratch directory')
    }
  return disks
}

/**
 * Returns true if the state directory exists and belongs to this user. A forged journal could make the worker delete
 * files.
 */
export async function hasStateDir({ stateDir }: ScratchDisk): Promise<boolean> {
  const stats = await lstat(stateDir).catch(ifMissing(undefined))
  return stats?.isDirectory() === true && stats.uid === process.getuid?.()
}

/**
 * Creates the state directory if it is missing.
 *
 * @throws PERMISSION_DENIED if another user owns it.
 */
export async function ensureStateDir(disk: ScratchDisk): Promise<void> {
  const { root, stateDir } = disk
  await mkdir(root, { recursive: true, mode: 0o755 })
  await mkdir(stateDir, { recursive: true, mode: 0o700 })
  if (!(await hasStateDir(disk)))
    throw errors.permissionDenied(`Cannot use ${stateDir}: it is not a folder of this user`, {
      object: stateDir,
      next: 'delete it',
    })
}

async function openScratchDisk(root: string): Promise<ScratchDisk> {
  const disk = { root, stateDir: join(root, WORKER_STATE_DIR), name: '' }
  const file = join(disk.stateDir, 'name')
  await requireResponsive(root, 'STALLED')
  await ensureStateDir(disk)
  await withFolderLock(disk.stateDir, async () => {
    const stored = (await readFile(file, 'utf8').catch(ifMissing(''))).trim()
    disk.name = stored || `data-${randomBytes(4).toString('hex')}@${hostname()}`
    // A worker must keep its name on a full disk, so that its instances can be discarded.
    if (!stored) await writeDurably(file, disk.name)
  })
  return disk
}
