/**
 * Keeps a copy of a former primary's data directory while the server is rebuilt as a standby. The copy may hold writes
 * that the new primary never received. A metadata file records the WAL position at which the servers diverged, and
 * whether those writes were exported.
 */
import { lstat, mkdir, readdir, realpath, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { TimelineFork } from '../../core/wal/lsns.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { processesIn, stopProcessesIn } from '../../util/process/find-processes.ts'
import { run } from '../../util/process/run.ts'
import { readJson, renameDurably, writeDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { readPidFile, removeSharedMemory } from '../fence/stop-server.ts'
import { type Site, siteUser } from '../site.ts'
import { clearRebuildProgress, getRebuildPaths, readRebuildProgress, type RebuildPaths } from './progress-file.ts'

/**
 * The position on the old primary's timeline at which the sites diverged. WAL after it exists only on the old primary.
 */
export type DivergencePoint = TimelineFork

/**
 * Preserves a copy of the data directory before a rebuild changes it, and returns the path of the copy. Reuses an
 * existing copy that was made for the same `fork`, the WAL position at which the sites diverged.
 *
 * @param isDisposable - True if the copy has no unique data, so that it can be deleted without an export.
 */
export async function ensureOldDataCopy(site: Site, fork: DivergencePoint, isDisposable = false): Promise<string> {
  const paths = getRebuildPaths(site.dataDir)
  if (await hasOldDataCopy(paths, fork)) return paths.kept
  await requireUntouchedOldData(site, paths, fork)
  await removeFolder(paths.partial)
  await requireFreeSpace(dirname(paths.data), await measureDirectoryBytes(paths.data), `keep a copy of ${paths.data}`)
  await copyDataDirectory(paths.data, paths.partial, site.signal)
  await syncTree(site, paths.partial)
  await writeOldDataRecord(paths, fork, isDisposable)
  await renameDurably(paths.partial, paths.kept)
  return paths.kept
}

/**
 * Returns true if a complete copy of the old data directory exists for `fork`, the WAL position at which the sites
 * diverged.
 * @throws SOURCE_UNFIT if the existing copy belongs to another divergence point.
 */
export async function hasOldDataCopy(paths: RebuildPaths, fork: DivergencePoint | undefined): Promise<boolean> {
  if (!(await pathExists(paths.kept))) return false
  const note = await readOldDataRecord(paths)
  if (fork && note?.timeline === fork.timeline && note.lsn === fork.lsn) return true
  const origin = note ? `the fork of timeline ${note.timeline} at ${note.lsn}` : 'an unknown fork'
  const rows = note?.exported ? 'all of its rows were exported' : 'not all of its rows were exported'
  throw errors.sourceUnfit(
    `Cannot keep a copy of the old data: ${paths.kept} still holds the copy of an earlier failback, from ${origin}; ${rows}`,
    { object: paths.kept, next: `if nobody needs it, delete it: rm -r ${paths.kept} ${paths.keptNote}` },
  )
}

export const standbySignalPath = (dataDir: string): string => join(dataDir, 'standby.signal')

/**
 * Checks for a saved copy of a former primary's data directory. The copy may hold writes that the new primary never
 * received.
 *
 * @returns Undefined if no copy exists or those writes were already exported. Otherwise `{ note }`, where `note` is the
 *   copy's metadata, or undefined if the metadata is missing.
 */
export async function findUnexportedCopy(
  paths: RebuildPaths,
): Promise<{ note: OldDataRecord | undefined } | undefined> {
  if (!(await pathExists(paths.kept))) return undefined
  const note = await readOldDataRecord(paths)
  return note?.exported ? undefined : { note }
}

/**
 * Removes the copy of a former primary's data directory, if all writes that the new primary never received were
 * exported from it. Otherwise keeps the copy and returns its path. Call this function only after the rebuilt site is
 * replicating again.
 */
export async function removeOldDataIfExported(site: { dataDir: string }): Promise<string | undefined> {
  const paths = getRebuildPaths(site.dataDir)
  if (await findUnexportedCopy(paths)) return paths.kept
  await removeOldDataCopy(site)
  return undefined
}

/**
 * Removes the copy of a former primary's data directory, even if the copy has writes that were never exported. Call
 * this function only after the rebuilt server is streaming from the new primary. Idempotent.
 */
export async function removeOldDataCopy(site: { dataDir: string }): Promise<void> {
  const paths = getRebuildPaths(site.dataDir)
  // Rename first, so that an interrupted removal cannot leave a partial copy under the name of a complete copy.
  if (await pathExists(paths.kept)) {
    await stopProcessesIn(paths.kept)
    await removeFolder(paths.partial)
    await renameDurably(paths.kept, paths.partial)
  }
  await removeFolder(paths.partial)
  await rm(paths.keptNote, { force: true })
  // A rebuild that was interrupted after its last step leaves its progress file behind.
  await clearRebuildProgress(paths)
}

/** Replaces `target` with a copy of a data directory. Linked WAL and tablespace directories are copied into it. */
export async function copyDataDirectory(from: string, target: string, signal?: AbortSignal): Promise<void> {
  await removeFolder(target)
  await mkdir(target, { mode: 0o700 })
  // Run cp in the target directory, so that `removeFolder` finds and stops a cp that outlived its worker.
  const copy = (source: string, into: string) =>
    run({ program: 'cp', args: ['-a', '--reflink=auto', `${source}/.`, into], cwd: target }, { signal })
  await copy(from, target)
  for (const link of await listExternalLinks(target)) {
    const outside = await realpath(join(from, link))
    await rm(join(target, link))
    await mkdir(join(target, link), { mode: 0o700 })
    await copy(outside, join(target, link))
  }
}

/** Lists `pg_wal` and the entries of `pg_tblspc` that are symbolic links. */
async function listExternalLinks(dataDir: string): Promise<string[]> {
  const spaces = await readdir(join(dataDir, 'pg_tblspc')).catch(ifMissing<string[]>([]))
  const links: string[] = []
  for (const name of ['pg_wal', ...spaces.map((space) => join('pg_tblspc', space))]) {
    if ((await lstat(join(dataDir, name)).catch(ifMissing(undefined)))?.isSymbolicLink()) links.push(name)
  }
  return links
}

/** Removes a directory, including any server processes and shared memory that a dead worker left in it. */
export async function removeFolder(path: string): Promise<void> {
  await stopProcessesIn(path)
  const segment = (await readPidFile({ dataDir: path }))?.segment
  if (segment) await removeSharedMemory(segment)
  await rm(path, { recursive: true, force: true, maxRetries: 5 })
}

/** Flushes all files of a data directory to disk. */
export async function syncTree(site: Site, dataDir: string): Promise<void> {
  await run(
    { program: join(site.binDir, 'initdb'), args: ['--sync-only', '-D', dataDir], user: siteUser(site), cwd: '/' },
    { signal: site.signal },
  )
}

async function requireUntouchedOldData(site: Site, paths: RebuildPaths, fork: DivergencePoint): Promise<void> {
  const refuse = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot keep a copy of ${paths.data}: it ${reason}`, { object: paths.data, next })
  const running = await processesIn(paths.data)
  if (running.length > 0)
    throw refuse(`is used by process ${running.map(({ pid }) => pid).join(', ')}`, 'stop that process first')
  if (await pathExists(paths.mark))
    throw refuse(
      'is being rebuilt, and its copy is missing',
      'clone the site from the primary: holdfast standby rebuild <group>',
    )
  const control = await readSiteControlData({ ...site, dataDir: paths.data })
  if (control.timeline > fork.timeline)
    throw refuse(
      `is already on timeline ${control.timeline}, not on ${fork.timeline}`,
      'nothing: the old data no longer exists',
    )
}

async function measureDirectoryBytes(folder: string): Promise<number> {
  const { stdout } = await run({ program: 'du', args: ['-skL', folder] })
  return Number.parseInt(stdout, 10) * 1024
}

/**
 * The metadata of a copy of the old data directory. The metadata is stored in a file next to the copy, and survives an
 * interrupted failback.
 */
interface OldDataRecord extends DivergencePoint {
  /**
   * True if all writes that the new primary lacks were exported. The preserved data directory can then be deleted after
   * the rebuild.
   */
  exported?: boolean
}

/**
 * Placeholder in the metadata of a preserved data directory, used if the position at which the sites diverged is
 * unknown.
 */
const UNKNOWN_DIVERGENCE: DivergencePoint = { timeline: 0, lsn: 'unknown' }

export const isDivergenceKnown = (fork: DivergencePoint): boolean => fork.timeline !== UNKNOWN_DIVERGENCE.timeline

export const readOldDataRecord = (paths: RebuildPaths) => readJson<OldDataRecord>(paths.keptNote)

export async function writeOldDataRecord(
  paths: RebuildPaths,
  fork = UNKNOWN_DIVERGENCE,
  exported = false,
): Promise<void> {
  const record: OldDataRecord = { timeline: fork.timeline, lsn: fork.lsn, exported }
  await writeDurably(paths.keptNote, JSON.stringify(record))
}

/**
 * Returns true if the rebuild of a former primary has already emptied the server's data directory or configured it as a
 * standby.
 *
 * A replaced directory no longer shows where the server diverged from the new primary. Callers then read that WAL
 * position from the metadata of the directory's saved copy. Until the directory is replaced, that metadata may be left
 * over from an earlier rebuild.
 */
export async function isDataDirReplaced(paths: RebuildPaths): Promise<boolean> {
  if (await pathExists(standbySignalPath(paths.data))) return true
  const content = await readdir(paths.data).catch(ifMissing<string[]>([]))
  return content.length === 0 && (await readRebuildProgress(paths)) !== undefined
}
