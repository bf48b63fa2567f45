/**
 * Steps shared by rewind and reclone: claim the site, resume an earlier attempt, move the new data directory into place and start the
 * standby.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { raiseEpoch, runUnderEpoch } from '../epoch.ts'
import { exists, hasOldDataCopy, type DivergencePoint } from './old-data-dir.ts'
import { clearRebuildProgress, type RebuildPaths, getRebuildPaths, type RebuildProgress, readRebuildProgress } from './state.ts'
import { configureStandby, isStandby, startStandby } from './standby.ts'
import type { Site } from '../site.ts'

export interface RebuildResult {
  method: RebuildProgress['method']
  /** The new primary's timeline. */
  timeline: number
  /** True if an earlier attempt had already copied the data. */
  resumed: boolean
}

export interface RebuildRequest {
  site: Site
  primary: Site
  fork?: DivergencePoint | undefined
  epoch: number
}

export interface FinishRebuildRequest extends RebuildRequest {
  folders: RebuildPaths
  mark: RebuildProgress
  configFrom: string | undefined
  timeline: number
  resumed?: boolean
}

export type ResumeRebuildRequest = Omit<FinishRebuildRequest, 'mark' | 'configFrom'> & { method: RebuildProgress['method'] }

/**
 * Raises the site's epoch. If an earlier attempt moved the data directory away, first creates a placeholder, because raising the epoch
 * requires the directory.
 */
export async function claimSite({ site, epoch }: RebuildRequest): Promise<RebuildPaths> {
  const folders = getRebuildPaths(site.dataDir)
  if (await readRebuildProgress(folders)) await ensurePlaceholderDir(folders)
  await raiseEpoch(site, epoch)
  return folders
}

/** Finishes the rebuild if an earlier attempt completed the copy. Returns undefined if the copy is still to be made. */
export async function resumeRebuild(request: ResumeRebuildRequest): Promise<RebuildResult | undefined> {
  const { site, epoch, folders, method, timeline } = request
  const mark = await readRebuildProgress(folders)
  if (mark?.stage === 'copied' && (await exists(folders.rebuild))) {
    return finishRebuild({ ...request, mark, configFrom: await findConfigSource(folders, request.fork), resumed: true })
  }
  if (mark?.stage === 'begun' || !(await isStandby(folders.data))) return undefined
  await clearRebuildProgress(folders)
  await startStandby(site, epoch)
  return { method: mark?.method ?? method, timeline, resumed: true }
}

const MOVE_INTO_PLACE_SCRIPT = 'grep -qF -- "$1" "$2" && mv -T -- "$3" "$4" && sync -- "$5"'

/**
 * Configures the rebuilt directory as a standby, moves it into place under the epoch lock and starts it. The data directory is empty until
 * the move, so the site can never start as a primary.
 */
export async function finishRebuild({
  site,
  primary,
  epoch,
  folders,
  mark,
  configFrom,
  timeline,
  resumed = false,
}: FinishRebuildRequest): Promise<RebuildResult> {
  await configureStandby({ site, primary, dir: folders.rebuild, configFrom })
  await ensurePlaceholderDir(folders)
  const args = ['-c', MOVE_INTO_PLACE_SCRIPT, 'place', mark.token, folders.mark, folders.rebuild, folders.data, join(folders.data, '..')]
  await runUnderEpoch(site, epoch, { program: 'sh', args, cwd: '/' }, { waitMs: 30_000 })
  await clearRebuildProgress(folders)
  await startStandby(site, epoch)
  return { method: mark.method, timeline, resumed }
}

/** Creates an empty data directory if none exists. It cannot be started, and a rename replaces it atomically. */
export async function ensurePlaceholderDir(folders: RebuildPaths): Promise<void> {
  await mkdir(folders.data, { mode: 0o700 }).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'EEXIST') throw error
  })
}

/** Returns the copy of the old data directory, which holds the site's configuration, or undefined if no copy exists. */
export async function findConfigSource(folders: RebuildPaths, fork: DivergencePoint | undefined): Promise<string | undefined> {
  const kept = fork ? await hasOldDataCopy(folders, fork) : await exists(folders.kept)
  return kept ? folders.kept : undefined
}
