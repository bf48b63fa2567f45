/**
 * Prepares a restore into a directory: identifies and confirms the destination, stages the tree, and keeps the journal and markers that
 * retries need.
 */
import { randomUUID } from 'node:crypto'
import { constants, type BigIntStats } from 'node:fs'
import { access, lstat, mkdir, readdir, readFile, readlink, realpath, rm, stat, statfs, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, dirname, join, resolve } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import { renameDurably, syncFolder, writeDurably, writeSynced } from '../../repository/stores/durable-files.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { confirmMismatch, formatChangeLines } from '../kit/confirm.ts'
import type { RestoreDiff } from '../driver.ts'
import type { DriverRestoreOptions } from '../job.ts'
import { getRecordedCounts } from './backup.ts'
import type { TreeEntry } from './tree-index.ts'
import {
  createTreeDir,
  extractTree,
  fetchIndex,
  filterRequestedEntries,
  getIndexPath,
  getTreePath,
  makeScratch,
  readIndexFile,
  removeScratch,
  type RequestedPaths,
  resolveRequestedPaths,
  type TreeRestoreInput,
} from './extract.ts'
import { getInternalDirName } from './selection.ts'
import { compareTrees, scanTree } from './verify.ts'

export interface TreeDestination {
  /** The path with symbolic links resolved. It need not exist. */
  root: string
  /** Undefined if the directory does not exist. */
  stat: BigIntStats | undefined
  /**
   * True if the root is a mount point or its parent is not writable. Staged and replaced files are then kept inside the root instead of
   * next to it.
   */
  inside: boolean
}

export async function inspectDestination(given: string): Promise<TreeDestination> {
  const root = await resolveSymlinks(given)
  const found = await stat(root, { bigint: true }).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
  if (found && !found.isDirectory())
    throw errors.sourceUnfit(`${root} is not a folder`, { object: root, next: 'move it away, or correct root of the source' })
  const parent = await stat(dirname(root), { bigint: true }).catch(() => undefined)
  if (!parent)
    throw errors.sourceUnfit(`the folder ${dirname(root)} does not exist`, {
      object: dirname(root),
      next: `mount it, or create it: mkdir -p ${dirname(root)}`,
    })
  const writable = await access(dirname(root), constants.W_OK).then(
    () => true,
    () => false,
  )
  return { root, stat: found, inside: found !== undefined && (found.dev !== parent.dev || !writable) }
}

/** Resolves symbolic links even if the final target is missing, as it is in the middle of a swap. */
async function resolveSymlinks(path: string): Promise<string> {
  const target = await readlink(path).catch(() => undefined)
  if (target !== undefined) return realpath(path).catch(() => resolveSymlinks(resolve(dirname(path), target)))
  return realpath(path).catch(async () => join(await realpath(dirname(path)).catch(() => dirname(path)), basename(path)))
}

export const ABSENT_SUFFIX = ':absent'

/** Identifies the destination by host, path, device and inode. A directory that is recreated with another inode gets a new fingerprint. */
export const getDirectoryFingerprint = ({ root, stat: found }: TreeDestination): string =>
  `${hostname()}:${root}${found ? `:${found.dev}-${found.ino}` : ABSENT_SUFFIX}`

/** Returns the staging directory for the recovery point `id`. Every attempt gets the same path. */
export const getStagingDir = ({ root, inside }: TreeDestination, id: string): string =>
  inside ? join(root, getInternalDirName('restore', id)) : `${root}_restore_${id}`

/** Returns an unused, timestamped path for keeping the replaced files. */
export async function chooseKeptDir({ root, inside }: TreeDestination, at = new Date()): Promise<string> {
  const when = formatKeyTimestamp(at).slice(0, 15).replace('T', '_')
  const name = inside ? join(root, getInternalDirName('pre_restore', when)) : `${root}_pre_restore_${when}`
  for (let number = 1; ; number += 1) {
    const free = number === 1 ? name : `${name}_${number}`
    if (!(await lstat(free).catch(ifMissing(undefined)))) return free
  }
}

