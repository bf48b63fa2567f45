/**
 * Prepares a restore into a directory by extracting the files to a staging directory. Also records the restore's
 * progress on disk, so that a retry can resume.
 */
import { randomUUID } from 'node:crypto'
import { type BigIntStats, constants } from 'node:fs'
import { mkdir, readdir, readFile, readlink, realpath, rm, stat, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, dirname, join, resolve } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatNameTimestamp } from '../../core/points/ids.ts'
import { openJournal, renameDurably, syncFolder, writeSynced } from '../../util/filesystem/durable-files.ts'
import { ifMissing, isAccessiblePath, pathExists } from '../../util/filesystem/missing-files.ts'
import type { LiveTarget } from '../../driver-kit/driver.ts'
import { createMarkedDir, removeMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { filterItems } from '../../driver-kit/sorted-index.ts'
import {
  extractTree,
  filterRequestedEntries,
  getTreePath,
  readIndexFile,
  type RequestedPaths,
  type TreeReadJob,
} from './extract.ts'
import { listMounts } from './mounts.ts'
import type { OwnerMapping } from './owners.ts'
import { compareTrees, hashTree } from './verify.ts'

export interface TreeDestination {
  /** The destination directory, with symbolic links resolved. The directory may be missing. */
  root: string
  /** The file status of the destination directory, or undefined if the directory is missing. */
  stat: BigIntStats | undefined
  /**
   * The directory that holds staged and replaced files. This is normally the parent of the destination. The destination
   * itself is used if it is a mount point or if its parent is not writable.
   */
  workDir: string
}

export async function inspectDestination(path: string): Promise<TreeDestination> {
  const root = await resolveSymlinks(path)
  const found = await stat(root, { bigint: true }).catch(ifMissing(undefined))
  if (found && !found.isDirectory())
    throw errors.sourceUnfit(`${root} is not a folder`, {
      object: root,
      next: 'move the file away, or correct the root setting',
    })
  const parent = await stat(dirname(root), { bigint: true }).catch(() => undefined)
  if (!parent?.isDirectory())
    throw errors.sourceUnfit(`the folder ${dirname(root)} does not exist`, {
      object: dirname(root),
      next: `mount it, or create it: mkdir -p ${dirname(root)}`,
    })
  const writable = await isAccessiblePath(dirname(root), constants.W_OK)
  const isMountPoint = found?.dev !== parent.dev || (await listMounts(root)).includes('.')
  return { root, stat: found, workDir: found && (isMountPoint || !writable) ? root : dirname(root) }
}

/**
 * Resolves the symbolic links in a path, even if the final target is missing. The target is briefly missing while a
 * restore replaces a directory with two renames.
 */
async function resolveSymlinks(path: string): Promise<string> {
  const target = await readlink(path).catch(() => undefined)
  if (target !== undefined) return realpath(path).catch(() => resolveSymlinks(resolve(dirname(path), target)))
  return realpath(path).catch(async () =>
    join(await realpath(dirname(path)).catch(() => dirname(path)), basename(path)),
  )
}

export const ABSENT_SUFFIX = ':absent'

/**
 * Identifies the destination by host, path, device and inode. A directory that is recreated with another inode gets a
 * new fingerprint.
 */
export const identifyDestination = ({ root, stat: found }: TreeDestination): LiveTarget => ({
  fingerprint: `${hostname()}:${root}${found ? `:${found.dev}-${found.ino}` : ABSENT_SUFFIX}`,
  name: `the live folder ${root}`,
  condition: 'this is the folder to replace',
})

/**
 * Returns the path of a working directory for the restore, next to the destination or inside it. A name inside the
 * destination must match `INTERNAL_DIR` in selection.ts, so that backups skip the directory.
 */
const getWorkPath = ({ root, workDir }: TreeDestination, suffix: string): string =>
  workDir === root ? join(root, `.holdfast_${suffix}`) : `${root}_${suffix}`

/** Returns the staging directory for the recovery point `id`. Every attempt gets the same path. */
export const getStagingDir = (destination: TreeDestination, id: string): string =>
  getWorkPath(destination, `restore_${id}`)

/** Returns an unused, timestamped path for keeping the replaced files. */
export async function chooseKeptDir(destination: TreeDestination): Promise<string> {
  const name = getWorkPath(destination, `pre_restore_${formatNameTimestamp(new Date())}`)
  for (let number = 1; ; number += 1) {
    const candidate = number === 1 ? name : `${name}_${number}`
    if (!(await pathExists(candidate))) return candidate
  }
}

/**
 * The plan for moving a staged tree into place. It is saved in the staging directory first, so that a retry follows the
 * same plan.
 */
interface TreeSwapJournal {
  method: 'rename' | 'files'
  keptDir: string
  /**
   * The identity of the destination directory (host, path, device and inode) that the operator confirmed for
   * replacement.
   */
  confirmed: string
}

export const openSwapJournal = (stagingDir: string) => openJournal<TreeSwapJournal>(join(stagingDir, 'swapping.json'))

const RUN_MARKER_FILE = '.holdfast-kept'

/**
 * Records that the restored files are in place, by writing the run ID to a marker file in the directory that keeps the
 * replaced files. A retry that finds the marker does not move files again.
 */
export async function writeRunMarker(keptDir: string, run: string): Promise<void> {
  await mkdir(keptDir, { recursive: true, mode: 0o700 })
  await writeSynced(join(keptDir, RUN_MARKER_FILE), run, 0o644)
  await syncFolder(keptDir)
  await syncFolder(dirname(keptDir))
}

/**
 * Returns the `pre_restore_` directory with the replaced files if an earlier attempt has already moved the restored
 * files into place. Otherwise returns undefined.
 *
 * @param run - The ID of this restore run.
 * @param confirm - The destination's fingerprint from before the restore, which includes its inode.
 */
export async function findCompletedSwap(
  destination: TreeDestination,
  run: string,
  confirm: string,
): Promise<string | undefined> {
  for (const name of await readdir(destination.workDir)) {
    const folder = join(destination.workDir, name)
    if (!folder.startsWith(getWorkPath(destination, 'pre_restore_'))) continue
    const found = await stat(folder, { bigint: true }).catch(ifMissing(undefined))
    // If the whole destination was renamed, this directory has its inode. Otherwise a marker file names the run.
    if (found && isConfirmed(found, confirm)) return folder
    if ((await readFile(join(folder, RUN_MARKER_FILE), 'utf8').catch(ifMissing(undefined))) === run) return folder
  }
  return undefined
}

export const isConfirmed = ({ dev, ino }: BigIntStats, confirm: string): boolean => confirm.endsWith(`:${dev}-${ino}`)

/**
 * Returns true if the restore replaced no files: the directory for replaced files is missing or contains only the
 * marker file.
 */
export async function isKeptDirEmpty(keptDir: string): Promise<boolean> {
  const names = await readdir(keptDir).catch(ifMissing<string[]>([]))
  return names.every((name) => name === RUN_MARKER_FILE)
}

/** Removes the directory that this restore created for keeping replaced files, if no file was replaced. */
export async function removeEmptyKeptDir(destination: TreeDestination, run: string): Promise<void> {
  const keptDir = await findCompletedSwap(destination, run, '')
  if (keptDir !== undefined && (await isKeptDirEmpty(keptDir))) await rm(keptDir, { recursive: true })
}

/**
 * Name of the file in a staging directory that holds a random token. The token identifies the attempt that created the
 * directory.
 */
const TOKEN_FILE = 'token'
/**
 * Reads the token that identifies the creator of a staging directory. Returns undefined if the directory or the token
 * file is missing.
 */
export const readToken = (stagingDir: string) =>
  readFile(join(stagingDir, TOKEN_FILE), 'utf8').catch(ifMissing(undefined))

/** Throws NOT_FOUND if the staging directory is missing, and STORE_CONFLICT if another attempt has recreated it. */
export async function requireToken(dir: string, token: string): Promise<void> {
  const found = await readToken(dir)
  const options = { object: dir, next: 'start the restore again' }
  if (found === undefined) throw errors.notFound(`Cannot put the restored files in place: ${dir} is missing`, options)
  if (found !== token)
    throw errors.storeConflict(`Cannot continue with ${dir}: another attempt of this restore replaced it`, options)
}

/**
 * Extracts the recovery point into a staging directory on the destination's file system, and checks the files against
 * the index. Returns a random token that identifies this attempt's staging directory.
 */
export async function stageTree(job: TreeReadJob, destination: TreeDestination, owners: OwnerMapping): Promise<string> {
  const dir = getStagingDir(destination, job.manifest.id)
  const token = randomUUID()
  await createMarkedDir(dir)
  await writeFile(join(dir, TOKEN_FILE), token)
  try {
    await requireMatchesIndex(job, dir, await extractTree(job, dir, owners), owners)
    await requireToken(dir, token)
    return token
  } catch (error) {
    // Do not remove a directory that a later attempt has created under the same name.
    if ((await readToken(dir)) === token) await removeMarkedDir(dir)
    throw error
  }
}

async function requireMatchesIndex(
  job: TreeReadJob,
  dir: string,
  requested: RequestedPaths,
  owners: OwnerMapping,
): Promise<void> {
  const tree = getTreePath(dir)
  const expected = filterRequestedEntries(owners.mapEntries(readIndexFile(dir)), requested)
  const actual = filterItems(hashTree(job, tree), ({ path }) => requested.isWhole || path !== '.')
  const { checks } = await compareTrees(expected, actual, requested.isWhole ? 'full' : 'partial')
  const failed = checks.filter(({ ok }) => !ok).map((check) => `${check.name}: ${check.actual}`)
  if (failed.length === 0) return
  const object = `${job.manifest.source}/${job.manifest.id}`
  throw errors.verifyFailed(`the files in ${tree} differ from the index: ${failed.join('; ')}`, { object })
}

/**
 * Removes the staging directory. If a restore was interrupted after it moved the live tree away and before it moved the
 * staged tree in, first moves the live tree back.
 */
export async function removeStagingDir(destination: TreeDestination, id: string): Promise<void> {
  const dir = getStagingDir(destination, id)
  const journal = await openSwapJournal(dir).read()
  if (journal?.method === 'rename' && !destination.stat)
    await renameDurably(journal.keptDir, destination.root).catch(ifMissing(undefined))
  await removeMarkedDir(dir)
}
