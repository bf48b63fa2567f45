/**
 * Creates, flushes and removes the scratch directories of drivers, and provides short paths to them for Unix sockets.
 *
 * A marker file identifies the scratch directory of a restore, so that user data is never removed by mistake.
 */
import { chmod, chown, lstat, mkdir, readdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { resolveRunAsUser } from '../../process/user.ts'
import { ifMissing } from '../../storage/missing.ts'
import { unlinkShortPath } from './short-path.ts'

const MARKER_FILE = '.holdfast-scratch'

/**
 * Creates a marked scratch directory with mode 0700, and removes the contents from an earlier attempt. If the worker is root, `osUser`
 * becomes the owner.
 *
 * @throws SOURCE_UNFIT if the path exists and is neither an empty nor a marked directory.
 */
export async function createMarkedDir(dir: string, osUser?: string): Promise<void> {
  await removeMarkedDir(dir)
  await mkdir(dir, { recursive: true, mode: 0o700 })
  // The directory may have existed with wider permissions.
  await chmod(dir, 0o700)
  await writeFile(join(dir, MARKER_FILE), 'Holdfast created this folder for a restore, and deletes it with everything in it.\n')
  const user = resolveRunAsUser(osUser)
  if (user) await chown(dir, user.uid, user.gid)
}

/**
 * Removes a scratch directory and its short-path link. Does nothing if it is missing.
 *
 * @throws SOURCE_UNFIT if the path exists and is neither an empty nor a marked directory.
 */
export async function removeMarkedDir(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await unlinkShortPath(dir)
  // Node's recursive `rm` keeps a list of all entries in memory.
  await run({ program: 'rm', args: ['-rf', '--', dir] })
}

/**
 * Checks that a path is safe to use and remove as a scratch directory.
 *
 * @throws SOURCE_UNFIT if the path exists and is neither an empty nor a marked directory.
 */
export async function requireMarkedDir(dir: string): Promise<void> {
  const found = await lstat(dir).catch(ifMissing(undefined))
  if (!found) return
  const entries = found.isDirectory() ? await readdir(dir) : undefined
  if (!entries || (entries.length > 0 && !entries.includes(MARKER_FILE)))
    throw new HoldfastError('SOURCE_UNFIT', `Cannot use ${dir}: it has files that do not belong to a restore`, {
      object: dir,
      next: 'choose another scratchDir, or delete the folder if nobody needs it',
    })
}
