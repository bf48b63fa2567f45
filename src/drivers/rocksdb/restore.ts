/** Restores a RocksDB recovery point to a private scratch directory or to the directory given by `--into`. */
import { mkdir, readdir, rm, statfs, writeFile, readFile } from 'node:fs/promises'
import { basename, dirname, join, normalize } from 'node:path'
import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { shellWord } from '../../core/shell.ts'
import { renameDurably } from '../../storage/durable.ts'
import { inOrder } from '../common/in-order.ts'
import { syncFileSystem } from '../common/sync-file-system.ts'
import type { ArtifactSource, DriverContext, Restored, RestoreChoice } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { copyIn, exists, makeScratch, removeScratch, statOf } from './places.ts'

export async function restore(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice }: { dir: string; choice?: RestoreChoice },
): Promise<Restored> {
  const into = choice?.into
  if (into !== undefined) await requireFree(into)
  await destroy(dir)
  await makeScratch(dir)
  try {
    const copy = into === undefined ? copyIn(dir) : await besides(dir, into)
    await fillFolder(copy, context, manifest, source)
    if (into !== undefined) {
      await syncFileSystem(copy)
      await renameDurably(copy, into)
    }
    const place = into ?? copy
    const connect = `${config.programs.ldb} --db=${shellWord(place)} scan --max_keys=10`
    return {
      target: { kind: into === undefined ? 'scratch' : 'beside', dir, connection: place, database: place, connect },
      bytes: manifest.sizeBytes,
    }
  } catch (error) {
    await destroy(dir)
    throw error
  }
}

/** Files are downloaded concurrently, because most are small and repository latency dominates. */
const AT_ONCE = { width: 4, weight: () => 1, most: Infinity }

/** Creates `folder` with mode 0700 and downloads all files of the recovery point into it. */
export async function fillFolder(folder: string, context: DriverContext, manifest: Manifest, source: ArtifactSource): Promise<void> {
  await mkdir(folder, { mode: 0o700 })
  await requireSpace(folder, manifest.sizeBytes)
  let bytes = 0
  let parts = 0
  const fetched = inOrder(Readable.from(manifest.artifacts), AT_ONCE, async (artifact: Artifact) => {
    context.onProgress({ phase: 'restore', parts: parts++, bytes, totalBytes: manifest.sizeBytes })
    if (context.signal.aborted) throw new HoldfastError('CANCELLED', `the restore into ${folder} was cancelled`, { object: folder })
    const path = join(folder, inside(artifact.part))
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    await source.toFile(artifact, path)
    return artifact.plainBytes ?? 0
  })
  for await (const size of fetched) bytes += size
}

/** Normalizes a part name. Throws INTEGRITY if it would escape the destination directory. */
function inside(part: string): string {
  const name = normalize(part)
  if (!name.startsWith('/') && !name.startsWith('..')) return name
  throw new HoldfastError('INTEGRITY', `the part ${part} is outside the folder`, { object: part })
}

/** Throws SPACE_SHORT unless `need` bytes are free. If `folder` does not exist yet, checks its nearest existing ancestor. */
export async function requireSpace(folder: string, need: number): Promise<void> {
  if (!(await exists(folder))) return requireSpace(dirname(folder), need)
  const { bavail, bsize } = await statfs(folder)
  if (bavail * bsize >= need) return
  throw new HoldfastError(
    'SPACE_SHORT',
    `Cannot restore into ${folder}: it has ${bavail * bsize} bytes free, and the restore needs ${need}`,
    { object: folder },
  )
}

async function requireFree(into: string): Promise<void> {
  const found = await statOf(into)
  if (found === undefined || (found.isDirectory() && (await readdir(into)).length === 0)) return
  throw new HoldfastError('INPUT_INVALID', `Cannot restore into ${into}: it is not empty`, {
    object: into,
    next: 'choose a new or an empty folder',
  })
}

/** A file in the scratch directory that records the staging path, so that cleanup removes the staging directory too. */
const NOTE = 'filling'

async function besides(dir: string, into: string): Promise<string> {
  const filling = `${into}.${basename(dir)}`
  await writeFile(join(dir, NOTE), filling)
  await mkdir(dirname(into), { recursive: true })
  await rm(filling, { recursive: true, force: true })
  return filling
}

/** Removes the scratch and staging directories. A store that was already renamed to its `--into` destination is kept. */
export async function destroy(dir: string): Promise<void> {
  const note = join(dir, NOTE)
  if (await exists(note)) await rm(await readFile(note, 'utf8'), { recursive: true, force: true })
  await removeScratch(dir)
}
