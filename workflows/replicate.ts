/** The workflow that replicates recovery points to other repositories. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { ReplicationActivities } from '../activities/replicas/replicate.ts'
import type { ReplicateInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { ReplicationSummary, ReplicationReport } from '../src/contract/results.ts'
import { runChild } from './lib/child.ts'
import { parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { listPruned } from './retention.ts'
import { withAuditRecord, warnIfNotRecorded } from './lib/audit.ts'
import { type ArchivedPoint, retrievePoints } from './lib/retrieve.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

type ReplicationInput = ReturnType<typeof parseInput<'replicate'>>
type ReplicaTargetInfo = Awaited<ReturnType<ReplicationActivities['listReplicaTargets']>>['targets'][number]
type PointToRetrieve = NonNullable<Awaited<ReturnType<ReplicationActivities['planReplication']>>['frozen']>[number]

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const { listReplicaTargets } = proxyActivities<ReplicationActivities>(CONTROL_OPTIONS)

/**
 * Replicates the selected recovery points that each repository lacks, verifies the replicas, and applies that repository's retention rules.
 * The outcome is degraded if only some repositories or recovery points fail.
 */
export async function replicate(given: ReplicateInput): Promise<ReplicationReport & RunCompletion> {
  const input = parseInput('replicate', given)
  const { source } = input
  const view = createProgressReporter({ source, kind: 'copy' })
  return withAuditRecord(view, { workflow: 'replicate', source }, () => replicateToAll(input, view), getReplicationOutcome)
}

const getReplicationOutcome = ({ warnings }: ReplicationReport) => (warnings.length > 0 ? 'degraded' : 'success')

async function replicateToAll({ source, to, retrieve }: ReplicationInput, view: ProgressReporter): Promise<ReplicationReport> {
  const { targets } = await listReplicaTargets({ source, ...(to !== undefined && { to }) })
  const { host } = await resolveSource({ source, repositoryOnly: true })
  const report: ReplicationReport = { source, replicas: [], warnings: [] }
  const failures: unknown[] = []
  const recordFailure = ({ to }: ReplicaTargetInfo, error: unknown) => {
    if (isCancellation(error)) throw error
    const { message } = rootFailure(error)
    view.step(to, 'failed', message)
    report.warnings.push(`${to}: ${message}`)
    failures.push(error)
  }
  const replicateWithLock = async (target: ReplicaTargetInfo, wait: boolean): Promise<PointToRetrieve[]> => {
    const lock = { work: 'copy', wait, what: `replicas of ${source} to ${target.to}` } as const
    try {
      return await withLocks([`replicas/${source}/${target.to}`], lock, () =>
        replicateToTarget({ source, target, host, retrieve }, view, report),
      )
    } catch (error) {
      recordFailure(target, error)
      return []
    }
  }
  const toRetrieve: { target: ReplicaTargetInfo; points: PointToRetrieve[] }[] = []
  for (const target of targets) toRetrieve.push({ target, points: await replicateWithLock(target, false) })
  // If every repository failed, the run fails instead of ending as degraded.
  if (failures.length === targets.length) throw failures[0]
  const later = toRetrieve.filter(({ points }) => points.length > 0)
  if (later.length === 0) return report
  try {
    await retrievePoints(view, listUniquePoints(source, later))
  } catch (error) {
    for (const { target } of later) recordFailure(target, error)
    return report
  }
  for (const { target } of later) {
    const left = await replicateWithLock(target, true)
    if (left.length > 0)
      report.warnings.push(
        `${target.to}: ${left.length} recovery points are in an archive storage class. To retrieve and copy them: holdfast point replicate ${source} --retrieve`,
      )
  }
  return report
}

/** Removes duplicates, because several repositories may lack the same recovery point. */
function listUniquePoints(source: string, toRetrieve: readonly { points: PointToRetrieve[] }[]): ArchivedPoint[] {
  const points = new Map(toRetrieve.flatMap(({ points }) => points.map((point) => [point.id, { source, ...point }])))
  return [...points.values()]
}

interface ReplicationJob {
  source: string
  target: ReplicaTargetInfo
  host: string | undefined
  retrieve: boolean
}

