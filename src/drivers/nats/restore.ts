/** Restores the streams of a recovery point to a scratch server. */
import { mkdir, rm, statfs, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { DriverRestoreOptions, RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { NatsSourceConfig } from './config.ts'
import { listChangedFields, loadStream, recreateMissingConsumers, toScratchStreamConfig } from './load-stream.ts'
import { isOlder, type JetStream, programVersion } from './client.ts'
import {
  type ConsumersRecord,
  getStreamArtifacts,
  readStoredStream,
  type StoredStream,
  getStreamRecords,
  selectStreamsToRestore,
} from './artifacts.ts'
import { connectCommand, destroyScratch, makeScratch, scratchUrl, startScratch, withScratch } from './scratch.ts'

/** Details of a restored stream that verification needs and the manifest lacks. They are stored in the scratch directory. */
export interface StreamRestoreDetails extends Pick<ConsumersRecord, 'compared'> {
  /** Consumers that were missing from the snapshot and were recreated. */
  added: string[]
  /** Configuration fields that differ on the scratch server. */
  changed: string[]
}

export const restoreDetailsPath = (dir: string, folder: string): string => join(dir, 'kept', `${folder}.json`)

interface ScratchRestoreOptions {
  dir: string
  choice?: DriverRestoreOptions | undefined
}

export async function restoreScratch(
  config: NatsSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice }: ScratchRestoreOptions,
): Promise<RestoreOutput> {
  const names = selectStreamsToRestore(manifest, choice?.parts)
  await requireVersion(config.programs.server, manifest, names, context.signal)
  await makeScratch(dir)
  try {
    await requireSpace(dir, manifest, names)
    context.onProgress({ phase: 'instance' })
    await startScratch(config.programs.server, dir, context.signal)
    await mkdir(join(dir, 'kept'))
    await withScratch(dir, context.signal, async (js) => {
      for (const name of names) await restoreStream({ js, context, source, dir }, await readStoredStream(manifest, source, name))
    })
    const url = await scratchUrl(dir)
    const bytes = names.reduce((sum, name) => sum + getStreamArtifacts(manifest, name).bytes, 0)
    const target = { kind: 'scratch' as const, dir, connection: url, database: names.join(', '), connect: connectCommand(dir, url) }
    return { target, bytes }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

interface StreamRestoreContext {
  js: JetStream
  context: DriverContext
  source: ArtifactSource
  dir: string
}

async function restoreStream(
  { js, context, source, dir }: StreamRestoreContext,
  { parts, config, state, record }: StoredStream,
): Promise<void> {
  const { name, folder } = parts
  context.onProgress({ phase: `stream ${name}`, totalBytes: parts.snapshot.plainBytes ?? 0 })
  const file = join(dir, 'snapshot')
  await source.toFile(parts.snapshot, file)
  const copy = toScratchStreamConfig(config, 'scratch')
  const onBytes = (bytes: number) => context.onProgress({ phase: `stream ${name}`, bytes })
  await loadStream(js, { config: copy, state, file, signal: context.signal, onBytes })
  await rm(file)
  const { compared } = record
  const details: StreamRestoreDetails = {
    added: await recreateMissingConsumers(js, copy, record),
    changed: listChangedFields(config, copy),
    ...(compared && { compared }),
  }
  await writeFile(restoreDetailsPath(dir, folder), JSON.stringify(details))
}

async function requireVersion(program: string, manifest: Manifest, names: readonly string[], signal: AbortSignal): Promise<void> {
  const version = await programVersion(program, signal)
  const newer = findNewerSnapshot(version, manifest, names)
  if (!newer) return
  throw errors.versionUnfit(
    `Cannot restore ${newer.name}: its snapshot is from NATS ${newer.version}, and ${program} on this worker is ${version}`,
    { object: program, next: `install nats-server ${newer.version} or later on the worker, or set programs.server of the source` },
  )
}

/** Returns the first stream whose snapshot comes from a server newer than `version`, if any. */
export function findNewerSnapshot(
  version: string,
  manifest: Manifest,
  names: readonly string[],
): { name: string; version: string } | undefined {
  const name = names.find((one) => isOlder(version, getStreamRecords(manifest)[one]?.version ?? ''))
  return name === undefined ? undefined : { name, version: getStreamRecords(manifest)[name]?.version ?? '' }
}

/**
 * Requires free space for all streams plus the largest snapshot file, with a 10% margin.
 * @throws SPACE_SHORT otherwise.
 */
export async function requireSpace(dir: string, manifest: Manifest, names: readonly string[]): Promise<void> {
  const parts = names.map((name) => getStreamArtifacts(manifest, name))
  const need = parts.reduce((sum, { bytes }) => sum + bytes, 0) + Math.max(0, ...parts.map(({ snapshot }) => snapshot.plainBytes ?? 0))
  const { bavail, bsize } = await statfs(dir)
  if (bavail * bsize >= need * 1.1) return
  throw errors.spaceShort(
    `Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the restore needs about ${Math.ceil(need * 1.1)}`,
    { object: dir },
  )
}
