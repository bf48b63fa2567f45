/** Summarizes retention reports for the result of the workflow that started the retention run. */
import type { PruneSummary, RetentionReport } from '../../src/contract/results.ts'

/** Summarizes retention reports for a parent workflow. Excludes planned recovery points that turned out to be locked, held or needed. */
export function listPruned(reports: readonly RetentionReport[]): PruneSummary[] {
  return reports.flatMap(({ repository, delete: planned, locked, held, needed = [], archive, logs = [] }) => {
    const kept = new Set([...locked, ...held, ...needed.map(({ id }) => id)])
    const recoveryPoints = planned.filter(({ id }) => !kept.has(id)).map(({ id, reason }) => ({ id, reason }))
    // If an object lock stopped the deletion of WAL, the number of deleted segments is unknown.
    const segments = logs.reduce((sum, log) => sum + (log.locked === undefined ? log.segments : 0), archive?.segments ?? 0)
    return recoveryPoints.length + segments > 0 ? [{ ...(repository !== undefined && { repository }), recoveryPoints, segments }] : []
  })
}
