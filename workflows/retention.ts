/** The workflow that prunes recovery points, host snapshots and WAL, and moves recovery points to other storage classes. */
import { type ActivityInterfaceFor, isCancellation, proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { RetentionActivities } from '../activities/retention/retention.ts'
import type { RetentionInput } from '../src/contract/inputs.ts'
import type { PruneSummary, RetentionReport } from '../src/contract/results.ts'
import type { LogPrunePlan } from '../src/core/log-segments.ts'
import { isRetentionDegraded } from '../src/core/retention.ts'
import { workflowFailure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { writeAuditRecord } from './lib/audit.ts'
import { createProgressReporter, withFailureOutcome, type ProgressReporter } from './lib/run.ts'

const { listSources, planRetention } = proxyActivities<RetentionActivities>(CONTROL_OPTIONS)
const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Applies the retention rules to one or all sources. Builds a plan first, and deletes no recovery point that the plan does not list.
 * Returns one report per source.
 */
export async function retention(given: RetentionInput): Promise<RetentionReport[]> {
  const input = parseInput('retention', given)
  const view = createProgressReporter({ ...(input.source && { source: input.source }) })
  return withFailureOutcome(view, async () => {
    const reports: RetentionReport[] = []
    const failures: unknown[] = []
    for (const source of input.source ? [input.source] : await listSources()) {
      view.step(source, 'running')
      try {
        const report = await pruneSource(view, source, input)
        const left = report.locked.length + report.held.length + (report.needed?.length ?? 0)
        const deletedText = `${report.delete.length - left} ${input.dryRun ? 'would go' : 'deleted'}`
        const keptText = left > 0 ? `, ${left} kept: locked, on hold or needed` : ''
        const more = [describeMoves(report), describePrunedWal(report, input.dryRun), describePrunedArchives(report, input.dryRun)].join('')
        view.step(source, 'done', `${deletedText}, ${report.keep.length} kept${keptText}${more}`)
        reports.push(report)
      } catch (error) {
        view.step(source, 'failed', rootFailure(error).message)
        if (isCancellation(error)) throw error
        failures.push(error)
      }
    }
    // A busy or broken source does not stop the other sources, but the run still fails.
    if (failures.length > 0) throw failures[0]
    view.outcome(reports.some(isRetentionDegraded) ? 'degraded' : 'success')
    return reports
  })
}

function describeMoves({ move = [], moved }: RetentionReport): string {
  if (move.length === 0) return ''
  const locked = moved && moved.locked > 0 ? `, ${moved.locked} objects still locked` : ''
  const unlike = moved?.unlike ? `, ${moved.unlike.objects} objects not moved: ${moved.unlike.first}` : ''
  return `; ${move.length} ${moved ? `moved (${moved.objects} objects)` : 'would move'} to another storage class${locked}${unlike}`
}

function describePrunedWal({ archive }: RetentionReport, dryRun: boolean): string {
  if (!archive) return ''
  if (archive.left !== undefined) return `; no WAL: ${archive.left}`
  return `; ${archive.segments} WAL segments ${dryRun ? 'would be deleted' : 'deleted'}`
}

function pruneSource(view: ProgressReporter, source: string, { repository, dryRun }: RetentionInput): Promise<RetentionReport> {
  return withLocks([`points/${source}`], { work: 'retention', wait: false, what: `retention of ${source}` }, async () => {
    const plan = await planRetention({ source, ...(repository !== undefined && { repository }) })
    if (!hasWork(plan, dryRun)) return plan
    const { host } = await resolveSource({ source, repositoryOnly: true })
    const remember = async (report: object) => {
      const missing = await writeAuditRecord(view, { workflow: 'retention', source }, 'success', report)
      if (missing !== undefined)
        throw workflowFailure('STORE_UNREACHABLE', `Cannot record what was deleted from ${source}: ${missing}`, { object: source })
    }
    const at = { source, ...(plan.repository !== undefined && { repository: plan.repository }) }
    const pruning: PruneContext = {
      at,
      dryRun,
      plan,
      activities: proxyActivities<RetentionActivities>(dataOptions(host, 'retention')),
      remember,
    }
    const report = await deletePlanned(pruning)
    const moved = await movePlanned(pruning)
    const snapshots = await expireSnapshots(pruning)
    // WAL is pruned last, so that only the remaining recovery points protect it.
    const survivorIds = [...report.locked, ...report.held, ...(report.needed ?? []).map(({ id }) => id)]
    const prunedIds = report.delete.map(({ id }) => id).filter((id) => !survivorIds.includes(id))
    const logs = await pruneWalArchives(pruning, dryRun ? prunedIds : [])
    return { ...report, ...moved, ...snapshots, ...logs, ...(await expireArchive(pruning, prunedIds)) }
  })
}

function hasWork({ pitrWindow, keepSnapshots, keepLogs = [], move = [], delete: gone }: RetentionReport, dryRun: boolean): boolean {
  return pitrWindow !== undefined || keepSnapshots !== undefined || keepLogs.length > 0 || (!dryRun && gone.length + move.length > 0)
}

async function deletePlanned({ at: { source }, dryRun, plan, activities, remember }: PruneContext): Promise<RetentionReport> {
  if (dryRun || plan.delete.length === 0) return plan
  const report = await activities.deletePoints.executeWithOptions({ summary: `${plan.delete.length} recovery points of ${source}` }, [plan])
  await remember(report)
  return report
}

async function movePlanned({
  at,
  dryRun,
  plan: { move = [] },
  activities,
  remember,
}: PruneContext): Promise<Pick<RetentionReport, 'moved'>> {
  if (dryRun || move.length === 0) return {}
  const summary = `${move.length} recovery points of ${at.source} to other storage classes`
  const moved = await activities.movePoints.executeWithOptions({ summary }, [{ ...at, move }])
  if (moved.objects > 0) await remember({ ...at, move, moved })
  return { moved }
}

async function expireSnapshots(pruning: PruneContext): Promise<Pick<RetentionReport, 'snapshots'>> {
  const { at, dryRun, plan, activities, remember } = pruning
  const { source } = at
  const { keepSnapshots: keep } = plan
  if (keep === undefined) return {}
  const summary = `snapshots on the nodes of ${source}, older than ${keep}`
  const snapshots = await activities.expireSnapshots.executeWithOptions({ summary }, [{ source, keep, dryRun }])
  if (!dryRun && snapshots.removed > 0) await remember({ source, snapshots })
  return { snapshots }
}

async function expireArchive(pruning: PruneContext, leaving: string[]): Promise<Pick<RetentionReport, 'archive'>> {
  const { at, dryRun, plan, activities, remember } = pruning
  const { source } = at
  if (plan.pitrWindow === undefined) return {}
  const summary = `WAL of ${source} before the last ${plan.pitrWindow}`
  const archive = await activities.expireArchive.executeWithOptions({ summary }, [{ source, leaving, dryRun }])
  if (!dryRun && archive.segments > 0) await remember({ source, archive })
  return { archive }
}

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
 * Prunes each `holdfast wal push` archive. Planning is a separate activity, so the recorded numbers are unaffected by retries of the
 * deletion.
 */
async function pruneWalArchives(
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
function describePrunedArchives({ logs = [] }: RetentionReport, dryRun: boolean): string {
  return logs
    .map(({ archive, segments, left, locked }) => {
      if (left !== undefined) return `; none of ${archive}: ${left}`
      if (locked !== undefined) return `; ${archive} only up to ${locked}, which is locked`
      return `; ${segments} segments of ${archive} ${dryRun ? 'would be deleted' : 'deleted'}`
    })
    .join('')
}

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
