/**
 * The steps that rebuilding a standby with pg_rewind and with pg_basebackup have in common: lock out older workflow
 * runs, resume an interrupted attempt, move the new data directory into place, and start the standby.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, ignoreErrno } from '../../core/errors.ts'
import { queryValue } from '../../postgres/connection/client.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { raiseEpoch, runUnderEpoch } from '../epoch.ts'
import { ensureSlot } from '../lag-and-slots.ts'
import { readPosition, type Site, withSite } from '../site.ts'
import { type DivergencePoint, hasOldDataCopy, syncTree } from './old-data-dir.ts'
import { configureStandby, isStandby, startStandby } from './standby.ts'
import {
  clearRebuildProgress,
  getRebuildPaths,
  markRebuildCopied,
  readRebuildProgress,
  type RebuildPaths,
  type RebuildProgress,
} from './progress-file.ts'

export interface RebuildResult {
  method: RebuildProgress['method']
  /** The new primary's timeline. */
  timeline: number
  /** True if an earlier attempt had already copied the data. */
  resumed: boolean
}

export interface RebuildRequest {
  /** The site to rebuild. It must be fenced. */
  site: Site
  primary: Site
  /**
   * The WAL position at which the site diverged from the primary. Undefined if the site has no data that can be
   * rewound.
   */
  fork?: DivergencePoint
  epoch: number
  onProgress?: (phase: string) => void
  /**
   * True if the site has no writes that the primary lacks. The copy of the site's old data directory, which the rebuild
   * keeps, may then be deleted without first exporting its data.
   */
  isDisposable?: boolean
}

/**
 * Rebuilds a site as a standby: locks out older workflow runs, copies the data from the primary, and starts the server.
 * Skips the copy if an earlier attempt completed it.
 *
 * @param copyData - Writes the new data directory to `paths.rebuild`. It must call `markRebuildBegun` and return that
 *   call's result.
 */
export async function runRebuild(
  request: RebuildRequest,
  method: RebuildProgress['method'],
  copyData: (paths: RebuildPaths) => Promise<RebuildProgress>,
): Promise<RebuildResult> {
  const { site, primary, epoch } = request
  const paths = getRebuildPaths(site.dataDir)
  // Raising the epoch requires the data directory, which an earlier attempt may have moved away.
  if (await readRebuildProgress(paths)) await ensurePlaceholderDir(paths)
  await raiseEpoch(site, epoch)
  const timeline = await checkpointPrimary(primary)
  // Create the slot first, so that the primary retains the WAL that is written during the rebuild.
  await ensureSlot(primary)

  const earlier = await readRebuildProgress(paths)
  let resumed = true
  if (earlier?.stage === 'copied' && (await pathExists(paths.rebuild))) {
    await moveIntoPlace(request, paths, earlier)
  } else if (earlier?.stage === 'begun' || !(await isStandby(paths.data))) {
    resumed = false
    await moveIntoPlace(request, paths, await markRebuildCopied(paths, await copyData(paths)))
  }
  await clearRebuildProgress(paths)
  await startStandby(site, primary, epoch)
  return { method: resumed && earlier ? earlier.method : method, timeline, resumed }
}

/**
 * Runs a checkpoint on the primary, and returns the primary's timeline.
 *
 * Call this before pg_rewind. After a promotion, the control file shows the old timeline until the next checkpoint.
 * pg_rewind reads the timeline from that file, and would wrongly report "no rewind required".
 */
export async function checkpointPrimary(primary: Site): Promise<number> {
  return withSite(primary, async (client) => {
    await client.query('checkpoint')
    const { timeline, standby } = await readPosition(client)
    const recorded = await queryValue<number>(client, 'select timeline_id from pg_control_checkpoint()')
    if (!standby && recorded === timeline) return timeline
    const state = standby ? 'a standby' : `on timeline ${timeline}, but its control file says ${recorded}`
    throw errors.notReady(`site ${primary.name} is ${state}`, { object: primary.name })
  })
}

const MOVE_INTO_PLACE_SCRIPT = 'grep -qF -- "$1" "$2" && mv -T -- "$3" "$4" && sync -- "$5"'

/**
 * Adds the standby configuration to the rebuilt directory, and then renames that directory to the site's data
 * directory. This order ensures that the site can never start as a primary. The rename is refused if a newer workflow
 * run has taken over the site.
 */
async function moveIntoPlace(
  { site, primary, epoch, fork }: RebuildRequest,
  paths: RebuildPaths,
  { token }: RebuildProgress,
) {
  // The copy of the old data directory holds the site's configuration.
  const hasCopy = fork ? await hasOldDataCopy(paths, fork) : await pathExists(paths.kept)
  await configureStandby(site, primary, paths.rebuild, hasCopy ? paths.kept : undefined)
  await syncTree(site, paths.rebuild)
  await ensurePlaceholderDir(paths)
  const args = [
    '-c',
    MOVE_INTO_PLACE_SCRIPT,
    'place',
    token,
    paths.mark,
    paths.rebuild,
    paths.data,
    join(paths.data, '..'),
  ]
  await runUnderEpoch(site, epoch, { program: 'sh', args, cwd: '/' }, { waitMs: 30_000 })
}

/**
 * Creates an empty placeholder for the site's data directory, if the data directory is missing. PostgreSQL cannot start
 * in the empty placeholder. At the end of the rebuild, an atomic rename replaces the placeholder with the new data
 * directory.
 */
export async function ensurePlaceholderDir(paths: RebuildPaths): Promise<void> {
  await mkdir(paths.data, { mode: 0o700 }).catch(ignoreErrno('EEXIST'))
}
