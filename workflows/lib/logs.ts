/** Of the logs that engines ship themselves what retention takes away, archive by archive. */
import type { ActivityInterfaceFor } from '@temporalio/workflow'
import type { RetentionActivities } from '../../activities/retention.ts'
import type { RetentionReport } from '../../src/contract/results.ts'
import type { LogPrunePlan } from '../../src/core/log-expiry.ts'

/** The context for pruning one source. Each step writes its audit record with `remember` before the next step starts. */
export interface PruneContext {
  /** With `repository`, that replica repository is pruned. */
  at: { source: string; repository?: string }
  dryRun: boolean
  plan: RetentionReport
  activities: ActivityInterfaceFor<RetentionActivities>
  remember(report: object): Promise<void>
}

/**
 * Prunes each `holdfast wal-push` archive. Planning is a separate activity, so the recorded numbers are unaffected by retries of the
 * deletion.
 */
export async function pruneWalArchives(
  { at, dryRun, plan, activities, remember }: PruneContext,
  prunedIds: string[],
): Promise<Pick<RetentionReport, 'logs'>> {
  const { keepLogs = [] } = plan
  const logs: LogPrunePlan[] = []
  for (const { archive, keep } of keepLogs) {
    const request = { ...at, archive, keep }
    const summary = `log ${archive} of before the last ${keep}`
    let log = await activities.planLog.executeWithOptions({ summary }, [{ ...request, leaving: prunedIds }])
    if (!dryRun && log.last !== undefined) {
      const { segments, last } = log
      const left = await activities.removeLog.executeWithOptions({ summary: `${segments} segments of ${archive}` }, [{ ...request, last }])
      log = { ...log, ...left }
      await remember({ ...at, log })
    }
    logs.push(log)
  }
  return keepLogs.length > 0 ? { logs } : {}
}

/** Summarizes the pruned archives for the progress display. */
export function describePrunedArchives({ logs = [] }: RetentionReport, dryRun: boolean): string {
  return logs
    .map(({ archive, segments, left, locked }) => {
      if (left !== undefined) return `; none of ${archive}: ${left}`
      if (locked !== undefined) return `; ${archive} only up to ${locked}, which is locked`
      return `; ${segments} segments of ${archive} ${dryRun ? 'would be deleted' : 'deleted'}`
    })
    .join('')
}
