/** Formats the state of sources, replicas and repositories for the terminal. */
import { formatNextAttempt } from '../monitoring/status/failed-runs.ts'
import { getWindowStart } from '../core/wal/pitr-plan.ts'
import {
  formatColumns,
  formatBytes,
  formatConfigSize,
  formatDuration,
  formatShortList,
  formatTimeSpan,
  formatTruncatedList,
} from '../core/format.ts'
import type { RepositoryUsage } from '../core/retention/quota.ts'
import type { CatalogListing } from '../repository/catalog/list.ts'
import {
  formatHealthHeadline,
  formatReasonTitle,
  type HealthReason,
  isGroupAlarm,
  type SourceOverview,
  type Overview,
} from '../monitoring/status/health.ts'
import {
  describeMissedObjective,
  formatPotentialLoss,
  type SourceStatus,
} from '../monitoring/status/recovery-objectives.ts'
import type { SourceStats } from '../monitoring/status/growth-stats.ts'
import { describeLostInterval } from '../history/lost-writes.ts'
import { describeUnlinked, formatHistory } from '../monitoring/status/source-history.ts'
import { formatSiteLoss } from '../monitoring/status/site-loss.ts'
import { formatDifferences } from '../contract/warm-standby.ts'
import { formatStandbyStatus } from '../monitoring/status/warm-standbys.ts'
import { formatMonthlyTraffic } from '../core/retention/monthly-traffic.ts'

/**
 * Formats a table with the health, the newest recovery point and the newest verified one of each source. `now` is in
 * epoch milliseconds.
 */
export function formatSourceTable(sources: readonly SourceOverview[], now = Date.now()): string[] {
  const rows = sources.map(
    ({ source, health, isUnknown, points, newest = '-', ageHours, newestVerified = 'NONE', verified, fresh }) => {
      const age = ageHours === undefined ? '-' : formatDuration(ageHours * 3600)
      const verifiedAge = verified && verified.id !== newest ? ` (${formatTimeSpan(verified.at, now)})` : ''
      const freshness = fresh ? 'yes' : 'STALE'
      const figures = [String(points), newest, age, newestVerified + verifiedAge, fresh === undefined ? '-' : freshness]
      return [
        source,
        health === 'recoverable' ? health : health.toUpperCase(),
        ...(isUnknown ? figures.map(() => '?') : figures),
      ]
    },
  )
  return formatColumns([['source', 'health', 'points', 'newest', 'age', 'newest verified', 'fresh'], ...rows])
}

/** Formats the line that names the retired sources. Returns undefined if there are none. */
export const formatRetiredSources = (sources: readonly string[] = []): string | undefined =>
  sources.length > 0 ? `retired (no longer configured, but can be restored): ${sources.join(', ')}` : undefined

/**
 * Formats each health problem with the command that fixes it, followed by a one-sentence summary of the overall health.
 */
export function formatVerdict(overview: Overview): string[] {
  const findCause = ({ run }: HealthReason) =>
    overview.runs.find(({ workflowId, failure }) => workflowId === run && failure)?.failure?.message
  const reasons = overview.reasons
    .filter((reason) => !isGroupAlarm(reason))
    .map((reason) => ({ ...reason, detail: reason.detail ?? findCause(reason) }))

  // An outage makes the runs of many sources wait, and their entries would hide all other problems.
  const groups = Map.groupBy(reasons, (reason) => (reason.run && reason.nextAttemptAt ? reason.code : reason))
  const lines = [...groups.values()].flatMap((group) =>
    group.length > MAX_LISTED_WAITING_RUNS ? formatWaitingRuns(group) : group.flatMap(formatReason),
  )
  return [...lines, formatHealthHeadline(overview)]
}

const MAX_LISTED_WAITING_RUNS = 3

/** Formats the problem of the run that retries first, and only names the others. */
function formatWaitingRuns(reasons: readonly HealthReason[]): string[] {
  const first = reasons.reduce((a, b) => (String(b.nextAttemptAt) < String(a.nextAttemptAt) ? b : a))
  const others = reasons.filter((reason) => reason !== first).map(({ subject = '' }) => subject)
  const names = formatTruncatedList(others, ', ', 5)
  return formatReason(first).toSpliced(-1, 0, `  ${others.length} more runs have failed, and will try again: ${names}`)
}

