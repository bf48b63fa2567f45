/** The workflow that prunes recovery points, host snapshots and WAL, and moves recovery points to other storage classes. */
import { isCancellation } from '@temporalio/workflow'
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { PruneSummary, RetentionReport } from '../src/contract/results.ts'
import { isRetentionDegraded } from '../src/core/retention-policy.ts'
import { control, dataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { getStartedBy, writeAuditRecord } from './lib/audit.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { workflowFailure } from './lib/failure.ts'
import { withLocks } from './lib/with-locks.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'
import type { WalPruneReport } from '../src/core/wal-retention.ts'

/**
 * Applies the retention rules to one or all sources. Builds a plan first, and deletes no recovery point that the plan does not list.
 * Returns one report per source. Writes an audit record for each deletion instead of one for the run.
 */
export const retention = defineWorkflow('retention', {
  isAudited: false,
  async execute(input, run) {
    const reports: RetentionReport[] = []
    const failures: unknown[] = []
    for (const source of input.source ? [input.source] : await control.listSources()) {
      const prune = () =>
        withLocks(run, { resources: [`points/${source}`], operation: 'retention', description: `retention of ${source}` }, () =>
          pruneSource(run, source, input),
        )
      try {
        reports.push(await run.step(['named', source], prune, { describe: (report) => describeReport(report, input.dryRun) }))
      } catch (error) {
        if (isCancellation(error)) throw error
        failures.push(error)
      }
    }
    // A busy or broken source does not stop the other sources, but the run still fails.
    if (failures.length > 0) throw failures[0]
    run.degradeIf(reports.some(isRetentionDegraded))
    return reports
  },
})

/** Plans and applies the retention rules of one source. Each step writes its audit record before the next step starts. */
async function pruneSource(run: Run, source: string, input: ParsedInput<'retention'>): Promise<RetentionReport> {
  const { dryRun, acceptGap } = input
  if (acceptGap && !dryRun) await control.acceptGap({ source, repository: input.repository, actor: getStartedBy() ?? 'unknown' })
  const plan = await control.planRetention({ source, repository: input.repository, dryRun })
  const { repository, ownRepository, pruneHost, pitrWindow, keepSnapshots, walRetention = [], transitions = [] } = plan
  const pruner = pruneHost === undefined ? undefined : dataWorker(pruneHost, 'retention')
  if (!dryRun) await pruner?.removeLeftovers({ source, repository }, source)
  const prunesEngineData = pitrWindow !== undefined || keepSnapshots !== undefined || walRetention.length > 0
  if (!prunesEngineData && (dryRun || plan.delete.length + transitions.length === 0)) return plan
  const { worker: sourceWorker } = await findRepositoryWorker(source, 'retention')
  const worker = pruner ?? sourceWorker
  const record = async (report: object) => {
    const problem = await writeAuditRecord(run, { workflow: 'retention', source }, 'success', report)
    if (problem !== undefined)
      throw workflowFailure('STORE_UNREACHABLE', `Cannot record what was deleted from ${source}: ${problem}`, { object: source })
  }

  let report = plan
  if (!dryRun && plan.delete.length > 0) {
    report = await worker.deletePoints(plan, `${plan.delete.length} recovery points of ${source}`)
    await record(report)
  }

  if (!dryRun && transitions.length > 0) {
    report.transitioned = await worker.movePoints(
      { source, repository, ownRepository, transitions },
      `${transitions.length} recovery points of ${source} to other storage classes`,
    )
    if (report.transitioned.objects > 0) await record({ source, repository, transitions, transitioned: report.transitioned })
  }

  if (keepSnapshots !== undefined) {
    const summary = `snapshots on the nodes of ${source}, older than ${keepSnapshots}`
    report.snapshots = await sourceWorker.expireSnapshots({ source, keep: keepSnapshots, dryRun }, summary)
    if (!dryRun && report.snapshots.removed > 0) await record({ source, snapshots: report.snapshots })
  }

  // WAL is pruned last, so that only the remaining recovery points protect it.
  const prunedIds = listDeleted(report).map(({ id }) => id)
  const logs: WalPruneReport[] = []
  for (const { archive, keep } of walRetention) {
    const request = { source, repository, archive, keep }
    // Planning is a separate activity, so the recorded numbers are unaffected by retries of the deletion.
    const log = await worker.planWalPruning({ ...request, prunedIds: dryRun ? prunedIds : [] }, `WAL of ${archive} older than ${keep}`)
    if (!dryRun && log.last !== undefined) {
      Object.assign(log, await worker.deleteWal({ ...request, ownRepository, last: log.last }, `${log.segments} segments of ${archive}`))
      await record({ source, repository, log })
    }
    logs.push(log)
  }

  if (pitrWindow !== undefined) {
    report.archive = await worker.expireArchive(
      { source, repository, ownRepository, prunedIds, dryRun },
      `WAL of ${source} older than ${pitrWindow}`,
    )
    if (!dryRun && report.archive.segments > 0) await record({ source, repository, archive: report.archive })
  }
  return { ...report, walArchives: unlessEmpty(logs) }
}

/**
 * Lists the recovery points that a retention run deleted. Omits planned deletions that were skipped because the recovery point was locked,
 * on hold or needed by another backup.
 */
function listDeleted({ delete: planned, locked, held, withDependents = [] }: RetentionReport): RetentionReport['delete'] {
  const skippedIds = new Set([...locked, ...held, ...withDependents.map(({ id }) => id)])
  return planned.filter(({ id }) => !skippedIds.has(id))
}

/** Summarizes the report of one source for the progress display. */
function describeReport(report: RetentionReport, dryRun: boolean): string {
  const { keep, transitions = [], transitioned, archive, walArchives = [] } = report
  const deleted = dryRun ? 'would be deleted' : 'deleted'
  const count = listDeleted(report).length
  const skipped = report.delete.length - count
  const parts = [`${count} ${deleted}, ${keep.length} kept${skipped > 0 ? `, ${skipped} kept: locked, on hold or needed` : ''}`]
  if (transitions.length > 0) {
    const locked = transitioned?.locked ? `, ${transitioned.locked} objects still locked` : ''
    const mismatched = transitioned?.mismatched
    const mismatchNote = mismatched ? `, ${mismatched.objects} objects not moved: ${mismatched.first}` : ''
    parts.push(
      `${transitions.length} ${transitioned ? `moved (${transitioned.objects} objects)` : 'would move'} to another storage class${locked}${mismatchNote}`,
    )
  }
  if (archive)
    parts.push(archive.skipReason === undefined ? `${archive.segments} WAL segments ${deleted}` : `no WAL pruned: ${archive.skipReason}`)
  for (const log of walArchives) {
    if (log.skipReason !== undefined) parts.push(`${log.archive} not pruned: ${log.skipReason}`)
    else if (log.locked !== undefined) parts.push(`${log.archive} pruned only up to ${log.locked}, which is locked`)
    else parts.push(`${log.segments} segments of ${log.archive} ${deleted}`)
  }
  return parts.join('; ')
}

/** Summarizes retention reports for a parent workflow. */
export function listPruned(reports: readonly RetentionReport[]): PruneSummary[] {
  return reports.flatMap((report) => {
    const { repository, archive, walArchives = [] } = report
    const recoveryPoints = listDeleted(report).map(({ id, reason }) => ({ id, reason }))
    // If an object lock stopped the deletion of WAL, the number of deleted segments is unknown.
    const segments = walArchives.reduce((sum, log) => sum + (log.locked === undefined ? log.segments : 0), archive?.segments ?? 0)
    return recoveryPoints.length + segments > 0 ? [{ repository, recoveryPoints, segments }] : []
  })
}
