/** What retention kept and took away, in lines. */
import type { PruneSummary, RetentionReport } from '../contract/results.ts'
import type { LogPrunePlan } from '../core/log-expiry.ts'
import { formatBytes, plural } from '../core/readable.ts'

export function formatRetentionReport(report: RetentionReport, dryRun: boolean): string[] {
  return [
    `${report.source}${report.repository ? ` in ${report.repository}` : ''}: ${report.keep.length} kept, ${report.delete.length} ${dryRun ? 'would be deleted' : 'deleted'}`,
    ...(report.failed ?? []).map(
      (id) =>
        `  FAILED ${id}  its verification: nothing is deleted until a newer one passes: holdfast backup ${report.source} --verify full`,
    ),
    ...report.keep.map(({ id, reasons }) => `  keep   ${id}  ${reasons.join(', ')}`),
    ...report.delete.map(({ id, reason }) => `  delete ${id}  ${reason}`),
    ...report.locked.map((id) => `  locked ${id}`),
    ...report.held.map((id) => `  held   ${id}`),
    ...(report.needed ?? []).map(
      ({ id, by }) => `  needed ${id}  by ${by.join(', ')}, which Holdfast did not take. To delete one: pgbackrest expire --set=…`,
    ),
    ...(report.move ?? []).map(({ id, storageClass }) => `  ${dryRun ? 'move  ' : 'moved '} ${id}  to ${storageClass}`),
    ...(report.stay ?? []).map(({ id, why }) => `  stays  ${id}  not moved to the archive storage class: ${why}`),
    ...(report.moved ? formatMovedObjects(report.moved) : []),
    ...(report.archive ? [formatWalPruning(report.archive, dryRun)] : []),
    ...(report.logs ?? []).map((log) => formatLogPruning(log, dryRun)),
  ]
}

/** Returns one line per deleted recovery point, and one for deleted WAL or log segments. */
export function formatPruned(pruned: readonly PruneSummary[] = []): string[] {
  return pruned.flatMap(({ repository, recoveryPoints, segments }) => {
    const place = repository === undefined ? '' : ` in ${repository}`
    const lines = recoveryPoints.map(({ id, reason }) => `Pruned ${id}${place}: ${reason}`)
    return segments > 0 ? [...lines, `Pruned ${plural(segments, 'log segment')}${place}`] : lines
  })
}

function formatMovedObjects({ objects, bytes: size, locked, unlike }: NonNullable<RetentionReport['moved']>): string[] {
  const stay = locked > 0 ? `; ${locked} objects are moved when their lock ends` : ''
  const left = unlike
    ? [`  left   ${unlike.objects} objects that differ from what was stored; verify their recovery points: ${unlike.first}`]
    : []
  return [`  moved  ${objects} objects, ${formatBytes(size)}${stay}`, ...left]
}

function formatWalPruning({ segments, bytes: size, left }: NonNullable<RetentionReport['archive']>, dryRun: boolean): string {
  if (left !== undefined) return `  WAL    nothing deleted: ${left}`
  return `  WAL    ${segments} segments, ${formatBytes(size)}, ${dryRun ? 'would be deleted' : 'deleted'}`
}

function formatLogPruning(log: LogPrunePlan, dryRun: boolean): string {
  const { archive, keep, segments, bytes: size, first, last, needed, left, locked } = log
  if (left !== undefined) return `  log    ${archive}: nothing deleted: ${left}`
  const which = first && last ? `, ${first} to ${last}` : ''
  const stay = needed ? `; ${needed.segments} more are older than ${keep}, but ${needed.by} needs them` : ''
  const gone =
    locked === undefined
      ? `${dryRun ? 'would be deleted unless locked' : 'deleted'}${which}`
      : `LOCKED at ${locked}, so only older ones were deleted`
  return `  log    ${archive}: ${segments} segments, ${formatBytes(size)}, ${gone}${stay}`
}