/** Formats the alarms about the primaries of failover groups, which `formatVerdict` omits. */
export const formatGroupAlarms = ({ reasons }: Overview): string[] => reasons.filter(isGroupAlarm).flatMap(formatReason)

const formatReason = (reason: HealthReason): string[] => [
  `${reason.health.toUpperCase()} ${formatReasonTitle(reason)}${reason.detail === undefined ? '' : `: ${reason.detail}`}`,
  ...(reason.nextAttemptAt ? [`  ${formatNextAttempt(reason)}`] : []),
  `  next: ${reason.command}`,
]

/**
 * Formats the potential data loss and restore time next to the objectives. Returns no lines for a source without
 * objectives.
 */
export function formatObjectives(status: SourceStatus): string[] {
  const { source, restoreSeconds, rpoSeconds, rtoSeconds } = status
  const value = (seconds: number | undefined) => (seconds === undefined ? 'unknown' : formatDuration(seconds))
  const figures = [
    rpoSeconds !== undefined &&
      `would lose at most ${formatPotentialLoss(status)} (objective: ${formatDuration(rpoSeconds)})`,
    rtoSeconds !== undefined && `a restore takes ${value(restoreSeconds)} (objective: ${formatDuration(rtoSeconds)})`,
  ].filter((text) => text !== false)
  if (rtoSeconds !== undefined && status.promotionSeconds !== undefined)
    figures.push(`a promotion about ${value(status.promotionSeconds)}`)
  if (figures.length === 0) return []
  return [`${describeMissedObjective(status) === undefined ? '' : 'OBJECTIVE MISSED '}${source}: ${figures.join(', ')}`]
}

/** Formats the usage and limits of a repository, with a prefix if a limit is exceeded. */
export function formatRepositoryUsage({ repository, usedBytes, warnBytes, maxBytes, state }: RepositoryUsage): string {
  const prefix = { ok: '', warn: 'NEARLY FULL ', full: 'FULL ' }[state]
  const limits = [
    warnBytes !== undefined && `warning above ${formatConfigSize(warnBytes)}`,
    maxBytes !== undefined && `backups stop at ${formatConfigSize(maxBytes)}`,
  ]
  return `${prefix}repository ${repository}: ${[`${formatConfigSize(usedBytes)} of recovery points`, ...limits.filter((text) => text !== false)].join(', ')}`
}

/** Formats the projected size of a repository, for the line below its usage. Returns undefined without a projection. */
export function formatProjection({ repository, projection }: RepositoryUsage): string | undefined {
  if (!projection) return undefined
  const { bytes, exceedsMax, unprojectedSources, monthly } = projection
  return [
    `  projected: about ${formatConfigSize(bytes)} with the present schedules and retention`,
    unprojectedSources.length > 0 ? `, not counting future backups of ${formatShortList(unprojectedSources)}` : '',
    exceedsMax
      ? `\n  WARNING that exceeds the limit. Keep fewer recovery points, or raise repositories.${repository}.limit.max`
      : '',
    monthly ? `\n  traffic: ${formatMonthlyTraffic(monthly)}, without WAL and restores` : '',
  ].join('')
}

/** Formats one line for each source with WAL: how far it can go back, and what a failure would lose. */
export function formatHistories(sources: readonly SourceOverview[]): string[] {
  const formatTime = (time: string) => time.replace(/\.\d+Z$/, 'Z')
  const lines = sources.flatMap((status) => {
    const { source, history, dropped, points } = status
    const loss = dropped ? '' : `; would lose at most ${formatPotentialLoss(status)}`
    return history && points > 0 ? `${source} can go back to ${formatHistory(history, formatTime)}${loss}` : []
  })
  // The line of a server covers its databases.
  for (const { source, history } of sources.filter((status) => status.history?.walSource === undefined))
    for (const interval of history?.lostWrites ?? [])
      lines.push(`LOST WRITES of ${source}: ${describeLostInterval(source, interval, formatTime)}`)
  const advice = Map.groupBy(sources, ({ walSourceAdvice }) => walSourceAdvice)
  for (const [next, unlinked] of advice)
    if (next) lines.push(`HINT ${describeUnlinked(unlinked.map(({ source }) => source))}: ${next}`)
  return lines
}

