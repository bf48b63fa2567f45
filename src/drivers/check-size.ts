/** Compares the size of a new backup, and the rows of its tables, with the earlier backups of its source. */
import type { Repair } from '../core/records/repair.ts'
import type { Manifest, PointSummary, TableWatch } from '../core/records/schemas.ts'
import { listRepairs } from '../core/points/repairs.ts'
import {
  checkShrink,
  findUnacceptedShrink,
  listComparableBackups,
  type MeasuredPoint,
  type TableFindings,
} from '../core/retention/shrink.ts'
import { countRootRows, findRootTable, type RowCounts } from '../core/points/table-history.ts'
import { findAcceptedSize, isRoutineDecline, selectBaseline, watchTables } from '../core/retention/table-shrinks.ts'
import { ignoreErrorCodes } from '../core/errors.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import { groupCounters } from '../core/points/table-activity.ts'
import { watchWrites } from '../core/retention/table-changes.ts'
import { describeLargeObjectLoss } from '../core/retention/large-object-loss.ts'
import { isRegularBackup } from '../core/points/ids.ts'
import type { EventsConfig } from '../postgres/dump-config.ts'
import { listDerivedPatterns, listResetPatterns } from '../postgres/event-store/derived-tables.ts'
import { matchesTable } from '../postgres/event-store/lenses.ts'
import { omitWorkTables } from '../postgres/backup/work-objects.ts'

type NewBackup = MeasuredPoint &
  Pick<Manifest, 'source' | 'content' | 'versions' | 'inventory'> &
  Pick<Manifest['consistency'], 'counters'>

/**
 * Returns the fields of a new manifest that record a loss of data, and a note about lost large objects. Reads the
 * previous manifest, and two more if something has shrunk.
 *
 * @param points - The published recovery points of the source.
 * @param threshold - A loss of more than this fraction (0 to 1) is a shrink. If undefined, no new shrink is detected.
 * @param events - The settings of an event store, whose rewinds and rebuilds do not count as accidents.
 */
export async function checkSize(
  catalog: Pick<Catalog, 'findManifest'>,
  backup: NewBackup,
  points: readonly PointSummary[],
  threshold: number | undefined,
  events?: EventsConfig,
): Promise<Pick<Manifest, 'shrink' | 'shrinkAcceptedUpTo' | 'tableWatch'> & { largeObjectNote?: string }> {
  const { source, id, kind, createdAt, versions } = backup
  const content = backup.content && omitWorkTables(backup.content, { versions })
  const readCounts = async (pointId: string | undefined) => {
    if (pointId === undefined) return undefined
    // The status reports a damaged manifest. It must not prevent new backups.
    const manifest = await catalog
      .findManifest(source, pointId)
      .catch(ignoreErrorCodes('INTEGRITY', 'SIGNATURE_INVALID', 'UPGRADE_REQUIRED'))
    if (!manifest?.content) return undefined
    const counted = omitWorkTables(manifest.content, manifest)
    return {
      id: pointId,
      at: manifest.createdAt,
      rows: countRootRows(counted),
      counters: groupCounters(counted, manifest.consistency.counters),
      largeObjects: manifest.content.largeObjects.count,
      watch: manifest.tableWatch,
      resetPatterns: events ? listResetPatterns(events, manifest, backup) : [],
      hasWorkTables: Object.keys(counted.tables).length < Object.keys(manifest.content.tables).length,
    }
  }
  const earlier = listComparableBackups(backup, points).filter(({ counts }) => counts?.['rows'] !== undefined)
  const previous =
    content && threshold !== undefined && isRegularBackup({ kind }) ? await readCounts(earlier[0]?.id) : undefined
  if (!content || !previous || threshold === undefined) return checkShrink(backup, points, threshold)

  // A person has confirmed the loss of a rewind, so the first backup after it sets the new size.
  const repairs = listRepairsSince(previous.at, backup, points)
  if (repairs.some(({ rewoundTo }) => rewoundTo !== undefined) && !findUnacceptedShrink(points))
    return { shrinkAcceptedUpTo: createdAt }

  // A lens may shrink together with its watermarks, and a rebuild rewrites all its rows.
  const rows = countRootRows(content)
  const current = { id, at: createdAt, rows, counters: groupCounters(content, backup.counters) }
  const compared = { current, previous, acceptedUpTo: findAcceptedSize(points) }
  const sizes = await watchTables({
    ...compared,
    previous: { ...previous, rows: omitTables(previous.rows, previous.resetPatterns) },
    threshold,
    readBaseline: () => readCounts(selectBaseline(earlier, createdAt)?.id),
    repairedAt: kind === 'post_restore' ? createdAt : listRepairs(points)[0]?.at,
  })
  const written = { ...current, rows: omitTables(rows, events ? listDerivedPatterns(events) : []) }
  const writes = watchWrites({ ...compared, current: written, shrinks: sizes.shrinks, repairs })
  const tableWatch: TableWatch = { ...sizes, writes }

  // Whether a queue explains a new shrink of the whole source depends on the backup that the source was compared with.
  const tables: TableFindings = { rows, shrinks: tableWatch.shrinks }
  const compare = async (others: readonly PointSummary[]) => {
    const checked = checkShrink(backup, others, threshold, tables)
    const isNew = checked.shrink?.id === id && checked.shrink.table === undefined
    const reference = isNew ? await readCounts(checked.shrink?.heldId) : undefined

    // The bytes of a backup's work tables are unknown, so only its rows can show a loss.
    const inflated = others.find(
      (point) => reference?.hasWorkTables && point.id === reference.id && point.sizeBytes > 0,
    )
    if (!inflated || checked.shrink?.unit !== 'bytes') return { checked, reference }
    return compare(others.map((point) => (point === inflated ? { ...point, sizeBytes: 0 } : point)))
  }
  const { checked, reference } = await compare(points)
  const isRoutine =
    reference &&
    (isRoutineDecline(reference.rows, rows, tableWatch, threshold) || isOnlyReset(reference, rows, threshold))
  const largeObjectNote = describeLargeObjectLoss(source, previous, content.largeObjects.count, threshold)
  return { ...(isRoutine ? checkShrink(backup, points, undefined, tables) : checked), tableWatch, largeObjectNote }
}

const omitTables = (rows: RowCounts, patterns: readonly string[]): RowCounts =>
  patterns.length > 0 ? new Map([...rows].filter(([table]) => !matchesTable(patterns, table))) : rows

/** Returns true if lenses were reset since the backup `reference`, and the other tables have kept most of their rows. */
function isOnlyReset(
  reference: { rows: RowCounts; resetPatterns: string[] },
  rows: RowCounts,
  threshold: number,
): boolean {
  const { resetPatterns } = reference
  const sum = (counts: RowCounts) => [...omitTables(counts, resetPatterns).values()].reduce((a, b) => a + b, 0)
  return resetPatterns.length > 0 && sum(rows) >= sum(reference.rows) * (1 - threshold)
}

/** Lists the repairs between the time `since` and a new backup, with the root table in place of each partition. */
function listRepairsSince(
  since: string,
  { kind, createdAt, content }: NewBackup,
  points: readonly PointSummary[],
): Repair[] {
  const repairs = listRepairs(points).filter(({ at }) => Date.parse(at) > Date.parse(since))
  // The record of a repair is missing if the repository was unreachable.
  if (repairs.length === 0 && kind === 'post_restore') return [{ at: createdAt }]
  return repairs.map((repair) => ({
    ...repair,
    tables: repair.tables?.map((table) => findRootTable(table, content?.partitionParents)),
  }))
}
