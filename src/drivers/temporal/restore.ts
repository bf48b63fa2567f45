/** Reads the selected parts of a recovery point and restores them to a scratch namespace, with schedules paused and histories as files. */
import { mkdir, statfs, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { GRPC, getGrpcStatusCode, type NamespaceSession } from '../../temporal/namespace-session.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { readPart, requireManifestPart } from '../kit/manifest.ts'
import type { DriverRestoreOptions, RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { getHistoryCoverage, historiesPath, indexPart, SETTINGS_PARTS } from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import { addMissingSearchAttributes, type AttributeTypes, type NamespaceRecord, registerNamespace } from './namespace.ts'
import { createSchedule, type ScheduleRestoreOptions, type ScheduleRecord } from './schedules.ts'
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
  throw errors.spaceShort(`Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the histories need ${need}`, {
    object: dir,
  })
}

/** The parts that a restore can select. Histories are written as files and never imported into a namespace. */
export const SELECTABLE_PARTS = ['namespace', 'search-attributes', 'schedules', 'running-schedules', 'histories'] as const
type SelectablePart = (typeof SELECTABLE_PARTS)[number]

export interface NamespaceRestoreSelection {
  schedules: boolean
  /** If true, schedules that were active at backup time are restored unpaused. */
  running: boolean
  histories: boolean
}

/**
 * Resolves the selected parts. By default, everything is restored and schedules are paused. The namespace and its search attributes are
 * always included.
 */
export function resolveSelection(manifest: Manifest, { parts }: DriverRestoreOptions = {}): NamespaceRestoreSelection {
  const unknown = parts?.find((part) => !SELECTABLE_PARTS.includes(part as SelectablePart))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${manifest.source}/${manifest.id} has no part ${unknown}`, {
      object: unknown,
      next: `choose from ${SELECTABLE_PARTS.join(', ')}`,
    })
  const has = (...names: SelectablePart[]) => names.some((name) => parts?.includes(name))
  return {
    schedules: !parts || has('schedules', 'running-schedules'),
    running: has('running-schedules'),
    histories: !parts || has('histories'),
  }
}

/**
 * Returns a note that tells the operator that open runs are not restarted, and where their histories are. Returns no note if the
 * backup found no open runs. `folder` is the path of the open runs' histories, if the restore wrote them to disk.
 */
export function describeOpenRuns(manifest: Manifest, folder?: string): string[] {
  if (!manifest.inventory?.['open runs']) return ['open runs are not restarted, and this recovery point does not have their histories']
  const count = Object.values(getHistoryCoverage(manifest).bundles).reduce((sum, { statuses }) => sum + (statuses['Running'] ?? 0), 0)
  if (count === 0) return []
  const command = `holdfast restore ${manifest.source} ${manifest.id} --part histories`
  const location = folder ?? `the recovery point. To get them as files: ${command}`
  return [`${count} runs were open at the time of the backup, and are not restarted. Their histories are in ${location}`]
}

/** The parts of a recovery point other than the histories. */
export interface NamespaceSettings {
  namespace: NamespaceRecord
  attributes: AttributeTypes
  schedules: ScheduleRecord[]
}

export async function readNamespaceSettings(
  manifest: Manifest,
  source: ArtifactSource,
  { schedules }: Pick<NamespaceRestoreSelection, 'schedules'>,
): Promise<NamespaceSettings> {
  const lines = schedules ? await readPart(manifest, source, SETTINGS_PARTS.schedules.part) : ''
  return {
    namespace: JSON.parse(await readPart(manifest, source, SETTINGS_PARTS.namespace.part)) as NamespaceRecord,
    attributes: JSON.parse(await readPart(manifest, source, SETTINGS_PARTS.attributes.part)) as AttributeTypes,
    schedules: lines.split('\n').flatMap((line) => (line === '' ? [] : [JSON.parse(line) as ScheduleRecord])),
  }
}

/** Creates a schedule. Returns false and changes nothing if the ID is already in use. */
export async function createScheduleIfMissing(
  session: NamespaceSession,
  record: ScheduleRecord,
  options: ScheduleRestoreOptions,
): Promise<boolean> {
  try {
    await createSchedule(session, record, options)
    return true
  } catch (error) {
    if (getGrpcStatusCode(error) === GRPC.alreadyExists) return false
    throw error
  }
}
