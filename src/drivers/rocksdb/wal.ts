/**
 * Reads and copies the write-ahead log (WAL) and the OPTIONS file of a database, which `ldb checkpoint` does not
 * reliably copy.
 */
import { readdir, readFile, realpath, rm, writeFile } from 'node:fs/promises'
import { isAbsolute, join } from 'node:path'
import { createInterface } from 'node:readline'
import { errors, ignoreErrno } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { copyLargeFile } from '../../util/concurrency/watchdog.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import type { RocksdbJob } from './config.ts'
import { findLockHolders, statIfExists } from './store-directory.ts'

const WAL_FILE = /^(\d+)\.log$/
const OPTIONS_FILE = /^OPTIONS-(\d+)$/

/**
 * Names of the files in `folder` that match `pattern`, highest file number first. Empty if the folder does not exist.
 */
async function listNewestFirst(folder: string, pattern: RegExp): Promise<string[]> {
  const names = await readdir(folder).catch(ifMissing<string[]>([]))
  const number = (name: string) => Number(pattern.exec(name)?.[1])
  return names.filter((name) => pattern.test(name)).sort((a, b) => number(b) - number(a))
}

/** Returns the names of the WAL files in `folder`, newest first. */
export const listWalFiles = (folder: string): Promise<string[]> => listNewestFirst(folder, WAL_FILE)

/** The current OPTIONS file of the database in `folder`, or undefined if it has none. */
async function readOptions(folder: string): Promise<{ name: string; text: string } | undefined> {
  const [name] = await listNewestFirst(folder, OPTIONS_FILE)
  if (name === undefined) return undefined
  const text = await readFile(join(folder, name), 'latin1').catch(ifMissing(undefined))
  // RocksDB deletes old OPTIONS files after it writes a new one.
  if (text === undefined && (await listNewestFirst(folder, OPTIONS_FILE))[0] !== name) return readOptions(folder)
  return text === undefined ? undefined : { name, text }
}

/**
 * Reads a setting, such as `rocksdb_version`, from the current OPTIONS file. Returns undefined if the value is empty or
 * the file is missing.
 */
export async function readOption(
  folder: string,
  name: 'rocksdb_version' | 'wal_dir' | 'manual_wal_flush' | 'allow_2pc',
): Promise<string | undefined> {
  const value = new RegExp(`^[ \\t]*${name}=(.+)$`, 'm').exec((await readOptions(folder))?.text ?? '')?.[1]
  // RocksDB escapes "#", ":" and the backslash with a backslash.
  return value && Buffer.from(value.replace(/\\(.)/g, '$1'), 'latin1').toString()
}

/**
 * Returns true if `folder` has a readable OPTIONS file, which is the only record of the `wal_dir` that its program uses
 * now.
 */
export const hasOptions = async (folder: string): Promise<boolean> =>
  (await readOption(folder, 'rocksdb_version').catch(ignoreErrno('EACCES', 'ENOTDIR', 'EIO'))) !== undefined

/**
 * Returns the store's separate `wal_dir`, if any: the current setting, or the recovery point's if the OPTIONS file is
 * lost.
 */
export const findWalDir = async (path: string, { consistency }: Manifest): Promise<string | undefined> =>
  (await hasOptions(path)) ? separateWalDir(path) : (consistency['walDir'] as string | undefined)

/** Tells the operator how to prepare `walDir` for the store that was restored to `path`. */
export const describeWalMove = (walDir: string, path: string): string =>
  `move the old contents of ${walDir} away, and move ${path}/*.log into it. Otherwise the program loses the newest writes, or replays later ones, without an error`

/** The `wal_dir` of the database, or undefined if it keeps its WAL in its own folder. */
export async function separateWalDir(path: string): Promise<string | undefined> {
  const walDir = await readOption(path, 'wal_dir')
  if (walDir === undefined) return undefined
  if (isAbsolute(walDir) && (await statIfExists(walDir)))
    return (await realpath(walDir)) === (await realpath(path)) ? undefined : walDir
  // Old versions record the database folder itself, under the name that the application used, for example inside a
  // container.
  return (await listNewestFirst(path, WAL_FILE)).length > 0 ? undefined : walDir
}

/**
 * Checks that this worker sees the current WAL of the store. `ldb` treats a missing WAL as an empty one, so a
 * comparison of the checkpoint with the source cannot detect its absence.
 *
 * @throws SOURCE_UNFIT if the WAL is missing, or is older than the MANIFEST requires.
 */
export async function requireCurrentWal(job: RocksdbJob): Promise<void> {
  const { path } = job.config
  const walDir = await separateWalDir(path)
  // Read before the listing, because a flush in between creates a newer WAL file.
  const required = walDir === undefined ? 0 : await readCurrentWalNumber(job)
  const [newest] = walDir === undefined || isAbsolute(walDir) ? await listNewestFirst(walDir ?? path, WAL_FILE) : []
  if (newest !== undefined && Number.parseInt(newest, 10) >= required) return
  // A restored store may have no WAL until it is opened.
  if (walDir === undefined && (await findLockHolders(path)).length === 0) return
  const found = newest === undefined ? 'no WAL file' : 'only outdated WAL files'
  throw errors.sourceUnfit(
    `Cannot back up ${path}: this worker sees ${found} in ${walDir ?? path}, so the newest writes would be missing`,
    {
      object: path,
      next: "make the store's wal_dir available to the worker under the same absolute path, or set checkpoint.command to the store's own command",
    },
  )
}

/**
 * Returns the highest WAL number that a column family refers to in the MANIFEST, or 0 if `ldb` cannot read that file.
 */
async function readCurrentWalNumber(job: RocksdbJob): Promise<number> {
  const chain = startChain(
    [{ program: job.config.programs.ldb, args: [`--db=${job.config.path}`, 'manifest_dump', '--hex'] }],
    {
      accept: [0, 1],
      signal: job.signal,
    },
  )
  let highest = 0
  for await (const line of createInterface(chain.stdout))
    highest = Math.max(highest, Number(/^log number: (\d+)$/.exec(line)?.[1] ?? 0))
  await chain.done
  return highest
}

/**
 * Copies the WAL files of the database at `path` into `checkpoint`. Safe to call while an application writes to the
 * database.
 */
export async function copyWal(path: string, checkpoint: string): Promise<void> {
  const walDir = (await separateWalDir(path)) ?? path
  // Newest first: a file is complete once its successor has data, so the copy is a prefix of the log without gaps.
  for (const name of await listNewestFirst(walDir, WAL_FILE)) {
    // An existing file may be a hard link to the source's file, and must not be overwritten in place.
    await rm(join(checkpoint, name), { force: true })
    // A file can only disappear after a flush, which the caller detects in the MANIFEST.
    await copyLargeFile(join(walDir, name), join(checkpoint, name)).catch(ifMissing(undefined))
  }
}

/**
 * Copies the current OPTIONS file of the database at `path` into `checkpoint`, with `wal_dir` and `db_log_dir` cleared.
 * Otherwise a program that opens the copy would replay, and then delete, the WAL of the live database.
 */
export async function copyOptions(path: string, checkpoint: string): Promise<void> {
  const options = await readOptions(path)
  if (!options) return
  const file = join(checkpoint, options.name)
  // Remove the file first, because it may be a hard link to the live database's file.
  await rm(file, { force: true })
  await writeFile(file, options.text.replace(/^([ \t]*(?:wal_dir|db_log_dir)=).*$/gm, '$1'), 'latin1')
}
