/** Converts the result of a driver's backup to the fields of its manifest. */
import type { Manifest } from '../core/records/schemas.ts'
import { VERSION } from '../core/version.ts'
import { omitWorkTables } from '../postgres/backup/work-objects.ts'
import { parsePointKey } from '../repository/catalog/layout.ts'
import type { StagedBackup } from '../repository/catalog/pending-backup.ts'

/** Returns the fields of the manifest `id` that depend neither on its run nor on other recovery points. */
export function describeStagedBackup(id: string, staged: StagedBackup) {
  const { sizeBytes, fileCount, artifacts, chunkIndex, reference, consistency, content, inventory, versions } = staged
  return {
    format: 'holdfast/v1',
    type: 'manifest',
    id,
    createdAt: staged.startedAt,
    completedAt: staged.completedAt ?? new Date().toISOString(),
    holdfastVersion: VERSION,
    storedBytes: countStoredBytes(id, staged),
    counts: countItems(staged),
    ...{ sizeBytes, fileCount, artifacts, chunkIndex, reference, consistency, content, inventory, versions },
    deltaNumber: staged.delta?.deltaNumber,
    warnings: staged.warnings,
    omissions: staged.imported ? undefined : (staged.omissions ?? []),
    imported: staged.imported,
    unappliedConfig: staged.unappliedConfig,
  } as const satisfies Partial<Manifest>
}

/**
 * Returns the stored size of a backup in bytes: the size that an engine such as pgBackRest reported, or else the sum of
 * its own objects.
 */
export const countStoredBytes = (id: string, { storedBytes, artifacts, chunkIndex }: StagedBackup): number =>
  storedBytes ??
  artifacts.reduce(
    (sum, own) => sum + (parsePointKey(own.key)?.id === id ? own.storedBytes : 0),
    chunkIndex?.storedBytes ?? 0,
  )

/**
 * Returns the item counts of a backup by unit, as reported by the driver. Adds the total number of rows if the backup
 * has table statistics, without the work tables of tools.
 */
function countItems({ counts, content, versions }: StagedBackup): Record<string, number> {
  const rows =
    content && Object.values(omitWorkTables(content, { versions }).tables).reduce((sum, table) => sum + table.rows, 0)
  return Object.fromEntries(
    Object.entries({ rows, ...counts }).flatMap(([unit, count]) =>
      count !== undefined && Number.isFinite(count) ? [[unit, count]] : [],
    ),
  )
}
