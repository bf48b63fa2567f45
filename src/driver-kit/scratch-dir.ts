/**
 * Creates, flushes and removes the scratch directories of drivers, and provides short paths to them for Unix sockets.
 *
 * A marker file identifies the scratch directory of a restore, so that user data is never removed by mistake.
 */
import { createHash } from 'node:crypto'
import { chmod, chown, lstat, mkdir, readdir, readlink, rm, symlink, utimes, writeFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { amendError, errors, HoldfastError, messageOf } from '../core/errors.ts'
import { resolveRunAsUser } from '../util/process/launch.ts'
import { run } from '../util/process/run.ts'
import { ifMissing, pathExists } from '../util/filesystem/missing-files.ts'

/** The file that identifies the scratch directory of a restore. */
export const SCRATCH_MARKER_FILE = '.holdfast-scratch'
/** The file in a scratch directory that describes a restored instance, and says when it expires. */
export const INSTANCE_RECORD_FILE = `${SCRATCH_MARKER_FILE}.json`

/**
 * Creates an empty temporary directory with mode 0700, and deletes any contents from an earlier attempt. Adds a marker
 * file that identifies the directory as safe to delete. If the worker runs as root, `osUser` becomes the owner.
 *
 * @throws SOURCE_UNFIT if the path is a file, or a non-empty directory without the marker file.
 */
export async function createMarkedDir(dir: string, osUser?: string): Promise<void> {
  // A driver may call this for the new directory of its restore, whose record must stay.
  const record = await lstat(join(dir, INSTANCE_RECORD_FILE)).catch(() => undefined)
  if (record?.uid !== process.getuid?.()) await removeMarkedDir(dir)
  await mkdir(dir, { recursive: true, mode: 0o700 })
  // The directory may have existed with wider permissions.
  await chmod(dir, 0o700)
  await writeFile(
    join(dir, SCRATCH_MARKER_FILE),
    'Holdfast created this folder for a restore, and deletes it with everything in it.\n',
  )
  const user = resolveRunAsUser(osUser)
  if (user) await chown(dir, user.uid, user.gid)
}

/** Returns true if the path is a scratch directory with a marker file. */
export const isMarkedDir = (dir: string): Promise<boolean> => pathExists(join(dir, SCRATCH_MARKER_FILE))

/**
 * Creates a scratch directory with a marker file if the directory is missing. An existing scratch directory keeps its
 * contents.
 */
export async function ensureMarkedDir(dir: string): Promise<void> {
  if (!(await isMarkedDir(dir))) await createMarkedDir(dir)
}

/**
 * Removes a scratch directory and its symlink in /tmp (see `shortPath`). Succeeds if the directory is missing.
 *
 * @throws SOURCE_UNFIT if the path may hold user data: it is a file, or a non-empty directory without Holdfast's marker
 *   file.
 */
export async function removeMarkedDir(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await unlinkShortPath(dir)
  if (!(await pathExists(dir))) return
  // The record and the marker are removed last, so that a retry after a kill still recognizes the directory.
  // Node's `rm` would list all files in memory.
  const contents = [
    resolve(dir),
    '-mindepth',
    '1',
    '-maxdepth',
    '1',
    '!',
    '-name',
    SCRATCH_MARKER_FILE,
    '!',
    '-name',
    INSTANCE_RECORD_FILE,
  ]
  const runOnContents = (...command: string[]) =>
    run({ program: 'find', args: [...contents, '-exec', ...command, '--', '{}', '+'] })
  await runOnContents('rm', '-rf').catch(async () => {
    // A scratch server may have removed the permissions of its folders.
    await runOnContents('chmod', '-R', 'u+rwX')
    await runOnContents('rm', '-rf')
  })
  await rm(join(dir, INSTANCE_RECORD_FILE), { force: true })
  await rm(dir, { recursive: true, force: true })
}

/**
 * Checks that a path can be used as a temporary directory for a restore and deleted afterwards, without destroying user
 * data.
 *
 * @throws SOURCE_UNFIT unless the path is missing, an empty directory, or a directory with the marker file that
 *   Holdfast writes.
 */
export async function requireMarkedDir(dir: string): Promise<void> {
  const stats = await lstat(dir).catch(ifMissing(undefined))
  if (!stats) return
  const entries = stats.isDirectory() ? await readdir(dir) : undefined
  if (!entries || (entries.length > 0 && !entries.includes(SCRATCH_MARKER_FILE)))
    throw errors.sourceUnfit(`Cannot use ${dir}: it has files that do not belong to a restore`, {
      object: dir,
      next: 'choose another scratchDir, or delete the folder if it is no longer needed',
    })
}

const HOUR_MS = 3600 * 1000
const DAY_MS = 24 * HOUR_MS

/**
 * Removes work directories that a killed worker left in `root`. A directory is removed if this user owns it, its name
 * starts with `prefix`, and it was not modified for `minAgeMs`.
 */
export async function removeAbandonedDirs(root: string, prefix: string, minAgeMs = DAY_MS): Promise<void> {
  for (const name of await readdir(root).catch(() => [] as string[])) {
    if (!name.startsWith(prefix)) continue
    const folder = join(root, name)
    const stats = await lstat(folder).catch(() => undefined)
    if (!stats?.isDirectory() || stats.uid !== process.getuid?.() || Date.now() - stats.mtimeMs < minAgeMs) continue
    // Best effort: a leftover directory does not affect other runs.
    await rm(folder, { recursive: true, force: true }).catch(() => {})
  }
}

/**
 * Touches the directory periodically, so that `removeAbandonedDirs` keeps it during a long dump. Returns a function
 * that stops the timer.
 */
export function keepDirAlive(folder: string, everyMs = HOUR_MS): () => void {
  const timer = setInterval(() => void utimes(folder, new Date(), new Date()).catch(() => {}), everyMs)
  timer.unref()
  return () => clearInterval(timer)
}

const MAX_SOCKET_DIR_BYTES = 107 - '/socket/.s.PGSQL.5432'.length

/**
 * Returns a path to `dir` that is short enough to hold a Unix socket (socket paths are limited to 107 bytes). Returns
 * `dir` itself if it fits, or else the path of a symlink to `dir` in /tmp.
 *
 * TMPDIR is ignored, so that all processes compute the same path.
 */
export function shortPath(dir: string): string {
  if (Buffer.byteLength(dir) <= MAX_SOCKET_DIR_BYTES) return dir
  return `/tmp/holdfast-${createHash('sha256').update(resolve(dir)).digest('hex').slice(0, 24)}`
}

/**
 * Creates the symlink in /tmp that shortens the socket paths in `dir`, if needed. Call this before each server start,
 * because a reboot empties /tmp.
 *
 * @throws CONFIG_INVALID if the link cannot be created.
 */
export async function linkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link === dir) return
  await symlink(resolve(dir), link).catch(async (cause: unknown) => {
    if (await isOwnLink(link, dir)) return
    throw errors.configInvalid(
      `Cannot start a server in ${dir}: the path is too long for a socket, and creating a symlink failed: ${messageOf(cause)}`,
      { object: link, cause, next: `delete ${link} if it exists, and let the worker write to /tmp` },
    )
  })
}

