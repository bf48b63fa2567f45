/** What of a point can be made again in a namespace: its settings, search attributes and schedules. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { readPart } from '../common/part.ts'
import type { ArtifactSource, DriverRestoreOptions } from '../driver.ts'
import { GRPC, getGrpcStatusCode, type NamespaceSession } from '../../temporal/namespace-session.ts'
import type { AttributeTypes, NamespaceRecord } from './namespace.ts'
import { getHistoryCoverage, SETTINGS_PARTS } from './records.ts'
import { createSchedule, type ScheduleRestoreOptions, type ScheduleRecord } from './schedules.ts'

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
    throw new HoldfastError('INPUT_INVALID', `${manifest.source}/${manifest.id} has no part ${unknown}`, {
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
