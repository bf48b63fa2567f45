/** Compares the size of a new backup, and the rows of its tables, with the earlier backups of its source. */
import type { Manifest, PointSummary, TableWatch } from '../../src/core/records/schemas.ts'
import { listRepairs } from '../../src/core/points/repairs.ts'
import {
  checkShrink,
  listComparableBackups,
  type MeasuredPoint,
  type TableFindings,
} from '../../src/core/retention/shrink.ts'
import { countRootRows } from '../../src/core/points/table-history.ts'
import {
  findAcceptedSize,
  isRoutineDecline,
  selectBaseline,
  watchTables,
} from '../../src/core/retention/table-shrinks.ts'
import { ignoreErrorCodes } from '../../src/core/errors.ts'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'

type NewBackup = MeasuredPoint & Pick<Manifest, 'source' | 'content'>

/**
 * Returns the fields of a new manifest that record a loss of data. Reads the previous manifest, and two more if
 * something has shrunk.
 *
 * @param points - The published recovery points of the source.
 * @param threshold - A loss of more than this fraction (0 to 1) is a shrink. If undefined, no new shrink is detected.
 */
export async function checkSize(
  catalog: Pick<Catalog, 'findManifest'>,
  backup: NewBackup,
  points: readonly PointSummary[],
  threshold: number | undefined,
): Promise<Pick<Manifest, 'shrink' | 'shrinkAcceptedUpTo' | 'tableWatch'>> {
  const { source, id, kind, createdAt, content } = backup
  const readCounts = async (pointId: string | undefined) => {
    if (pointId === undefined) return undefined
    // The status reports a damaged manifest. It must not prevent new backups.
    const manifest = await catalog
      .findManifest(source, pointId)
      .catch(ignoreErrorCodes('INTEGRITY', 'SIGNATURE_INVALID', 'UPGRADE_REQUIRED'))
    return (
      manifest?.content && {
        id: pointId,
        at: manifest.createdAt,
        rows: countRootRows(manifest.content),
        watch: manifest.tableWatch,
      }
    )
  }
  const earlier = listComparableBackups(backup, points).filter(({ counts }) => counts?.['rows'] !== undefined)
  const previous =
    content && threshold !== undefined && kind !== 'pre_restore' ? await readCounts(earlier[0]?.id) : undefined
  if (!content || !previous || threshold === undefined) return checkShrink(backup, points, threshold)

  const rows = countRootRows(content)
  const tableWatch: TableWatch = await watchTables({
    current: { id, at: createdAt, rows },
    previous,
    threshold,
    readBaseline: () => readCounts(selectBaseline(earlier, createdAt)?.id),
    repairedAt: kind === 'post_restore' ? createdAt : listRepairs(points)[0]?.at,
    acceptedUpTo: findAcceptedSize(points),
  })

  // Whether a queue explains a new shrink of the whole source depends on the backup that the source was compared with.
  const tables: TableFindings = { rows, shrinks: tableWatch.shrinks }
  const checked = checkShrink(backup, points, threshold, tables)
  const isNew = checked.shrink?.id === id && checked.shrink.table === undefined
  const reference = isNew ? await readCounts(checked.shrink?.heldId) : undefined
  const isRoutine = reference && isRoutineDecline(reference.rows, rows, tableWatch, threshold)
  return { ...(isRoutine ? checkShrink(backup, points, undefined, tables) : checked), tableWatch }
}
