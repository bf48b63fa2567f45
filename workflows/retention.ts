/**
 * The workflow that prunes recovery points, host snapshots and WAL, and moves recovery points to other storage classes.
 */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { plural } from '../src/core/format.ts'
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { PruneSummary, RetentionReport } from '../src/contract/results.ts'
import {
  addBatch,
  countDeleted,
  countEntries,
  RETENTION_SAMPLE_SIZE,
  sampleReport,
  toDeletionRecord,
} from '../src/contract/retention-report.ts'
import { isRetentionDegraded } from '../src/core/retention/retention-policy.ts'
import { control, type DataWorker, dataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { getStartedBy, writeAuditRecord } from './lib/audit.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { workflowFailure } from './lib/failure.ts'
import { withLocks } from './lib/with-locks.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'
import type { WalPruneReport } from '../src/core/wal/wal-retention.ts'

/**
 * The number of entries that the reports of all sources share in each list, which keeps the result below Temporal's
 * limit of 2 MB.
 */
const MAX_LISTED_PER_RUN = 2000
/**
 * The size of the history, in bytes, above which a run leaves further batches to the next one. Temporal ends a run at
 * 50 MB.
 */
const MAX_HISTORY_BYTES = 20e6

/**
 * Applies the retention rules to one or all sources. Deletes in batches, and only the recovery points that the plan of
 * the batch lists. Returns one report per source. Writes an audit record for each deletion instead of one for the run.
 */
export const retention = defineWorkflow('retention', {
  isAudited: false,
  async execute(input, run) {
    const reports: RetentionReport[] = []
    const failures: unknown[] = []
    const sources = input.source ? [input.source] : await control.listSources()
    const sampleSize = Math.min(RETENTION_SAMPLE_SIZE, Math.ceil(MAX_LISTED_PER_RUN / sources.length))
    for (const source of sources) {
      const prune = () =>
        withLocks(
          run,
          { resources: [`points/${source}`], operation: 'retention', description: `retention of ${source}` },
          () => pruneSource(run, source, input),
        )
      try {
        const report = await run.step(['named', source], prune, {
          describe: (report) => describeReport(report, input.dryRun),
        })
        run.degradeIf(isRetentionDegraded(report))
        reports.push(sampleReport(report, sampleSize))
      } catch (error) {
        if (isCancellation(error)) throw error
        failures.push(error)
      }
    }
    // A busy or broken source does not stop the other sources, but the run still fails.
    if (failures.length > 0) throw failures[0]
    return reports
  },
})

/**
 * Plans and applies the retention rules of one source. Each step writes its audit record before the next step starts.
 */
async function pruneSource(run: Run, source: string, input: ParsedInput<'retention'>): Promise<RetentionReport> {
  const { dryRun, acceptGap, requestedBy = getStartedBy(), reason } = input
  if (acceptGap && !dryRun)
    await control.acceptGap({ source, repository: input.repository, actor: requestedBy ?? 'unknown' })
  const plan = await control.planRetention({ source, repository: input.repository, dryRun })
  const { repository, ownRepository, pruneHost, pitrWindow, keepSnapshots, walRetention = [], transitions = [] } = plan
  const pruner = pruneHost === undefined ? undefined : dataWorker(pruneHost, 'retention')
  if (!dryRun) await pruner?.removeLeftovers({ source, repository }, source)
  const prunesEngineData = pitrWindow !== undefined || keepSnapshots !== undefined || walRetention.length > 0
  if (!prunesEngineData && (dryRun || plan.delete.length + transitions.length === 0)) return plan
  const { worker: sourceWorker } = await findRepositoryWorker(source, 'retention')
  const worker = pruner ?? sourceWorker
  const record = async (report: object) => {
    const problem = await writeAuditRecord(
      run,
      { workflow: 'retention', source, requestedBy, reason },
      'success',
      report,
    )
    if (problem !== undefined)
      throw workflowFailure('STORE_UNREACHABLE', `Cannot record what was deleted from ${source}: ${problem}`, {
        object: source,
      })
  }

  const report = dryRun ? plan : await deleteInBatches(worker, plan, record)

  if (!dryRun && transitions.length > 0) {
    const hasMore = plan.unlisted?.transitions !== undefined || undefined
    report.transitioned = await worker.movePoints(
      { source, repository, ownRepository, transitions, hasMore },
      `${countEntries(plan, 'transitions')} recovery points of ${source} to other storage classes`,
    )
    if (report.transitioned.objects > 0)
      await record({ source, repository, transitions, transitioned: report.transitioned })
  }

  if (keepSnapshots !== undefined) {
    const summary = `snapshots on the nodes of ${source}, older than ${keepSnapshots}`
    report.snapshots = await sourceWorker.expireSnapshots({ source, keep: keepSnapshots, dryRun }, summary)
    if (!dryRun && report.snapshots.removed > 0) await record({ source, snapshots: report.snapshots })
  }

  // WAL is pruned last, so that only the remaining recovery points protect it.
  const prunedIds = listDeleted(sampleReport(report)).map(({ id }) => id)
  const hasMore = (dryRun && plan.unlisted?.delete !== undefined) || undefined
  const logs: WalPruneReport[] = []
  for (const { archive, keep } of walRetention) {
    const request = { source, repository, archive, keep }
    // Planning is a separate activity, so the recorded numbers are unaffected by retries of the deletion.
    const log = await worker.planWalPruning(
      { ...request, prunedIds: dryRun ? prunedIds : [], hasMore },
      `WAL of ${archive} older than ${keep}`,
    )
    if (!dryRun && log.last !== undefined) {
      Object.assign(
        log,
        await worker.deleteWal({ ...request, ownRepository, last: log.last }, `${log.segments} segments of ${archive}`),
      )
      await record({ source, repository, log })
    }
    logs.push(log)
  }

  if (pitrWindow !== undefined) {
    report.archive = await worker.expireArchive(
      { source, repository, ownRepository, prunedIds, hasMore, dryRun },
      `WAL of ${source} older than ${pitrWindow}`,
    )
    if (!dryRun && report.archive.segments > 0) await record({ source, repository, archive: report.archive })
  }
  return { ...report, walArchives: unlessEmpty(logs) }
}

/**
 * Deletes the recovery points of a plan, and plans and deletes the following batches. Writes one audit record for each
 * batch.
 */
async function deleteInBatches(
  worker: DataWorker,
  plan: RetentionReport,
  record: (report: object) => Promise<void>,
): Promise<RetentionReport> {
  const { source, repository } = plan
  const deleteBatch = async (batch: RetentionReport) => {
    if (batch.delete.length === 0) return batch
    const done = await worker.deletePoints(batch, `${batch.delete.length} recovery points of ${source}`)
    await record(toDeletionRecord(done))
    return done
  }
  let report = await deleteBatch(plan)
  while (report.postponed && workflowInfo().historySize < MAX_HISTORY_BYTES)
    report = addBatch(
      report,
      await deleteBatch(await control.planRetention({ source, repository, after: report.postponed.after })),
    )
  return report
}

/**
 * Lists the recovery points that a retention run deleted. Omits planned deletions that were skipped because the
 * recovery point was locked, on hold or needed by another backup.
 */
function listDeleted({
  delete: planned,
  locked,
  held,
  withDependents = [],
}: RetentionReport): RetentionReport['delete'] {
  const skippedIds = new Set([...locked, ...held, ...withDependents.map(({ id }) => id)])
  return planned.filter(({ id }) => !skippedIds.has(id))
}

/** Summarizes the report of one source for the progress display. */
function describeReport(report: RetentionReport, dryRun: boolean): string {
  const { postponed, transitioned, archive, walArchives = [] } = report
  const deleted = dryRun ? 'would be deleted' : 'deleted'
  const count = countDeleted(report)
  const skipped = countEntries(report, 'delete') - count
  const transitions = countEntries(report, 'transitions')
  const parts = [
    `${count} ${deleted}, ${countEntries(report, 'keep')} kept${skipped > 0 ? `, ${skipped} kept: locked, on hold or needed` : ''}`,
  ]
  if (postponed) parts.push(`${postponed.count} left for the next run`)
  if (transitions > 0) {
    const locked = transitioned?.locked ? `, ${transitioned.locked} objects still locked` : ''
    const mismatched = transitioned?.mismatched
    const mismatchNote = mismatched ? `, ${mismatched.objects} objects not moved: ${mismatched.first}` : ''
    parts.push(
      `${transitions} ${transitioned ? `moved (${transitioned.objects} objects)` : 'would move'} to another storage class${locked}${mismatchNote}`,
    )
  }
  if (archive)
    parts.push(
      archive.skipReason === undefined
        ? `${plural(archive.segments, 'WAL segment')} ${deleted}`
        : `no WAL pruned: ${archive.skipReason}`,
    )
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
    const segments = walArchives.reduce(
      (sum, log) => sum + (log.locked === undefined ? log.segments : 0),
      archive?.segments ?? 0,
    )
    const unlisted = countDeleted(report) - recoveryPoints.length
    return countDeleted(report) + segments > 0
      ? [{ repository, recoveryPoints, unlisted: unlisted || undefined, segments }]
      : []
  })
}
