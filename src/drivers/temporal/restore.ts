/**
 * Reads the selected parts of a recovery point and restores them to a scratch namespace, with schedules paused and
 * histories as files.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import {
  getBundleArtifacts,
  getHistoryCoverage,
  historiesPath,
  parseJsonLines,
  SETTINGS_PARTS,
  sumPlainBytes,
} from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import {
  addMissingSearchAttributes,
  type AttributeTypes,
  type NamespaceRecord,
  registerNamespace,
} from './namespace.ts'
import { restoreSchedules, type ScheduleRecord } from './schedules.ts'
import { ensureScratch, withScratch } from './scratch.ts'

type TemporalRestoreJob = RestoreJob<TemporalSourceConfig>

/**
 * The values that `--part` accepts for a Temporal restore. Histories are written as files and never imported into a
 * namespace.
 */
export const SELECTABLE_PARTS = ['namespace', 'search-attributes', 'schedules', 'running-schedules', 'histories']

/** The selected parts of a recovery point. The namespace and its search attributes are always included. */
export interface NamespaceContents {
  namespace: NamespaceRecord
  attributes: AttributeTypes
  /** The backed-up schedules. Undefined if the restore does not include schedules. */
  schedules?: ScheduleRecord[]
  /** If true, a restore in place does not pause the schedules that were active at backup time. */
  unpause: boolean
  hasHistories: boolean
}

/**
 * Returns the path of the JSON file in which a scratch restore saves the selected settings and schedules for
 * verification.
 */
export const contentsPath = (dir: string): string => join(dir, 'contents.json')

export async function restore(job: TemporalRestoreJob): Promise<RestoreOutput> {
  const { dir, signal } = job
  const contents = await readSelectedContents(job)
  await writeFile(contentsPath(dir), JSON.stringify(contents))
  const bytes = contents.hasHistories ? await downloadBundles(job) : 0
  job.onProgress({ phase: 'start server' })
  await ensureScratch(job)
  return withScratch(job, async (session) => {
    const { address, namespace } = session
    await registerNamespace(session, contents.namespace, signal)
    await addMissingSearchAttributes(session, contents.attributes, signal)
    // Schedules in a scratch instance are always paused, regardless of the selection.
    await restoreSchedules(job, session, contents.schedules ?? [], { unpause: false, replace: false })
    const notes = describeOpenRuns(job.manifest, contents.hasHistories ? historiesPath(dir, 'open') : undefined)
    const connect = `temporal schedule list --address ${address} --namespace ${quoteShellArg(namespace)}`
    return { target: { kind: 'scratch', dir, connection: address, database: namespace, connect }, bytes, notes }
  })
}

/** Downloads the bundles and their indexes. Returns their uncompressed size in bytes. */
async function downloadBundles({ manifest, artifacts, dir, onProgress }: TemporalRestoreJob): Promise<number> {
  const files = getBundleArtifacts(manifest, getHistoryCoverage(manifest).bundles)
  const totalBytes = sumPlainBytes(files)
  await requireFreeSpace(dir, Math.ceil(totalBytes * 1.1), 'restore the histories')
  let bytes = 0
  for (const artifact of files) {
    onProgress({ phase: 'histories', bytes, totalBytes })
    const path = historiesPath(dir, artifact.part)
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    await artifacts.toFile(artifact, path)
    bytes += artifact.plainBytes ?? 0
  }
  return bytes
}

/**
 * Reads the namespace settings and search attributes from a recovery point, plus the schedules if `options.parts`
 * selects them. The default parts are `schedules` (restored as paused) and `histories`.
 */
export async function readSelectedContents({
  manifest,
  artifacts,
  options,
}: Omit<TemporalRestoreJob, 'dir'>): Promise<NamespaceContents> {
  const { parts = ['schedules', 'histories'] } = options
  const unknown = parts.find((part) => !SELECTABLE_PARTS.includes(part))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${manifest.source}/${manifest.id} has no part ${unknown}`, {
      object: unknown,
      next: `choose from ${SELECTABLE_PARTS.join(', ')}`,
    })
  const read = (name: keyof typeof SETTINGS_PARTS) => readPart(manifest, artifacts, SETTINGS_PARTS[name].part)
  const unpause = parts.includes('running-schedules')
  return {
    namespace: JSON.parse(await read('namespace')) as NamespaceRecord,
    attributes: JSON.parse(await read('attributes')) as AttributeTypes,
    schedules: unpause || parts.includes('schedules') ? parseJsonLines(await read('schedules')) : undefined,
    unpause,
    hasHistories: parts.includes('histories'),
  }
}

/**
 * Returns a note for the operator: the restore does not restart workflow runs that were open at backup time. The result
 * is empty if the backup found no open runs.
 *
 * @param folder - The directory with the histories of the open runs, if the restore wrote one.
 */
export function describeOpenRuns(manifest: Manifest, folder?: string): string[] {
  if (!manifest.inventory?.['open runs'])
    return ['open runs are not restarted, and this recovery point does not have their histories']
  const count = Object.values(getHistoryCoverage(manifest).bundles).reduce(
    (sum, { statuses }) => sum + (statuses['Running'] ?? 0),
    0,
  )
  if (count === 0) return []
  const command = `holdfast restore ${manifest.source} ${manifest.id} --part histories`
  const location = folder ?? `the recovery point. To get them as files: ${command}`
  return [
    `${count} runs were open at the time of the backup, and are not restarted. Their histories are in ${location}`,
  ]
}
