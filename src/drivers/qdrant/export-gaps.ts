/**
 * Separates the omissions that affect only a recovery point's exports from omissions that also affect its snapshots.
 */
import { isDegrading, omissionLines, omissionWarnings } from '../../core/points/omissions.ts'
import type { Omission } from '../../core/records/schemas.ts'
import type { RestoreOutput } from '../../driver-kit/job.ts'
import { isExportRestore, type QdrantRestoreJob } from './load-collection.ts'
import { exportInventoryKey, selectCollectionsToRestore } from './manifest.ts'

type RestoreChoice = Pick<QdrantRestoreJob, 'manifest' | 'options'>

const EXPORT_OMISSIONS = ['deferred-points', 'queued-updates', 'quantized-vectors', 'export-failed']
const isOfExport = ({ id }: Omission): boolean => EXPORT_OMISSIONS.includes(id)

/** Returns the omissions of the exports that a restore loads. A restore from snapshots loads none. */
function listExportGaps(job: RestoreChoice): Omission[] {
  if (!isExportRestore(job)) return []
  const exports = selectCollectionsToRestore(job.manifest, job.options).map(exportInventoryKey)
  return (job.manifest.omissions ?? []).filter(isOfExport).flatMap((omission) => {
    // A manifest has only the first names, so the others may belong to any collection.
    const unnamed = omission.count - omission.names.length
    const names = omission.names.filter((name) => exports.some((key) => name.endsWith(` ${key}`)))
    return names.length + unnamed > 0 ? { ...omission, names, count: names.length + unnamed } : []
  })
}

/** Returns the omissions of a recovery point that apply to a restore with these options. */
export const selectOmissions = (job: RestoreChoice): Omission[] => [
  ...(job.manifest.omissions ?? []).filter((omission) => !isOfExport(omission)),
  ...listExportGaps(job),
]

/** Returns a warning for the points that the loaded exports lack, and a note for values that are not exact. */
export function describeExportGaps(job: RestoreChoice): Pick<RestoreOutput, 'notes' | 'warnings'> {
  // The advice of an omission is for the next backup.
  const next = 'To get them, restore the snapshots: leave out --mode upsert'
  const gaps = listExportGaps(job).map((omission) => ({ ...omission, next }))
  const notes = omissionLines(gaps.filter((omission) => !isDegrading(omission)))
  const warnings = omissionWarnings(gaps)
  return { ...(notes.length > 0 && { notes }), ...(warnings.length > 0 && { warnings }) }
}
