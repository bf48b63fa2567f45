/** Implements `prune`, which applies the retention rules on demand. */
import type { RetentionReport } from '../../contract/results.ts'
import { countDeleted, countEntries, type RetentionList } from '../../contract/retention-report.ts'
import { formatBytes, plural } from '../../core/format.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import type { WalPruneReport } from '../../core/wal/wal-retention.ts'

/** Registers `prune`. */
export function addPruneCommand(program: CliCommand): void {
  program
    .command('prune [source]')
    .description('delete the recovery points and WAL that the retention rules do not keep')
    .option('--dry-run', 'show what would be deleted', false)
    .option('--repository <name>', 'prune the replicas in this repository, by its own rules')
    .startsWorkflow('retention', (reports, { dryRun }) =>
      reports.flatMap((report) => formatRetentionReport(report, dryRun)),
    )
}

/** Formats a retention report: which recovery points of a source are kept or deleted, and how much WAL is pruned. */
export function formatRetentionReport(report: RetentionReport, dryRun: boolean): string[] {
  const formatUnlisted = (list: RetentionList, label: string) => {
    const count = report.unlisted?.[list]
    return count ? [`  ${label.padEnd(6)} and ${count} older ones`] : []
  }
  return [
    `${report.source}${report.repository ? ` in ${report.repository}` : ''}: ${countEntries(report, 'keep')} kept, ${countDeleted(report)} ${dryRun ? 'would be deleted' : 'deleted'}`,
    ...(report.failed ?? []).map(
      (id) =>
        `  FAILED ${id}  verification failed; nothing is deleted until a newer recovery point passes: holdfast backup ${report.source} --verify full`,
    ),
    ...formatUnlisted('failed', 'FAILED'),
    ...(report.suspended ? [`  WAITS  ${report.suspended}`] : []),
    ...report.keep.map(({ id, reasons }) => `  keep   ${id}  ${reasons.join(', ')}`),
    ...formatUnlisted('keep', 'keep'),
    ...report.delete.map(({ id, reason }) => `  delete ${id}  ${reason}`),
    ...formatUnlisted('delete', 'delete'),
    ...(report.postponed
      ? [`  WAITS  ${report.postponed.count} more expired recovery points are left for the next run`]
      : []),
    ...report.locked.map((id) => `  locked ${id}`),
    ...formatUnlisted('locked', 'locked'),
    ...report.held.map((id) => `  held   ${id}`),
    ...formatUnlisted('held', 'held'),
    ...(report.withDependents ?? []).map(
      ({ id, dependents }) =>
        `  needed ${id}  by ${dependents.join(', ')}, which Holdfast did not take. To delete one: pgbackrest expire --set=…`,
    ),
    ...formatUnlisted('withDependents', 'needed'),
    ...(report.transitions ?? []).map(
      ({ id, storageClass }) => `  ${dryRun ? 'move  ' : 'moved '} ${id}  to ${storageClass}`,
    ),
    ...formatUnlisted('transitions', dryRun ? 'move' : 'moved'),
    ...(report.skippedTransitions ?? []).map(
      ({ id, reason }) => `  stays  ${id}  not moved to the archive storage class: ${reason}`,
    ),
    ...formatUnlisted('skippedTransitions', 'stays'),
    ...(report.transitioned ? formatMovedObjects(report.transitioned) : []),
    ...(report.archive ? [formatWalPruning(report.archive, dryRun)] : []),
    ...(report.walArchives ?? []).map((log) => formatLogPruning(log, dryRun)),
  ]
}

function formatMovedObjects({
  objects,
  bytes: size,
  locked,
  mismatched,
}: NonNullable<RetentionReport['transitioned']>): string[] {
  const remaining = locked > 0 ? `; ${locked} objects are moved after their object lock expires` : ''
  const mismatches = mismatched
    ? [
        `  left   ${mismatched.objects} objects that differ from what was stored; verify their recovery points: ${mismatched.first}`,
      ]
    : []
  return [`  moved  ${objects} objects, ${formatBytes(size)}${remaining}`, ...mismatches]
}

function formatWalPruning(
  { segments, bytes: size, skipReason }: NonNullable<RetentionReport['archive']>,
  dryRun: boolean,
): string {
  if (skipReason !== undefined) return `  WAL    nothing deleted: ${skipReason}`
  return `  WAL    ${plural(segments, 'segment')}, ${formatBytes(size)}, ${dryRun ? 'would be deleted' : 'deleted'}`
}

function formatLogPruning(log: WalPruneReport, dryRun: boolean): string {
  const { archive, keep, segments, bytes: size, first, last, needed, skipReason, locked } = log
  if (skipReason !== undefined) return `  WAL    ${archive}: nothing deleted: ${skipReason}`
  const range = first && last ? `, ${first} to ${last}` : ''
  const remaining = needed ? `; ${needed.segments} more are older than ${keep}, but ${needed.by} needs them` : ''
  const outcome =
    locked === undefined
      ? `${dryRun ? 'would be deleted unless locked' : 'deleted'}${range}`
      : `LOCKED at ${locked}, so only older ones were deleted`
  return `  WAL    ${archive}: ${plural(segments, 'segment')}, ${formatBytes(size)}, ${outcome}${remaining}`
}
