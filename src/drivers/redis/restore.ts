/** Restores an RDB file or selected graphs to a scratch server, and manages the lifecycle of scratch servers. */
import { statfs } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import type { ArtifactSource, DriverContext, DriverRestoreOptions, RestoreOutput } from '../driver.ts'
import type { RedisSourceConfig } from './config.ts'
import { importGraph } from './graph-import.ts'
import { selectGraphs } from './parts.ts'
import { destroyScratch, makeScratch, rdbPath, socketPath, startScratch, withScratch } from './scratch.ts'

export interface RedisRestoreOptions {
  dir: string
  /** True if the instance is restored for use. A failed start then fails the restore instead of being left to verification. */
  promote?: boolean
  choice?: DriverRestoreOptions
}

export async function restoreScratch(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, promote = false, choice = {} }: RedisRestoreOptions,
): Promise<RestoreOutput> {
  await makeScratch(dir)
  try {
    const scratch = { config, dir, databases: getDatabaseCount(manifest), signal: context.signal }
    if (choice.parts) await startWithGraphs({ ...scratch, writable: true }, context, manifest, source, choice)
    else {
      await downloadRdb(manifest, source, dir, context)
      await startScratch(scratch).catch((error: unknown) => {
        // Verification reports a server that cannot load the file.
        if (promote || context.signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') throw error
      })
    }
    const socket = socketPath(dir)
    return {
      target: {
        kind: 'scratch',
        dir,
        connection: `unix://${socket}`,
        database: manifest.source,
        connect: `${quoteShellArg(config.programs.cli)} -s ${quoteShellArg(socket)}`,
      },
      bytes: manifest.sizeBytes,
    }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/**
 * Downloads the recovery point's RDB file into a scratch directory.
 * @throws SPACE_SHORT if it does not fit.
 */
export async function downloadRdb(manifest: Manifest, source: ArtifactSource, dir: string, context: DriverContext): Promise<void> {
  const { bavail, bsize } = await statfs(dir)
  const rdb = rdbArtifact(manifest)
  const need = rdb.plainBytes ?? manifest.sizeBytes
  if (bavail * bsize < need)
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the RDB file has ${need}`,
      { object: dir },
    )
  context.onProgress({ phase: 'download' })
  await source.toFile(rdb, rdbPath(dir))
  context.onProgress({ phase: 'load' })
}

async function startWithGraphs(
  scratch: Parameters<typeof startScratch>[0],
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  choice: DriverRestoreOptions,
): Promise<void> {
  const wanted = selectGraphs(manifest, choice)
  await startScratch(scratch)
  await withScratch(scratch.dir, async (client) => {
    for (const graph of wanted) {
      context.onProgress({ phase: `graph ${graph.into.name}` })
      await importGraph(client, graph.into, await source.read(graph.artifact), context.signal)
    }
  })
}

export function rdbArtifact(manifest: Manifest): Artifact {
  const found = manifest.artifacts.find(({ role }) => role === 'rdb')
  if (found) return found
  throw new HoldfastError('INTEGRITY', `${manifest.source}/${manifest.id} has no RDB file`, { object: manifest.id })
}

export const getDatabaseCount = ({ consistency }: Manifest): number => Number(consistency['databases'] ?? 16)