/** Lists the directories with files that earlier restores replaced. */
async function listKeptDirs({ root, inside }: TreeDestination): Promise<string[]> {
  const [folder, prefix] = inside ? [root, getInternalDirName('pre_restore', '')] : [dirname(root), `${basename(root)}_pre_restore_`]
  return (await readdir(folder)).filter((name) => name.startsWith(prefix)).map((name) => join(folder, name))
}

/** Written to the staging directory before the swap starts, so that a retry continues with the same plan. */
export interface TreeSwapJournal {
  how: 'rename' | 'files'
  kept: string
  /** The fingerprint that the operator confirmed. */
  confirmed: string
}

const RUN_MARKER_FILE = '.holdfast-kept'

/** Writes the run ID into the `kept` directory, so that a retry can tell that this run has already done the swap. */
export async function writeRunMarker(kept: string, run: string): Promise<void> {
  await mkdir(kept, { recursive: true, mode: 0o700 })
  await writeSynced(join(kept, RUN_MARKER_FILE), run, 0o644)
  await syncFolder(kept)
  await syncFolder(dirname(kept))
}

/**
 * Returns the `kept` directory of a swap that has already happened: either the confirmed directory itself after its rename, or a directory
 * with this run's marker.
 */
export async function findCompletedSwap(destination: TreeDestination, run: string, confirm: string): Promise<string | undefined> {
  for (const folder of await listKeptDirs(destination)) {
    const found = await stat(folder, { bigint: true }).catch(ifMissing(undefined))
    if (found && isConfirmed(found, confirm)) return folder
    if ((await readFile(join(folder, RUN_MARKER_FILE), 'utf8').catch(ifMissing(undefined))) === run) return folder
  }
  return undefined
}

export const isConfirmed = ({ dev, ino }: BigIntStats, confirm: string): boolean => confirm.endsWith(`:${dev}-${ino}`)

/** True if the `kept` directory is missing or has only the run marker, which means that no file was replaced. */
export async function isKeptDirEmpty(kept: string): Promise<boolean> {
  const names = await readdir(kept).catch(ifMissing<string[]>([]))
  return names.every((name) => name === RUN_MARKER_FILE)
}

/** Removes this run's `kept` directory if it contains only the marker. */
export async function removeEmptyKeptDir(destination: TreeDestination, run: string): Promise<void> {
  const kept = await findCompletedSwap(destination, run, '')
  if (kept !== undefined && (await isKeptDirEmpty(kept))) await rm(kept, { recursive: true })
}

const TOKEN_FILE = 'token'
const JOURNAL_FILE = 'swapping.json'

/** Marks a staging directory with a random token that identifies the current attempt. */
async function writeToken(stagingDir: string): Promise<string> {
  const token = randomUUID()
  await writeFile(join(stagingDir, TOKEN_FILE), token)
  return token
}

export const readToken = (stagingDir: string): Promise<string | undefined> =>
  readFile(join(stagingDir, TOKEN_FILE), 'utf8').catch(ifMissing(undefined))

export async function writeSwapJournal(stagingDir: string, journal: TreeSwapJournal): Promise<void> {
  await writeDurably(join(stagingDir, JOURNAL_FILE), JSON.stringify(journal))
}

export async function readSwapJournal(stagingDir: string): Promise<TreeSwapJournal | undefined> {
  const text = await readFile(join(stagingDir, JOURNAL_FILE), 'utf8').catch(ifMissing(undefined))
  return text === undefined ? undefined : (JSON.parse(text) as TreeSwapJournal)
}

export interface StagedTree {
  dir: string
  /** Identifies the attempt that created the staging directory. */
  token: string
}

