/**
 * Size limits of a repository: a warning threshold, and a maximum above which backups are refused. Nothing is deleted
 * to free space.
 */
import { parseSizeBytes, formatConfigSize } from '../format.ts'
import { errors } from '../errors.ts'
import type { PointKind } from '../points/ids.ts'
import { newestFirst } from '../points/selection-rules.ts'
import { findUnclearedFailures } from '../points/verification-failures.ts'
import type { PointSummary } from '../records/schemas.ts'
import type { MonthlyTraffic } from './monthly-traffic.ts'

/** The `limit` setting of a repository, with sizes like `80GB`. */
interface RepositoryLimit {
  warn?: string
  max?: string
}

/** The space that the recovery points of a repository use, and its limits. */
export interface RepositoryUsage {
  repository: string
  /** The number of recovery points. */
  points: number
  usedBytes: number
  warnBytes?: number
  maxBytes?: number
  /** The usage compared with the limits. `full` means that `limit.max` is reached and backups are refused. */
  state: 'ok' | 'warn' | 'full'
  /**
   * The size that the repository will reach. Set only in the status, and only if at least one source can be projected.
   */
  projection?: {
    /**
     * The stored bytes once retention keeps all the backups that its rules ask for, at the present size of the sources.
     */
    bytes: number
    /** True if backups will be refused before then, because of `limit.max`. */
    exceedsMax: boolean
    /** The sources that count with their present size, because they have no backup schedule or too few backups. */
    unprojectedSources: string[]
    /** Set only for object storage. Leaves out WAL, restores, drills and the unprojected sources. */
    monthly?: MonthlyTraffic
  }
}

/** Sums the stored bytes of the recovery points in a repository, and compares the total with its limits. */
export function computeRepositoryUsage(
  repository: string,
  limit: RepositoryLimit,
  points: readonly PointSummary[],
): RepositoryUsage {
  const usedBytes = points.reduce((sum, { storedBytes }) => sum + storedBytes, 0)
  const [warnBytes, maxBytes] = [limit.warn, limit.max].map((size) =>
    size === undefined ? undefined : parseSizeBytes(size),
  )
  const usage = { repository, points: points.length, usedBytes, warnBytes, maxBytes }
  if (maxBytes !== undefined && usedBytes >= maxBytes) return { ...usage, state: 'full' }
  return { ...usage, state: warnBytes !== undefined && usedBytes > warnBytes ? 'warn' : 'ok' }
}

/**
 * The kinds of backups that may exceed a repository's `limit.max`: the safety backup before a restore, and the first
 * backup after a failback. Recovery from an incident must not wait for space.
 */
const NEVER_REFUSED: readonly PointKind[] = ['pre_restore', 'post_failover']

/** A backup that is about to start. */
export interface PlannedBackup {
  source: string
  kind: PointKind
  /**
   * The current size of the source in bytes. Used as the size estimate only for the first backup, when no earlier
   * backup exists.
   */
  estimateBytes: number
  /** The expected stored size in bytes, if the caller knows whether the backup will be a delta. */
  storedBytes?: number
}

/**
 * Checks the estimated size of a backup against the limits of its repository.
 *
 * @returns A warning if the backup would exceed the warning threshold.
 * @throws REPOSITORY_FULL if the backup would exceed `limit.max`, unless its kind is exempt.
 */
export function checkRepositoryQuota(
  usage: RepositoryUsage,
  points: readonly PointSummary[],
  { source, kind, estimateBytes, storedBytes }: PlannedBackup,
): string | undefined {
  const { repository, usedBytes, warnBytes, maxBytes } = usage
  const sourcePoints = points.filter((point) => point.source === source)
  const usageText = `the repository ${repository} holds ${formatConfigSize(usedBytes)} of recovery points`
  const projectedBytes = usedBytes + (storedBytes ?? estimateStoredBytes(sourcePoints, kind) ?? estimateBytes)
  if (maxBytes !== undefined && projectedBytes > maxBytes && !NEVER_REFUSED.includes(kind))
    throw errors.repositoryFull(
      `${usageText}, and this backup would bring it to about ${formatConfigSize(projectedBytes)}: its limit is ${formatConfigSize(maxBytes)}`,
      {
        object: repository,
        next: `see what pruning would free: holdfast prune --dry-run. Or release holds, keep fewer recovery points, or raise repositories.${repository}.limit.max if the store has space${describeBlockedPruning(points)}`,
      },
    )
  if (warnBytes === undefined || projectedBytes <= warnBytes) return undefined
  const end = maxBytes === undefined ? '' : `. Backups stop at ${formatConfigSize(maxBytes)}`
  return `${usageText}, and about ${formatConfigSize(projectedBytes)} with this backup: more than ${formatConfigSize(warnBytes)}${end}`
}

/**
 * Estimates the stored size of a new backup from the last backup of the same kind, or else from the source's largest
 * backup.
 */
function estimateStoredBytes(sourcePoints: readonly PointSummary[], kind: PointKind): number | undefined {
  const last = sourcePoints.filter((point) => point.kind === kind).sort(newestFirst)[0]
  return (
    last?.storedBytes ??
    (sourcePoints.length > 0 ? Math.max(...sourcePoints.map(({ storedBytes }) => storedBytes)) : undefined)
  )
}

function describeBlockedPruning(points: readonly PointSummary[]): string {
  const sources = [...new Set(points.map(({ source }) => source))]
  const unhealthy = sources.filter(
    (source) => findUnclearedFailures(points.filter((point) => point.source === source)).length > 0,
  )
  if (unhealthy.length === 0) return ''
  return `. Nothing of ${unhealthy.join(', ')} is deleted until a newer recovery point passes verification: holdfast verify ${unhealthy[0]}`
}
