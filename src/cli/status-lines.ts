/** Formats the state of sources, replicas and repositories for the terminal. */
import { sizeText } from '../core/duration.ts'
import { bytes, span } from '../core/readable.ts'
import type { RepositoryFill } from '../core/repository-fill.ts'
import { headlineOf, titleOf } from '../state/health.ts'
import { missedText } from '../state/objectives.ts'
import type { Overview, SourceOverview } from '../state/overview.ts'
import type { SourceStats } from '../state/source-stats.ts'
import type { SourceStatus } from '../state/source-status.ts'
import { columns } from './output.ts'

/** Formats a table with the health and the newest recovery point of each source. */
export function statusLines(sources: readonly SourceOverview[]): string[] {
  const rows = sources.map((s) => [
    s.source,
    s.health === 'recoverable' ? s.health : s.health.toUpperCase(),
    ...(s.isUnknown
      ? ['?', '?', '?', '?', '?']
      : [
          String(s.points),
          s.newest ?? '-',
          s.ageHours === undefined ? '-' : `${s.ageHours.toFixed(1)} h`,
          s.newestGood ?? 'NONE',
          s.fresh === undefined ? '-' : s.fresh ? 'yes' : 'STALE',
        ]),
  ])
  return columns([['source', 'health', 'points', 'newest', 'age', 'newest verified', 'fresh'], ...rows])
}

/** Each reason of the verdict with its next command, and then the verdict in one sentence. */
export function verdictLines(overview: Overview): string[] {
  const lines = overview.reasons.flatMap((reason) => [
    `${reason.health.toUpperCase()} ${titleOf(reason)}${reason.detail === undefined ? '' : `: ${reason.detail}`}`,
    `  next: ${reason.command}`,
  ])
  return [...lines, headlineOf(overview)]
}

/** Formats the potential data loss and restore time next to the objectives. Returns no lines for a source without objectives. */
export function objectiveLines(status: SourceStatus): string[] {
  const { source, lossSeconds, restoreSeconds, rpoSeconds, rtoSeconds } = status
  const value = (seconds: number | undefined) => (seconds === undefined ? 'unknown' : span(seconds))
  const said = [
    rpoSeconds !== undefined && `would lose at most ${value(lossSeconds)} (objective: ${span(rpoSeconds)})`,
    rtoSeconds !== undefined && `a restore takes ${value(restoreSeconds)} (objective: ${span(rtoSeconds)})`,
  ].filter((text) => text !== false)
  return said.length === 0 ? [] : [`${missedText(status) === undefined ? '' : 'OBJECTIVE MISSED '}${source}: ${said.join(', ')}`]
}

/** Formats the usage and limits of a repository, with a prefix if a limit is exceeded. */
export function fillLine({ repository, usedBytes, warnBytes, capBytes, state }: RepositoryFill): string {
  const loud = { ok: '', warn: 'FILLING ', full: 'FULL ' }[state]
  const limits = [
    warnBytes !== undefined && `warning above ${sizeText(warnBytes)}`,
    capBytes !== undefined && `backups stop at ${sizeText(capBytes)}`,
  ]
  return `${loud}repository ${repository}: ${[`${sizeText(usedBytes)} of recovery points`, ...limits.filter((text) => text !== false)].join(', ')}`
}

/** Formats the point-in-time recovery windows of a source and the gaps in its WAL. */
export function windowLines({ source, window, windowProblem }: SourceStatus): string[] {
  if (windowProblem) return [`window of ${source}: UNKNOWN: ${windowProblem}`]
  if (!window) return []
  const { windows, gaps } = window
  if (windows.length === 0) return [`window of ${source}: NONE: there is no backup with its WAL`]
  return [
    ...windows
      .filter(({ alone }) => alone)
      .map(({ from }) => `only the moment ${from.time} (${from.lsn}) of ${source}, from ${from.label}: the WAL after it has expired`),
    ...windows
      .filter(({ alone }) => !alone)
      .map(
        ({ timeline, from, to }) =>
          `window of ${source}: ${from.time} (${from.lsn}) to ${to.time} (${to.lsn}), timeline ${timeline}, from ${from.label}`,
      ),
    ...gaps
      .filter(({ expired }) => !expired)
      .map(
        ({ timeline, missing, counts = 'WAL segments', afterWal, beforeWal }) =>
          `  GAP on timeline ${timeline}: ${missing} ${counts} between ${afterWal} and ${beforeWal} are missing: nothing in between can be recovered`,
      ),
  ]
}

/** Formats one line per replica repository of a source. */
export function copiesLines({ source, copies = [] }: Pick<SourceOverview, 'source' | 'copies'>): string[] {
  return copies.map(({ repository, points, newest, ageHours = 0 }) =>
    newest
      ? `copies of ${source} in ${repository}: ${points}, the newest ${newest}, ${ageHours.toFixed(1)} h old`
      : `copies of ${source} in ${repository}: NONE`,
  )
}

/** Formats the output of `holdfast stats`. */
export function statsLines(source: string, stats: SourceStats): string[] {
  const kinds = Object.entries(stats.by_type).map(([kind, count]) => `${count} ${kind}`)
  return [
    ...columns([
      ['source', 'points', 'size', 'stored', 'oldest', 'newest', 'verified', 'unverified'],
      [
        source,
        String(stats.total_backups),
        bytes(stats.total_size_bytes),
        bytes(stats.total_stored_bytes),
        stats.oldest_backup ?? '-',
        stats.newest_backup ?? '-',
        String(stats.verified_count),
        String(stats.unverified_count),
      ],
    ]),
    ...(kinds.length > 0 ? [`by kind: ${kinds.join(', ')}`] : []),
    ...stats.alerts.map((alert) => `ALERT ${alert}`),
  ]
}
