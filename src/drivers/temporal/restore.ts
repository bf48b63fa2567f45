/** Reads the selected parts of a recovery point and restores them to a scratch namespace, with schedules paused and histories as files. */
import { mkdir, statfs, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import { requireManifestPart } from '../common/part.ts'
import type { ArtifactSource, DriverContext, DriverRestoreOptions, RestoreOutput } from '../driver.ts'
import type { TemporalSourceConfig } from './config.ts'
import { addMissingSearchAttributes, registerNamespace } from './namespace.ts'
import { historiesPath } from './read-bundle.ts'
import { getHistoryCoverage, indexPart } from './records.ts'
import {
  createScheduleIfMissing,
  describeOpenRuns,
  readNamespaceSettings,
  type NamespaceSettings,
  type NamespaceRestoreSelection,
  resolveSelection,
} from './recreate.ts'
import { destroyScratch, createScratch, withScratch } from './scratch.ts'

/** The expected state for a verification, saved in the instance's directory. */
export interface ExpectedNamespaceState extends NamespaceSettings {
  wanted: NamespaceRestoreSelection
}
export const expectedStatePath = (dir: string): string => join(dir, 'kept.json')

export async function restoreToScratch(
  config: TemporalSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice }: { dir: string; choice?: DriverRestoreOptions | undefined },
): Promise<RestoreOutput> {
  const wanted = resolveSelection(manifest, choice)
  await createScratch(config, dir)
  try {
    const settings = await readNamespaceSettings(manifest, source, wanted)
    await writeFile(expectedStatePath(dir), JSON.stringify({ ...settings, wanted } satisfies ExpectedNamespaceState))
    const bytes = wanted.histories ? await downloadBundles(context, manifest, source, dir) : 0
    context.onProgress({ phase: 'instance' })
    return await withScratch(config, dir, context.signal, async (session) => {
      const { address, namespace } = session
      await registerNamespace(session, settings.namespace, context.signal)
      await addMissingSearchAttributes(session, settings.attributes, context.signal)
      for (const [parts, record] of settings.schedules.entries()) {
        if (parts % 50 === 0) context.onProgress({ phase: 'schedules', parts })
        // Schedules in a scratch instance are always paused, regardless of the selection.
        await createScheduleIfMissing(session, record, { point: `${manifest.source}/${manifest.id}`, running: false, dir })
      }
      const notes = describeOpenRuns(manifest, wanted.histories ? historiesPath(dir, 'open') : undefined)
      const connect = `temporal schedule list --address ${address} --namespace ${quoteShellArg(namespace)}`
      const target = { kind: 'scratch' as const, dir, connection: address, database: namespace, connect }
      return { target, bytes, ...(notes.length > 0 && { notes }) }
    })
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/** Downloads the bundles and their indexes into `dir`. Returns their uncompressed size in bytes. */
async function downloadBundles(context: DriverContext, manifest: Manifest, source: ArtifactSource, dir: string): Promise<number> {
  const artifacts = Object.keys(getHistoryCoverage(manifest).bundles).flatMap((part) => [
    requireManifestPart(manifest, part),
    requireManifestPart(manifest, indexPart(part)),
  ])
  const totalBytes = artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0)
  await requireSpace(dir, totalBytes)
  let bytes = 0
  for (const artifact of artifacts) {
    context.onProgress({ phase: 'histories', bytes, totalBytes })
    const file = historiesPath(dir, artifact.part)
    await mkdir(dirname(file), { recursive: true, mode: 0o700 })
    await source.toFile(artifact, file)
    bytes += artifact.plainBytes ?? 0
  }
  return bytes
}

async function requireSpace(dir: string, need: number): Promise<void> {
  const { bavail, bsize } = await statfs(dir)
  if (bavail * bsize >= need * 1.1) return
  throw new HoldfastError(
    'SPACE_SHORT',
    `Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the histories need ${need}`,
    { object: dir },
  )
}
