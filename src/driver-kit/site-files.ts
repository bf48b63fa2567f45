/**
 * Carries the site's own files from a live data directory into the staged directory that replaces it.
 *
 * A site file is any top-level entry that is not the engine's data, such as configuration, certificates, logs, and
 * links to them.
 */
import { constants, type Stats } from 'node:fs'
import {
  type FileHandle,
  lchown,
  link,
  lstat,
  mkdir,
  open,
  readdir,
  readFile,
  readlink,
  rm,
  stat,
  symlink,
  writeFile,
} from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrnoCode, errors, ignoreErrno, messageOf } from '../core/errors.ts'
import { noteProgress } from '../util/concurrency/watchdog.ts'
import { ifMissing } from '../util/filesystem/missing-files.ts'
import { formatFirstNames } from '../core/format.ts'

/** Larger files, usually logs, are hard-linked instead of copied, so that they cost neither downtime nor disk space. */
const MAX_COPY_BYTES = 4 * 1024 * 1024

/**
 * Lists the top-level entries of `dir` for which `isData` is false, sorted by name. Returns no entries if `dir` is
 * missing.
 */
export async function listSiteFiles(dir: string, isData: (name: string) => boolean): Promise<string[]> {
  return (await readdir(dir).catch(ifMissing<string[]>([]))).filter((name) => !isData(name)).sort()
}

/**
 * Replaces the entries `names` of the directory `to` with the entries of `from`, and copies the owner and mode of
 * `from` to `to`. Idempotent. Links stay links, and an entry that `from` lacks is removed.
 *
 * @param options.skipLarge - Omits large files. Set it if a server will run on `to`, because it must not write through
 *   a hard link.
 * @throws SOURCE_UNFIT if the worker may not read a file.
 */
export async function copySiteFiles(
  from: string,
  to: string,
  names: readonly string[],
  { skipLarge = false } = {},
): Promise<void> {
  for (const name of names) {
    await rm(join(to, name), { recursive: true, force: true })
    await copyEntry(join(from, name), join(to, name), skipLarge).catch((cause: unknown) => {
      if (!hasErrnoCode(cause, 'EACCES')) throw cause
      throw errors.sourceUnfit(`Cannot keep ${join(from, name)}: ${messageOf(cause)}`, {
        object: join(from, name),
        cause,
        next: `let the worker read it, or move it out of ${from}`,
      })
    })
  }
  await copyAttributes(await stat(from), to)
}

async function copyEntry(from: string, to: string, skipLarge: boolean): Promise<void> {
  noteProgress()
  // A running server may rotate a log away at any time.
  const stats = await lstat(from).catch(ifMissing(undefined))
  if (stats?.isSymbolicLink()) await copyLink(await readlink(from), to, stats)
  else if (stats?.isDirectory()) {
    await mkdir(to, { mode: 0o700 })
    for (const name of await readdir(from)) await copyEntry(join(from, name), join(to, name), skipLarge)
    await copyAttributes(stats, to)
  } else if (stats?.isFile()) {
    if (stats.size <= MAX_COPY_BYTES) await copyFileWithAttributes(from, to)
    // The kernel refuses a hard link to a file that the worker may not write.
    else if (!skipLarge) await link(from, to).catch(() => copyFileWithAttributes(from, to))
  }
}

/**
 * Takes the attributes from the open file, so that a path that is replaced meanwhile cannot make a root worker disclose
 * another file.
 */
async function copyFileWithAttributes(from: string, to: string): Promise<void> {
  const source = await open(from, constants.O_RDONLY | constants.O_NOFOLLOW)
  try {
    const stats = await source.stat()
    const copy = await open(to, 'wx', 0o600)
    await writeFile(copy, source.createReadStream())
      .then(() => setAttributes(copy, stats))
      .finally(() => copy.close())
  } finally {
    await source.close()
  }
}

/** Creates a symbolic link with the given target, and with the owner in `stats` if the worker may set it. */
export async function copyLink(target: string, path: string, { uid, gid }: Stats): Promise<void> {
  await symlink(target, path)
  await lchown(path, uid, gid).catch(ignoreErrno('EPERM'))
}

/** Sets the mode and times of the directory `dir` from `stats`, and also the owner if the worker may set it. */
export async function copyAttributes(stats: Stats, dir: string): Promise<void> {
  const handle = await open(dir, constants.O_DIRECTORY | constants.O_NOFOLLOW)
  await setAttributes(handle, stats).finally(() => handle.close())
}

async function setAttributes(handle: FileHandle, { uid, gid, mode, atime, mtime }: Stats): Promise<void> {
  // A restricted worker may not change a file that has another owner.
  await handle.chmod(mode).catch(ignoreErrno('EPERM'))
  await handle.utimes(atime, mtime).catch(ignoreErrno('EPERM'))
  await handle.chown(uid, gid).catch(ignoreErrno('EPERM'))
}

/**
 * Returns true if two files or directory trees have the same contents. Follows links, and compares large files only by
 * size.
 */
export async function hasSameContents(a: string, b: string): Promise<boolean> {
  const [first, second] = await Promise.all([a, b].map((path) => stat(path).catch(() => undefined)))
  if (first?.isFile() && second?.isFile())
    return first.size === second.size && (first.size > MAX_COPY_BYTES || (await readFile(a)).equals(await readFile(b)))
  if (!first?.isDirectory() || !second?.isDirectory()) return !first && !second
  for (const name of new Set([...(await readdir(a)), ...(await readdir(b))]))
    if (!(await hasSameContents(join(a, name), join(b, name)))) return false
  return true
}

const MAX_LISTED_NAMES = 30

/** Returns the note `<label>: <names>`, or no note if `names` is empty. Long lists are cut. */
export function describeFiles(label: string, names: readonly string[]): string[] {
  return names.length === 0 ? [] : [`${label}: ${formatFirstNames(names, MAX_LISTED_NAMES)}`]
}