/** Replicates the readable recovery points to one repository. With `retrieve`, returns the recovery points that must be retrieved first. */
async function replicateToTarget(job: ReplicationJob, view: ProgressReporter, report: ReplicationReport): Promise<PointToRetrieve[]> {
  const { source, target, host, retrieve } = job
  const { to } = target
  const route = { source, to }
  const dataActivities = proxyActivities<ReplicationActivities>(dataOptions(host, 'copy'))
  const warn = (what: string) => {
    // The second pass, after a retrieval, repeats the warnings of the first.
    if (!report.warnings.includes(`${to}: ${what}`)) report.warnings.push(`${to}: ${what}`)
  }
  view.phase(`copy to ${to}`)
  view.step(to, 'running')
  const planned = await dataActivities.planReplication.executeWithOptions({ summary: to }, [{ ...route, ...(retrieve && { retrieve }) }])
  const { points, unverified, skipped, unnamed = 0, left, frozen = [] } = planned
  const made = getOrAddReportEntry(report, to)
  made.skipped = skipped
  made.unnamed = unnamed
  const copied: string[] = []
  for (const point of points) {
    try {
      const sent = await dataActivities.replicatePoint.executeWithOptions({ summary: `${point.id} to ${to}` }, [{ ...route, ...point }])
      copied.push(point.id)
      made.copied.push(point.id)
      made.bytes += sent.bytes
      for (const problem of sent.problems) warn(problem)
      view.step(to, 'running', `${copied.length} of ${points.length}`)
    } catch (error) {
      if (isCancellation(error)) throw error
      warn(`Cannot copy ${point.id}: ${rootFailure(error).message}`)
    }
  }
  if (target.log) await replicateWal(job, made, warn)
  // Holds must reach the replica before retention runs on it.
  const { problems } = await dataActivities.replicateAnnotations.executeWithOptions({ summary: to }, [route])
  for (const problem of problems) warn(problem)
  for (const id of [...copied, ...unverified]) if (await verifyReplica(job, id, warn)) made.verified += 1
  if (left > 0) warn(`${left} more follow in the next run. To copy them now: holdfast point replicate ${source} --to ${to}`)
  await pruneReplica(job, made, warn)
  await dataActivities.removeIncompleteReplicas.executeWithOptions({ summary: to }, [route])
  view.step(to, 'done', `${made.copied.length} copied, ${made.verified} checked there`)
  return frozen
}

/** Returns the report entry of a repository. The second pass, after a retrieval, reuses the entry of the first. */
function getOrAddReportEntry({ replicas }: ReplicationReport, to: string): ReplicationSummary {
  const before = replicas.find((made) => made.to === to)
  if (before) return before
  const made = { to, copied: [], bytes: 0, verified: 0, skipped: [], unnamed: 0 }
  replicas.push(made)
  return made
}

/** Replicates the WAL. Runs after the recovery points, because they determine which segments the replica needs. */
async function replicateWal(
  { source, target: { to }, host }: ReplicationJob,
  made: ReplicationSummary,
  warn: (what: string) => void,
): Promise<void> {
  const { replicateLogs } = proxyActivities<ReplicationActivities>(dataOptions(host, 'copy'))
  try {
    const logs = await replicateLogs.executeWithOptions({ summary: `log of ${source} to ${to}` }, [{ source, to }])
    const brought = logs.map(({ problems: _, ...log }) => log).filter(({ segments }) => segments > 0)
    made.logs = [...(made.logs ?? []), ...brought]
    for (const problem of logs.flatMap(({ problems = [] }) => problems)) warn(problem)
  } catch (error) {
    if (isCancellation(error)) throw error
    warn(`Cannot copy the log: ${rootFailure(error).message}`)
  }
}

/** Verifies a replica. A failure is recorded in the replica repository, so the next run replicates the recovery point again. */
async function verifyReplica(
  { source, target: { to, verify } }: ReplicationJob,
  id: string,
  warn: (what: string) => void,
): Promise<boolean> {
  try {
    const result = await runChild('verifyRestore', `${to}/${id}`, { source, recoveryPoint: id, depth: verify, repository: to })
    for (const warning of warnIfNotRecorded(result)) warn(warning)
    return true
  } catch (error) {
    if (isCancellation(error)) throw error
    warn(`the copy of ${id} is damaged: ${rootFailure(error).message}`)
    return false
  }
}

/** Runs retention on the replica repository. Skipped if the recovery points are locked, for example by a restore. */
async function pruneReplica(
  { source, target: { to } }: ReplicationJob,
  made: ReplicationSummary,
  warn: (what: string) => void,
): Promise<void> {
  try {
    const pruned = listPruned(await runChild('retention', `${to}/retention`, { source, repository: to }))
    if (pruned.length > 0) made.pruned = [...(made.pruned ?? []), ...pruned]
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = rootFailure(error)
    if (code !== 'BUSY') warn(`retention: ${message}`)
  }
}