/** Formats the point-in-time recovery windows of a source and the gaps in its WAL. */
export function formatRecoveryWindows({ source, window, windowProblem }: SourceStatus): string[] {
  const lines = windowProblem ? [`window of ${source}: UNKNOWN: ${windowProblem}`] : []
  if (!window) return lines
  const { windows, gaps } = window
  if (windows.length === 0 && !windowProblem) return [`window of ${source}: NONE: there is no backup with its WAL`]
  for (const { from } of windows.filter(({ isBackupOnly }) => isBackupOnly))
    lines.push(
      `only the moment ${from.time} (${from.lsn}) of ${source}, from ${from.label}: the WAL after it has expired`,
    )
  for (const { timeline, from, to } of windows.filter(({ isBackupOnly }) => !isBackupOnly))
    lines.push(
      `window of ${source}: ${getWindowStart({ from, to })} (${from.lsn}) to ${to.time} (${to.lsn}), timeline ${timeline}, from ${from.label}`,
    )
  for (const { timeline, missing, counts = 'WAL segments', afterWal, beforeWal } of gaps.filter(
    ({ expired }) => !expired,
  )) {
    const gap = `${missing} ${counts} between ${afterWal} and ${beforeWal}`
    lines.push(`  GAP on timeline ${timeline}: ${gap} are missing: nothing in between can be recovered`)
  }
  return lines
}

/** Formats one line per replica repository of a source. */
export function formatReplicas({ source, replicas = [] }: Pick<SourceOverview, 'source' | 'replicas'>): string[] {
  return replicas.map(({ repository, points, newest, ageHours = 0 }) =>
    newest
      ? `replicas of ${source} in ${repository}: ${points}, the newest ${newest}, ${formatDuration(ageHours * 3600)} old`
      : `replicas of ${source} in ${repository}: NONE`,
  )
}

/** Formats the lines of a source's warm standby, if it has one. */
export function formatWarmStandby({ source, warmStandby, reasons }: SourceOverview): string[] {
  if (!warmStandby) return []
  const facts = [warmStandby.state?.recoveryPoint ?? [], formatStandbyStatus(warmStandby, Date.now())].flat()
  // Accepted differences alone cause no reason that would list them.
  const differences = reasons.some(({ code }) => code === 'warmStandbyDiffers')
    ? []
    : formatDifferences(warmStandby.state ?? {})
  return [
    `warm standby of ${source} on ${warmStandby.server}: ${facts.join(', ')}`,
    ...differences.map((line) => `  ${line}`),
  ]
}

/** Formats one line per site and source: whether the source could be restored without that site. */
export function formatSiteLosses(sources: readonly SourceOverview[]): string[] {
  const lines = sources.flatMap(({ source, withoutSite = [] }) =>
    withoutSite.map((outcome) => `without ${outcome.site}: ${source} ${formatSiteLoss(outcome)}`),
  )
  return lines.sort()
}

/** Formats the output of `holdfast point list --stats`. */
export function formatSourceStats(source: string, stats: SourceStats): string[] {
  const kinds = Object.entries(stats.by_type).map(([kind, count]) => `${count} ${kind}`)
  const sizes = [stats.total_size_bytes, stats.total_stored_bytes].map(formatBytes)
  const range = [stats.oldest_backup ?? '-', stats.newest_backup ?? '-']
  const row = [source, stats.total_backups, ...sizes, ...range, stats.verified_count, stats.unverified_count].map(
    String,
  )
  return [
    ...formatColumns([['source', 'points', 'size', 'stored', 'oldest', 'newest', 'verified', 'unverified'], row]),
    ...(kinds.length > 0 ? [`by kind: ${kinds.join(', ')}`] : []),
    ...stats.alerts.map((alert) => `ALERT ${alert}`),
  ]
}

/** Formats one line per repository record that may have been altered or forged, or that needs a newer version. */
export const formatUntrustedRecords = (problems: CatalogListing['problems']): string[] =>
  problems.map(({ key, code, message }) =>
    code === 'UPGRADE_REQUIRED' ? `UPGRADE HOLDFAST: ${message}` : `NOT TRUSTED ${key}: ${code}: ${message}`,
  )