/** Extracts the recovery point into a staging directory on the destination's file system, and checks it against the index. */
export async function stageTree(point: TreeRestoreInput, destination: TreeDestination, choice: DriverRestoreOptions): Promise<StagedTree> {
  const { manifest, context } = point
  const dir = getStagingDir(destination, manifest.id)
  await makeScratch(dir)
  const token = await writeToken(dir)
  try {
    await fetchIndex(point, getIndexPath(dir))
    const picks = await resolveRequestedPaths(choice.parts, () => readIndexFile(getIndexPath(dir)))
    const tree = await createTreeDir(dir)
    await extractTree(point, getIndexPath(dir), tree, picks)
    await requireMatchesIndex(point, dir, picks)
    if ((await readToken(dir)) !== token) throw staleAttemptError(dir)
    return { dir, token }
  } catch (error) {
    // Do not remove a directory that a later attempt has created under the same name.
    if ((await readToken(dir)) === token) await removeScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function requireMatchesIndex({ context, manifest }: TreeRestoreInput, dir: string, picks: RequestedPaths): Promise<void> {
  const stagedEntries = scanTree(getTreePath(dir), 'full', context)
  const checks = await compareTrees(
    filterRequestedEntries(readIndexFile(getIndexPath(dir)), picks),
    picks.whole ? stagedEntries : withoutRoot(stagedEntries),
    {
      depth: 'full',
      whole: picks.whole,
    },
  )
  const failed = checks.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw errors.verifyFailed(
    `the files in ${getTreePath(dir)} differ from the index: ${failed.map(({ name, actual }) => `${name}: ${actual}`).join('; ')}`,
    { object: `${manifest.source}/${manifest.id}` },
  )
}

async function* withoutRoot(entries: AsyncIterable<TreeEntry>): AsyncGenerator<TreeEntry> {
  for await (const entry of entries) if (entry.path !== '.') yield entry
}

/** Removes the staging directory. If a swap was interrupted between its two renames, first moves the old tree back. */
export async function removeStagingDir(destination: TreeDestination, id: string): Promise<void> {
  const dir = getStagingDir(destination, id)
  const journal = await readSwapJournal(dir)
  if (journal?.how === 'rename' && !destination.stat)
    await renameDurably(journal.kept, destination.root).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOENT') throw error
    })
  await removeScratch(dir)
}

export const staleAttemptError = (dir: string): HoldfastError =>
  errors.storeConflict(`Cannot continue with ${dir}: another attempt of this restore replaced it`, {
    object: dir,
    next: 'start the restore again',
  })

/**
 * Throws CONFIRM_MISMATCH unless `confirm` is the fingerprint of the destination. If `getDiff` is given, the error also says what the
 * restore would change.
 */
export async function requireConfirmedDirectory(
  destination: TreeDestination,
  manifest: Manifest,
  confirm: string,
  getDiff?: () => Promise<RestoreDiff>,
): Promise<void> {
  const fingerprint = getDirectoryFingerprint(destination)
  if (confirm === fingerprint) return
  const target = `the live folder ${destination.root}`
  const refusal = confirmMismatch(manifest, confirm, { fingerprint, name: target, meaning: 'this is the folder to replace' })
  if (!getDiff) throw refusal
  const difference = await getDiff().catch(messageOf)
  const summary =
    typeof difference === 'string' ? `Holdfast cannot tell what it would change: ${difference}` : describeDifference(difference)
  throw errors.confirmMismatch(`${refusal.message}. ${summary}`, {
    object: fingerprint,
    next: refusal.next,
    details: { ...refusal.details, ...(typeof difference === 'object' && { difference }) },
  })
}

function describeDifference(difference: RestoreDiff): string {
  const { added, changed, removed, same } = difference
  return `The restore would add ${added}, change ${changed}, remove ${removed} and leave ${same}: ${formatChangeLines(difference).join(', ') || 'nothing'}`
}

/** Throws SPACE_SHORT unless the file system has room for the recovery point, plus 4 KiB per file and directory. */
export async function requireSpace(folder: string, manifest: Manifest): Promise<void> {
  const counts = getRecordedCounts(manifest.inventory)
  const needed = manifest.sizeBytes + 4096 * ((counts?.files ?? 0) + (counts?.folders ?? 0))
  const fileSystem = await statfs(folder).catch(() => statfs(dirname(folder)))
  const free = Number(fileSystem.bavail) * Number(fileSystem.bsize)
  if (free >= needed) return
  throw errors.spaceShort(`Cannot restore into ${folder}: it has ${free} bytes free, and the files may need ${needed}`, { object: folder })
}
