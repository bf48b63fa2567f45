/** Restores a RocksDB recovery point to a private scratch directory or to the directory given by `--into`. */
import type { Stats } from 'node:fs'
import { chmod, chown, mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join, normalize } from 'node:path'
import { Readable } from 'node:stream'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { renameDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { DOWNLOAD_CONCURRENCY } from '../../repository/stream/artifact-source.ts'
import type { RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { syncFileSystem } from '../../driver-kit/scratch-dir.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { statIfExists } from './store-directory.ts'
import { describeWalMove, findWalDir, hasOptions } from './wal.ts'

/** A file in the scratch directory that records the staging path, so that cleanup removes the staging directory too. */
const STAGING_PATH_FILE = 'staging-path'

export async function restore(job: RestoreJob<RocksdbSourceConfig>): Promise<RestoreOutput> {
  const { dir } = job
  const { into } = job.options
  const path = into ?? join(dir, 'data')
  await (into === undefined ? downloadStore(job, path) : restoreInto(job, into))
  const connect = `${job.config.programs.ldb} --db=${quoteShellArg(path)} scan --max_keys=10`
  const kind = into === undefined ? 'scratch' : 'new-instance'
  const notes = into === undefined ? [] : await checkOwner(job.manifest, into)
  notes.push(...(await describeWalDir(job, path)))
  return { target: { kind, dir, connection: path, database: path, connect }, bytes: job.manifest.sizeBytes, notes }
}

/**
 * Returns a note if the store's program sets `wal_dir`, or may do so. The setting can have changed since the backup.
 */
async function describeWalDir({ config, manifest }: RestoreJob<RocksdbSourceConfig>, path: string): Promise<string[]> {
  const walDir = await findWalDir(config.path, manifest)
  const advice = `Before you start a program that sets wal_dir, ${describeWalMove('that folder', path)}`
  if (walDir !== undefined) return [`the store kept its WAL in ${walDir}. ${advice}`]
  return (await hasOptions(config.path))
    ? []
    : [`${config.path} has no OPTIONS file that shows whether wal_dir was set after the backup. ${advice}`]
}

type Ownership = Pick<Stats, 'uid' | 'gid' | 'mode'>

/** Returns the owner and mode that the store's directory had at the backup. An imported recovery point has none. */
export const getRecordedOwnership = ({ consistency }: Manifest) => consistency['ownership'] as Ownership | undefined

/**
 * Sets the mode of a restored store's directory. If the worker runs as root, also sets the owner of the directory and
 * its contents.
 */
export async function applyOwnership(folder: string, ownership: Ownership | undefined): Promise<void> {
  if (!ownership) return
  const { uid, gid, mode } = ownership
  const isRoot = process.getuid?.() === 0
  // The top directory comes last, so that its new owner cannot replace an entry with a link while this runs.
  if (isRoot) for (const name of await readdir(folder, { recursive: true })) await chown(join(folder, name), uid, gid)
  await chmod(folder, mode & 0o7777)
  if (isRoot) await chown(folder, uid, gid)
}

/** Returns a note for the operator unless the restored store has the owner that it had at the backup. */
export async function checkOwner(manifest: Manifest, path: string): Promise<string[]> {
  const { uid } = await stat(path)
  if (uid === getRecordedOwnership(manifest)?.uid) return []
  return [
    `${path} belongs to the user ID ${uid}. If your program runs as another user: chown -R <user> ${quoteShellArg(path)}`,
  ]
}

/**
 * Restores the store to the directory `into`. The files are downloaded to a sibling directory and then renamed, so that
 * the destination is either complete or unchanged.
 */
async function restoreInto(job: RestoreJob<RocksdbSourceConfig>, into: string): Promise<void> {
  const existing = await statIfExists(into)
  if (existing && (!existing.isDirectory() || (await readdir(into)).length > 0))
    throw errors.inputInvalid(`Cannot restore into ${into}: it is not empty`, {
      object: into,
      next: 'choose a new or empty folder',
    })
  const stagingDir = `${into}.${basename(job.dir)}`
  await writeFile(join(job.dir, STAGING_PATH_FILE), stagingDir)
  await mkdir(dirname(into), { recursive: true })
  await removeStagingDir(job)
  await downloadStore(job, stagingDir)
  // The copy stays private, because its parent directory may be less protected than the store's parent.
  const recorded = getRecordedOwnership(job.manifest)
  await applyOwnership(stagingDir, recorded && { ...recorded, mode: 0o700 })
  await syncFileSystem(stagingDir)
  await renameDurably(stagingDir, into)
}

/**
 * Removes the temporary download directory that an unfinished restore with `--into <directory>` left next to its
 * destination. The destination itself is never removed.
 */
export async function removeStagingDir({ dir }: { dir: string }): Promise<void> {
  const stagingDir = await readFile(join(dir, STAGING_PATH_FILE), 'utf8').catch(ifMissing(undefined))
  if (stagingDir) await rm(stagingDir, { recursive: true, force: true })
}

/** Creates `folder` with mode 0700 and downloads all files of the recovery point into it. */
export async function downloadStore(job: RestoreJob<RocksdbSourceConfig>, folder: string): Promise<void> {
  const { artifacts, sizeBytes } = job.manifest
  await mkdir(folder, { mode: 0o700 })
  await requireFreeSpace(folder, sizeBytes, 'restore the store')
  let bytes = 0
  let parts = 0
  await forEachConcurrently(Readable.from(artifacts), DOWNLOAD_CONCURRENCY, async (artifact: Artifact) => {
    job.onProgress({ phase: 'restore', parts: parts++, bytes, totalBytes: sizeBytes })
    job.signal.throwIfAborted()
    const name = normalize(artifact.part)
    if (name.startsWith('/') || name.startsWith('..'))
      throw errors.integrity(`the part ${artifact.part} has a path outside the restore directory`, {
        object: artifact.part,
      })
    await mkdir(dirname(join(folder, name)), { recursive: true, mode: 0o700 })
    await job.artifacts.toFile(artifact, join(folder, name))
    bytes += artifact.plainBytes ?? 0
  })
}
