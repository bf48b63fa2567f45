/**
 * Steps shared by rewind and reclone: claim the site, resume an earlier attempt, move the new data directory into place and start the
 * standby.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { raiseEpoch, underEpoch } from './epoch.ts'
import { exists, isKept } from './kept-copy.ts'
import type { Fork } from './fork.ts'
import { clearMark, type Folders, foldersOf, type Mark, readMark } from './rebuild-folders.ts'
import { isStandby, release } from './standby.ts'
import { configureStandby } from './standby-config.ts'
import type { Site } from './site.ts'

export interface Rebuilt {
  method: Mark['method']
  /** The new primary's timeline. */
  timeline: number
  /** True if an earlier attempt had already copied the data. */
  resumed: boolean
}

export interface Rebuilding {
  site: Site
  primary: Site
  fork?: Fork | undefined
  epoch: number
}

export interface Finish extends Rebuilding {
  folders: Folders
  mark: Mark
  configFrom: string | undefined
  timeline: number
  resumed?: boolean
}

export type Resume = Omit<Finish, 'mark' | 'configFrom'> & { method: Mark['method'] }

/**
 * Raises the site's epoch. If an earlier attempt moved the data directory away, first creates a placeholder, because raising the epoch
 * requires the directory.
 */
export async function own({ site, epoch }: Rebuilding): Promise<Folders> {
  const folders = foldersOf(site.dataDir)
  if (await readMark(folders)) await holdPlace(folders)
  await raiseEpoch(site, epoch)
  return folders
}

/** Finishes the rebuild if an earlier attempt completed the copy. Returns undefined if the copy is still to be made. */
export async function resume(request: Resume): Promise<Rebuilt | undefined> {
  const { site, epoch, folders, method, timeline } = request
  const mark = await readMark(folders)
  if (mark?.stage === 'copied' && (await exists(folders.rebuild))) {
    return finish({ ...request, mark, configFrom: await configSource(folders, request.fork), resumed: true })
  }
  if (mark?.stage === 'begun' || !(await isStandby(folders.data))) return undefined
  await clearMark(folders)
  await release(site, epoch)
  return { method: mark?.method ?? method, timeline, resumed: true }
}

const PLACE = 'grep -qF -- "$1" "$2" && mv -T -- "$3" "$4" && sync -- "$5"'

/**
 * Configures the rebuilt directory as a standby, moves it into place under the epoch lock and starts it. The data directory is empty until
 * the move, so the site can never start as a primary.
 */
export async function finish({ site, primary, epoch, folders, mark, configFrom, timeline, resumed = false }: Finish): Promise<Rebuilt> {
  await configureStandby({ site, primary, dir: folders.rebuild, configFrom })
  await holdPlace(folders)
  const args = ['-c', PLACE, 'place', mark.token, folders.mark, folders.rebuild, folders.data, join(folders.data, '..')]
  await underEpoch(site, epoch, { program: 'sh', args, cwd: '/' }, { waitMs: 30_000 })
  await clearMark(folders)
  await release(site, epoch)
  return { method: mark.method, timeline, resumed }
}

/** Creates an empty data directory if none exists. It cannot be started, and a rename replaces it atomically. */
export async function holdPlace(folders: Folders): Promise<void> {
  await mkdir(folders.data, { mode: 0o700 }).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EEXIST') throw error
  })
}

/** Returns the copy of the old data directory, which holds the site's configuration, or undefined if no copy exists. */
export async function configSource(folders: Folders, fork: Fork | undefined): Promise<string | undefined> {
  const kept = fork ? await isKept(folders, fork) : await exists(folders.kept)
  return kept ? folders.kept : undefined
}
