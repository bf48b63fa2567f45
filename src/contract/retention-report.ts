/**
 * Keeps the lists of a retention report short, because the report passes through Temporal and a repository can have any
 * size.
 */
import type { RetentionReport } from './results.ts'

/** The number of recovery points that one activity deletes, and that one audit record names. */
export const DELETION_BATCH_SIZE = 1000
/** The number of entries that a report has in each of its lists. */
export const RETENTION_SAMPLE_SIZE = 100

const LISTS = [
  'keep',
  'delete',
  'locked',
  'held',
  'failed',
  'withDependents',
  'transitions',
  'skippedTransitions',
] as const
/** The name of a list of recovery points in a retention report. */
export type RetentionList = keyof NonNullable<RetentionReport['unlisted']>

/** Returns the length of a list, including the entries that the report leaves out. */
export const countEntries = (report: RetentionReport, list: RetentionList): number =>
  (report[list]?.length ?? 0) + (report.unlisted?.[list] ?? 0)

/** Returns the number of recovery points that were deleted, or that a dry run would delete. */
export const countDeleted = (report: RetentionReport): number =>
  countEntries(report, 'delete') -
  countEntries(report, 'locked') -
  countEntries(report, 'held') -
  countEntries(report, 'withDependents')

/**
 * Returns the report with the first `size` entries of each list. `unlisted` counts the others.
 *
 * @param deleteSize - The limit of the list `delete`, which is a batch of work in the plan of a real run.
 */
export function sampleReport(
  report: RetentionReport,
  size = RETENTION_SAMPLE_SIZE,
  deleteSize = size,
): RetentionReport {
  const sample = { ...report }
  for (const list of LISTS) {
    const limit = list === 'delete' ? deleteSize : size
    if ((report[list]?.length ?? 0) <= limit) continue
    Object.assign(sample, { [list]: report[list]?.slice(0, limit) })
    sample.unlisted = { ...sample.unlisted, [list]: countEntries(report, list) - limit }
  }
  return sample
}

/**
 * Returns the report with the outcome of a further batch of deletions. The lists of both must be complete, apart from
 * `keep`.
 */
export function addBatch(report: RetentionReport, batch: RetentionReport): RetentionReport {
  const withDependents = [...(report.withDependents ?? []), ...(batch.withDependents ?? [])]
  return {
    ...report,
    keep: [...report.keep, ...batch.keep],
    delete: [...report.delete, ...batch.delete],
    locked: [...report.locked, ...batch.locked],
    held: [...report.held, ...batch.held],
    withDependents: withDependents.length > 0 ? withDependents : undefined,
    postponed: batch.postponed,
  }
}

/**
 * Returns the audit record of a batch: the deleted recovery points with the reasons, and which of those deletions were
 * refused. The kept recovery points are only counted, because their list would be most of the audit log.
 */
export function toDeletionRecord(report: RetentionReport) {
  const { source, repository, locked, held, withDependents } = report
  return { source, repository, delete: report.delete, locked, held, withDependents, kept: countEntries(report, 'keep') }
}
