/** Computes statistics and alerts for the recovery points of a source. Performs no I/O. */
import type { SourceConfig } from '../../config/schema.ts'
import { getMaxBackupAge } from '../../driver-kit/source-config.ts'
import { formatBytes, parseDurationSeconds, parseSizeBytes } from '../../core/format.ts'
import { isRegularBackup, type PointKind } from '../../core/points/ids.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { findUnclearedFailures } from '../../core/points/verification-failures.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { findUnacceptedShrink, shrinkWarning } from '../../core/retention/shrink.ts'

/** Statistics of a source. The field names follow the conventions of other backup systems. */
export interface SourceStats {
  total_backups: number
  /** The sum of the uncompressed sizes of all recovery points. */
  total_size_bytes: number
  /** The compressed size in the repository. Data that incremental backups share counts once. */
  total_stored_bytes: number
  by_type: Record<string, number>
  oldest_backup: string | null
  newest_backup: string | null
  verified_count: number
  unverified_count: number
  alerts: string[]
}

type AlertThresholds = Partial<Pick<SourceConfig, 'freshness' | 'sizeLimit' | 'autoVerify'>>

/** Computes the statistics for the recovery points of one source. `now` is in epoch milliseconds. */
export function computeSourceStats(
  points: readonly PointSummary[],
  thresholds: AlertThresholds = {},
  now = Date.now(),
): SourceStats {
  const times = points.map(({ createdAt }) => new Date(createdAt).toISOString().replace('.000Z', 'Z')).sort()
  const verified_count = points.filter(({ verified }) => verified).length
  const stats = {
    total_backups: points.length,
    total_size_bytes: points.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0),
    total_stored_bytes: points.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    by_type: Object.fromEntries(
      [...Map.groupBy(points, ({ kind }) => kind)].map(([kind, { length }]) => [kind, length]),
    ),
    oldest_backup: times[0] ?? null,
    newest_backup: times.at(-1) ?? null,
    verified_count,
    unverified_count: points.length - verified_count,
  }
  const failed = findUnclearedFailures(points).map(({ id }) => `The verification of ${id} failed`)
  return {
    ...stats,
    alerts: [
      ...thresholdAlerts(stats, points, thresholds, now),
      ...failed,
      ...shrinkAlerts(points),
      ...growthAlerts(points),
    ],
  }
}

const GROWTH_ALERT_RATIO = 0.5
/** The minimum backup size for a growth alert. Relative growth is not meaningful for smaller backups. */
const SMALL_BYTES = 1_000_000
/**
 * The kinds of backup that never raise a growth alert. The size of incremental and differential backups depends on the
 * write volume, and safety backups and imports occur irregularly.
 */
const IRREGULAR_KINDS: readonly PointKind[] = ['incremental', 'differential', 'pre_restore', 'recovered', 'imported']

function shrinkAlerts(points: readonly PointSummary[]): string[] {
  const shrink = findUnacceptedShrink(points)
  return shrink && points[0] ? [shrinkWarning(points[0].source, shrink)] : []
}

/**
 * Returns an alert for each kind of backup whose newest recovery point is more than 50% larger than the previous one.
 */
function growthAlerts(points: readonly PointSummary[]): string[] {
  const regular = points.filter(({ kind }) => !IRREGULAR_KINDS.includes(kind))
  return [...Map.groupBy(regular, ({ kind }) => kind).values()].flatMap((ofKind) => {
    const [newest, ...older] = ofKind.sort(newestFirst)
    const before = older.find(({ id }) => id !== newest?.id)
    if (!newest || !before || before.sizeBytes < SMALL_BYTES) return []
    if (newest.sizeBytes - before.sizeBytes <= before.sizeBytes * GROWTH_ALERT_RATIO) return []
    return [
      `Backup size changed more than ${GROWTH_ALERT_RATIO * 100}%: ${newest.id} has ${formatBytes(newest.sizeBytes)}, ${before.id} had ${formatBytes(before.sizeBytes)}`,
    ]
  })
}

const GB = 1024 ** 3

function thresholdAlerts(
  stats: Omit<SourceStats, 'alerts'>,
  points: readonly PointSummary[],
  thresholds: AlertThresholds,
  now: number,
): string[] {
  const { newest_backup: newest, total_stored_bytes: stored } = stats
  const { sizeLimit, autoVerify } = thresholds
  const freshness = getMaxBackupAge(thresholds)
  const alerts: string[] = []
  if (
    freshness !== undefined &&
    (newest === null || (now - Date.parse(newest)) / 1000 > parseDurationSeconds(freshness))
  )
    alerts.push(`No backup in ${parseDurationSeconds(freshness) / 3600} hours!`)
  // Without automatic verification, unverified recovery points are expected. Safety backups are never verified
  // automatically.
  const unverified = points.filter(({ verified, kind }) => !verified && isRegularBackup({ kind })).length
  if (autoVerify && unverified > 0) alerts.push(`${unverified} unverified backups`)
  if (sizeLimit !== undefined && stored > parseSizeBytes(sizeLimit))
    alerts.push(`Backup size ${(stored / GB).toFixed(2)}GB exceeds threshold`)
  return alerts
}
