/** Restores a RocksDB recovery point to a private scratch directory or to the directory given by `--into`. */
import { mkdir, readdir, rm, statfs, writeFile, readFile } from 'node:fs/promises'
import { basename, dirname, join, normalize } from 'node:path'
import { Readable } from 'node:stream'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { mapOrdered } from '../../process/concurrency.ts'
import { syncFileSystem } from '../kit/scratch-dir.ts'
import type { RestoreOutput, DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { getScratchStorePath, exists, makeScratch, removeScratch, statIfExists } from './store-directory.ts'

export async function restore(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice }: { dir: string; choice?: DriverRestoreOptions },
): Promise<RestoreOutput> {
  const into = choice?.into
  if (into !== undefined) await requireEmptyDestination(into)
  await destroyInstance(dir)
  await makeScratch(dir)
  try {
    const copy = into === undefined ? getScratchStorePath(dir) : await prepareStagingPath(dir, into)
    await downloadStore(copy, context, manifest, source)
    if (into !== undefined) {
      await syncFileSystem(copy)
      await renameDurably(copy, into)
    }
    const storePath = into ?? copy
    const connect = `${config.programs.ldb} --db=${quoteShellArg(storePath)} scan --max_keys=10`
    return {
      target: { kind: into === undefined ? 'scratch' : 'new-instance', dir, connection: storePath, database: storePath, connect },
      bytes: manifest.sizeBytes,
    }
  } catch (error) {
    await destroyInstance(dir)
    throw error
  }
}

/** Files are downloaded concurrently, because most are small and repository latency dominates. */
const DOWNLOAD_LIMITS = { width: 4, weight: () => 1, most: Infinity }

/** Creates `folder` with mode 0700 and downloads all files of the recovery point into it. */
export async function downloadStore(folder: string, context: DriverContext, manifest: Manifest, source: ArtifactSource): Promise<void> {
  await mkdir(folder, { mode: 0o700 })
  await requireSpace(folder, manifest.sizeBytes)
  let bytes = 0
  let parts = 0
  const fetched = mapOrdered(Readable.from(manifest.artifacts), DOWNLOAD_LIMITS, async (artifact: Artifact) => {
    context.onProgress({ phase: 'restore', parts: parts++, bytes, totalBytes: manifest.sizeBytes })
    if (context.signal.aborted) throw errors.cancelled(`the restore into ${folder} was cancelled`, { object: folder })
    const path = join(folder, toSafeRelativePath(artifact.part))
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    await source.toFile(artifact, path)
    return artifact.plainBytes ?? 0
  })
  for await (const size of fetched) bytes += size
}

/** Normalizes a part name. Throws INTEGRITY if it would escape the destination directory. */
function toSafeRelativePath(part: string): string {
  const name = normalize(part)
  if (!name.startsWith('/') && !name.startsWith('..')) return name
  throw errors.integrity(`the part ${part} is outside the folder`, { object: part })
}

/** Throws SPACE_SHORT unless `need` bytes are free. If `folder` does not exist yet, checks its nearest existing ancestor. */
export async function requireSpace(folder: string, need: number): Promise<void> {
  if (!(await exists(folder))) return requireSpace(dirname(folder), need)
  const { bavail, bsize } = await statfs(folder)
  if (bavail * bsize >= need) return
  throw errors.spaceShort(`Cannot restore into ${folder}: it has ${bavail * bsize} bytes free, and the restore needs ${need}`, {
    object: folder,
  })
}

async function requireEmptyDestination(into: string): Promise<void> {
  const found = await statIfExists(into)
  if (found === undefined || (found.isDirectory() && (await readdir(into)).length === 0)) return
  throw errors.inputInvalid(`Cannot restore into ${into}: it is not empty`, { object: into, next: 'choose a new or an empty folder' })
}

/** A file in the scratch directory that records the staging path, so that cleanup removes the staging directory too. */
const STAGING_PATH_FILE = 'filling'

async function prepareStagingPath(dir: string, into: string): Promise<string> {
  const stagingDir = `${into}.${basename(dir)}`
  await writeFile(join(dir, STAGING_PATH_FILE), stagingDir)
  await mkdir(dirname(into), { recursive: true })
  await rm(stagingDir, { recursive: true, force: true })
  return stagingDir
}

/** Removes the scratch and staging directories. A store that was already renamed to its `--into` destination is kept. */
export async function destroyInstance(dir: string): Promise<void> {
  const pathFile = join(dir, STAGING_PATH_FILE)
  if (await exists(pathFile)) await rm(await readFile(pathFile, 'utf8'), { recursive: true, force: true })
  await removeScratch(dir)
}
