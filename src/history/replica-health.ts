/** Decides whether the replication to a repository is overdue, and which replicas there failed verification. */
import type { ReplicaSettings } from '../config/lookup.ts'
import type { SourceConfig } from '../config/schema.ts'
import { getMaxBackupAge } from '../driver-kit/source-config.ts'
import { longestInterval, parseCalendar } from '../core/time/schedule-calendar.ts'
import { findReplicaLagStart } from '../core/retention/replication-policy.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { newestFirst } from '../core/points/selection-rules.ts'
import { findUnclearedFailures } from '../core/points/verification-failures.ts'
import type { PointSummary } from '../core/records/schemas.ts'

export interface ReplicaStatus {
  repository: string
  points: number
  newest?: string
  ageHours?: number
  /**
   * The IDs of the recovery points in this replica repository that failed a verification. An ID is listed until a
   * recovery point in that repository later passes an equally or more thorough verification.
   */
  failed?: string[]
  /** The time (ISO 8601) since which the replica repository has been behind. Present only if replication is overdue. */
  staleSince?: string
  /** True if the repository takes its own pgBackRest backups instead of receiving copies. */
  hasOwnBackups?: true
}

/**
 * How long a replica repository may lag, in addition to its replication interval, before it is reported as stale. A
 * source's `freshness` setting overrides this default.
 */
const DEFAULT_REPLICATION_DELAY = '1d'

export function computeReplicaStatus(
  { to, kinds, schedule, pgbackrestConfig }: ReplicaSettings,
  source: string,
  settings: SourceConfig,
  found: ReadonlyMap<string, readonly PointSummary[]>,
): ReplicaStatus {
  const pointsIn = (name: string) =>
    (found.get(name) ?? []).filter((point) => point.source === source).sort(newestFirst)
  const points = pointsIn(to)
  const [newest] = points
  const failed = findUnclearedFailures(points).map(({ id }) => id)
  const since = findReplicaLagStart(pointsIn(settings.repository), points, kinds)
  const allowedSeconds =
    parseDurationSeconds(getMaxBackupAge(settings) ?? DEFAULT_REPLICATION_DELAY) +
    (schedule ? longestInterval(parseCalendar(schedule.calendar)) : 0)
  return {
    repository: to,
    points: points.length,
    ...(pgbackrestConfig && { hasOwnBackups: true }),
    ...(newest && { newest: newest.id, ageHours: (Date.now() - Date.parse(newest.createdAt)) / 3_600_000 }),
    failed: failed.length > 0 ? failed : undefined,
    ...(since !== undefined && Date.now() - Date.parse(since) > allowedSeconds * 1000 && { staleSince: since }),
  }
}
