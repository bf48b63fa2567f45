/** Keeps a copy of a fenced site's data directory during a rebuild, with a record of its divergence point and export status. */
import { access, lstat, mkdir, readdir, realpath, rm, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { processesIn, stopProcessesIn } from '../../process/find-processes.ts'
import { run } from '../../process/run.ts'
import { readJson, renameDurably, writeDurably } from '../../repository/stores/durable-files.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { clearRebuildProgress, getRebuildPaths, readRebuildProgress, type RebuildPaths } from './state.ts'
import { type Site, siteUser } from '../site.ts'
import { readPidFile, removeSharedMemory } from '../fence/stop.ts'

/** The position on the old primary's timeline at which the sites diverged. WAL after it exists only on the old primary. */
export interface DivergencePoint {
  timeline: number
  lsn: string
}

/**
 * Copies the data directory unless a copy for this divergence point exists. Returns the path of the copy.
 *
 * @param isDisposable - True if the copy has no unique data, so that it can be deleted without an export.
 */
export async function ensureOldDataCopy(site: Site, fork: DivergencePoint, isDisposable = false): Promise<string> {
  const folders = getRebuildPaths(site.dataDir)
  if (await hasOldDataCopy(folders, fork)) return folders.kept
  await requireUntouchedOldData(site, folders, fork)
  await removeFolder(folders.partial)
  await requireFreeSpace(folders.data, await measureDirectoryBytes(folders.data), `a copy of ${folders.data}`)
  await copyDataDirectory(folders.data, folders.partial, site.signal)
  await syncTree(site, folders.partial)
  await writeOldDataRecord(folders, fork, isDisposable)
  await renameDurably(folders.partial, folders.kept)
  return folders.kept
}

/**
 * Returns true if a complete copy exists for this divergence point.
 * @throws SOURCE_UNFIT if the existing copy belongs to another divergence point.
 */
export async function hasOldDataCopy(folders: RebuildPaths, fork: DivergencePoint | undefined): Promise<boolean> {
  if (!(await exists(folders.kept))) return false
  const note = await readOldDataRecord(folders)
  if (fork && note?.timeline === fork.timeline && note.lsn === fork.lsn) return true
  const of = note ? `the fork of timeline ${note.timeline} at ${note.lsn}` : 'an unknown fork'
  const rows = note?.exported ? 'all of its rows were exported' : 'not all of its rows were exported'
  throw errors.sourceUnfit(
    `Cannot keep a copy of the old data: ${folders.kept} still has the one of an earlier failback, from ${of}; ${rows}`,
    { object: folders.kept, next: `if nobody needs it, delete it: rm -r ${folders.kept} ${folders.keptNote}` },
  )
}

export const standbySignalPath = (dataDir: string): string => join(dataDir, 'standby.signal')

/**
 * Returns undefined unless a copy exists whose lost writes have not all been exported. `note` is the record of that copy, if it has one.
 */
export async function findUnexportedCopy(folders: RebuildPaths): Promise<{ note: OldDataRecord | undefined } | undefined> {
  if (!(await exists(folders.kept))) return undefined
  const note = await readOldDataRecord(folders)
  return note?.exported ? undefined : { note }
}

/**
 * Removes the copy if all its lost writes were exported, and otherwise returns its path. Call it only after the site is streaming again.
 */
export async function removeOldDataIfExported(site: { dataDir: string }): Promise<string | undefined> {
  const folders = getRebuildPaths(site.dataDir)
  if (await findUnexportedCopy(folders)) return folders.kept
  await removeOldDataCopy(site)
  return undefined
}

/** Removes the copy regardless of its export status. Call it only after the site is streaming again. Idempotent. */
export async function removeOldDataCopy(site: { dataDir: string }): Promise<void> {
  const folders = getRebuildPaths(site.dataDir)
  // Rename first, so that an interrupted removal cannot leave a partial copy under the name of a complete copy.
  if (await exists(folders.kept)) {
    await stopProcessesIn(folders.kept)
    await removeFolder(folders.partial)
    await renameDurably(folders.kept, folders.partial)
  }
  await removeFolder(folders.partial)
  await rm(folders.keptNote, { force: true })
  // A rebuild that was interrupted after its last step leaves its progress file behind.
  await clearRebuildProgress(folders)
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
export async function listExternalLinks(dataDir: string): Promise<string[]> {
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

/** Returns true if the path exists. Does not follow symbolic links. */
export async function exists(path: string): Promise<boolean> {
  return lstat(path).then(
    () => true,
    (error: NodeJS.ErrnoException) => {
      if (error.code === 'ENOENT') return false
      throw error
    },
  )
}

async function requireUntouchedOldData(site: Site, folders: RebuildPaths, fork: DivergencePoint): Promise<void> {
  const refuse = (why: string, next: string) =>
    errors.sourceUnfit(`Cannot keep a copy of ${folders.data}: it ${why}`, { object: folders.data, next })
  const running = await processesIn(folders.data)
  if (running.length > 0) throw refuse(`is used by process ${running.map((one) => one.pid).join(', ')}`, 'stop that process first')
  if (await exists(folders.mark))
    throw refuse('is being rebuilt, and its copy is missing', 'copy the site anew from the primary: holdfast standby rebuild <group>')
  const control = await readSiteControlData({ ...site, dataDir: folders.data })
  if (control.timeline > fork.timeline)
    throw refuse(`is already on timeline ${control.timeline}, not on ${fork.timeline}`, 'nothing: the old data is no longer there')
}

async function measureDirectoryBytes(folder: string): Promise<number> {
  const { stdout } = await run({ program: 'du', args: ['-skL', folder] })
  return Number.parseInt(stdout, 10) * 1024
}

/** Throws SPACE_SHORT if the parent directory of `dataDir` has less than `needed` bytes free. */
export async function requireFreeSpace(dataDir: string, needed: number, what: string): Promise<void> {
  const folder = dirname(dataDir)
  const disk = await statfs(folder)
  const free = disk.bavail * disk.bsize
  if (free >= needed) return
  const mb = (bytes: number) => `${Math.ceil(bytes / 1024 / 1024)} MB`
  throw errors.spaceShort(`${what} needs ${mb(needed)}, but ${folder} has only ${mb(free)} free`, {
    object: folder,
    details: { needed, free },
    next: `free ${mb(needed - free)} in ${folder}`,
  })
}

/** The record that is stored next to the copy. It survives an interrupted failback. */
export interface OldDataRecord extends DivergencePoint {
  /** True if all lost writes were exported, so that the copy can be deleted once the site is streaming. */
  exported?: boolean
}

/** Placeholder for a copy whose divergence point is unknown. */
const UNKNOWN_DIVERGENCE: DivergencePoint = { timeline: 0, lsn: 'unknown' }

export const isDivergenceKnown = (fork: DivergencePoint): boolean => fork.timeline !== UNKNOWN_DIVERGENCE.timeline

export async function readOldDataRecord(folders: RebuildPaths): Promise<OldDataRecord | undefined> {
  return readJson<OldDataRecord>(folders.keptNote)
}

export async function writeOldDataRecord(
  folders: RebuildPaths,
  fork: DivergencePoint = UNKNOWN_DIVERGENCE,
  exported = false,
): Promise<void> {
  const note: OldDataRecord = { timeline: fork.timeline, lsn: fork.lsn, ...(exported && { exported }) }
  await writeDurably(folders.keptNote, JSON.stringify(note))
}

/**
 * Returns true if a rebuild has emptied the data directory or put a standby there. The divergence point must then be read from the record.
 * Before that, the record may belong to an earlier failback.
 */
export async function isDataDirReplaced(folders: RebuildPaths): Promise<boolean> {
  const placed = await access(join(folders.data, 'standby.signal')).then(() => true, ifMissing(false))
  if (placed) return true
  const content = await readdir(folders.data).catch(ifMissing<string[]>([]))
  return content.length === 0 && (await readRebuildProgress(folders)) !== undefined
}