/** Removes the symlink in /tmp that shortens the socket paths in `dir`. Does nothing if the symlink is missing. */
export async function unlinkShortPath(dir: string): Promise<void> {
  const link = shortPath(dir)
  if (link !== dir && (await isOwnLink(link, dir))) await rm(link, { force: true })
}

/**
 * Returns true if the symlink belongs to this user and points to `dir`. A link of another user is unsafe, because that
 * user could redirect it to another server.
 */
async function isOwnLink(link: string, dir: string): Promise<boolean> {
  const stats = await lstat(link).catch(() => undefined)
  return stats?.isSymbolicLink() === true && stats.uid === process.getuid?.() && (await readlink(link)) === resolve(dir)
}

/**
 * Flushes the file system that contains `path` with syncfs(2), which is cheaper than one fsync per file of a restored
 * tree.
 */
export async function syncFileSystem(path: string): Promise<void> {
  await run({ program: 'sync', args: ['--file-system', '--', path] })
}

/** Returns a rejection handler for the removal of `dir` after `error`. It adds its own failure to a `HoldfastError`. */
export const reportFailedRemoval =
  (error: unknown, dir: string) =>
  (cleanupError: unknown): never => {
    if (!(error instanceof HoldfastError)) throw cleanupError
    throw amendError(error, { message: `${error.message}; removing ${dir} also failed: ${messageOf(cleanupError)}` })
  }
