/** The workflow that replicates recovery points to other repositories. */
import { isCancellation } from '@temporalio/workflow'
import type { ReplicationActivities } from '../activities/replicas/replicate.ts'
import type { ReplicationSummary } from '../src/contract/results.ts'
import { control, type DataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { describeMissingRecord } from './lib/audit.ts'
import { runChild } from './lib/define-workflow.ts'
import { type RootFailure, rootFailure, tolerate } from './lib/failure.ts'
import { defineRetriedWorkflow, noteOutage } from './lib/outlast-outage.ts'
import { withLocks } from './lib/with-locks.ts'
import { type ArchivedPoint, retrievePoints } from './lib/await-retrieval.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'
import { listPruned } from './retention.ts'
import { attributeWarnings, toWarnings } from '../src/core/warnings.ts'

type ReplicaTarget = Awaited<ReturnType<ReplicationActivities['listReplicaTargets']>>['targets'][number]

/** The errors of a verification that show a fault of the replica, and not of the worker or the network. */
const DAMAGE_CODES = ['VERIFY_FAILED', 'INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND']

interface ReplicationJob {
  run: Run
  worker: DataWorker
  source: string
  retrieve: boolean
  /**
   * The replication results so far, by target repository name. Repeated replication to a repository updates its entry.
   */
  summaries: Map<string, ReplicationSummary>
}

/**
 * Copies the selected recovery points to each replica repository that lacks them. Then verifies the new replicas and
 * applies each repository's retention rules. Backups that went to a replica repository during an outage are copied to
 * the source's own repository. The outcome is degraded if only some repositories or recovery points fail. A
 * scheduled replication retries after an outage.
 */
export const replicate = defineRetriedWorkflow('replicate', {
  kind: 'replicate',
  async execute({ source, to, retrieve }, run) {
    const { targets } = await control.listReplicaTargets({ source, to })
    const { worker } = await findRepositoryWorker(source, 'replicate')
    const job: ReplicationJob = { run, worker, source, retrieve, summaries: new Map() }
    const failures: unknown[] = []
    const recordFailure = ({ to }: ReplicaTarget, error: unknown): ArchivedPoint[] => {
      if (isCancellation(error)) throw error
      const failure = rootFailure(error)
      const { message } = failure
      noteOutage({ failure })
      run.setStep(['named', to], 'failed', message)
      warnAboutReplica(run, to, message)
      failures.push(error)
      return []
    }
    const replicateWithLock = (target: ReplicaTarget, wait: boolean) => {
      const lock = {
        resources: [`replicas/${source}/${target.to}`],
        wait,
        description: `replication of ${source} to ${target.to}`,
      }
      return withLocks(run, { ...lock, operation: 'replicate' }, () => replicateTo(job, target)).catch((error) =>
        recordFailure(target, error),
      )
    }
    const report = () => ({ source, replicas: [...job.summaries.values()], warnings: run.warnings })

    const unfinished: ReplicaTarget[] = []
    // Keyed by id, because several repositories may lack the same recovery point.
    const toRetrieve = new Map<string, ArchivedPoint>()
    for (const target of targets) {
      const archived = await replicateWithLock(target, false)
      if (archived.length > 0) unfinished.push(target)
      for (const point of archived) toRetrieve.set(point.id, point)
    }
    // If every repository failed, the run fails instead of ending as degraded.
    if (failures.length === targets.length) throw failures[0]
    if (unfinished.length === 0) return report()

    try {
      await retrievePoints(run, [...toRetrieve.values()])
    } catch (error) {
      for (const target of unfinished) recordFailure(target, error)
      return report()
    }
    for (const target of unfinished) {
      const { length } = await replicateWithLock(target, true)
      const hint = `To retrieve and replicate them: holdfast point replicate ${source} --retrieve`
      if (length > 0)
        warnAboutReplica(run, target.to, `${length} recovery points are in an archive storage class. ${hint}`)
    }
    return report()
  },
})

/**
 * Copies backups to one target repository. Skips backups in cold storage, which must be retrieved before they can be
 * read.
 *
 * @returns The backups that the caller must retrieve from cold storage. Empty unless the job's `retrieve` option is
 *   set.
 */
async function replicateTo(
  { run, worker, source, retrieve, summaries }: ReplicationJob,
  target: ReplicaTarget,
): Promise<ArchivedPoint[]> {
  const { to } = target
  const warn = (...messages: (string | undefined)[]) => warnAboutReplica(run, to, ...messages)
  const warnOnFailure = (prefix: string) => tolerateAndRetry(({ message }) => warn(`${prefix}: ${message}`))
  run.phase('replicas')
  run.setStep(['named', to], 'running')
  const {
    points,
    unverified,
    skipped,
    unlistedSkips = 0,
    remaining,
    toRetrieve = [],
    toReturn = [],
    newerRecord,
  } = await worker.planReplication({ source, to, retrieve }, to)
  const summary: ReplicationSummary = {
    to,
    replicated: [],
    bytes: 0,
    verified: 0,
    ...summaries.get(to),
    skipped,
    unlistedSkips,
  }
  summaries.set(to, summary)

  for (const id of toReturn) {
    const sent = await worker
      .replicatePoint({ source, to, id, isReturn: true }, `${id} from ${to}`)
      .catch(warnOnFailure(`Cannot copy ${id} to the source's own repository`))
    if (!sent) continue
    summary.returned = [...(summary.returned ?? []), id]
    warn(...sent.problems)
  }

  const copied: string[] = []
  for (const point of points) {
    const { id } = point
    const sent = await worker
      .replicatePoint({ source, to, ...point }, `${id} to ${to}`)
      .catch(warnOnFailure(`Cannot replicate ${id}`))
    if (!sent) continue
    copied.push(id)
    summary.replicated.push(id)
    summary.bytes += sent.bytes
    warn(...sent.problems)
    run.setStep(['named', to], 'running', `${copied.length} of ${points.length}`)
  }

  // The WAL follows the recovery points, because they determine which segments the replica needs.
  const logs =
    target.wal &&
    (await worker
      .replicateWalArchives({ source, to }, `WAL of ${source} to ${to}`)
      .catch(warnOnFailure('Cannot replicate the WAL')))
  if (logs) {
    const archives = logs.map(({ problems: _, ...log }) => log).filter(({ segments }) => segments > 0)
    summary.walArchives = [...(summary.walArchives ?? []), ...archives]
    warn(...logs.flatMap(({ problems = [] }) => problems))
  }

  // Holds must reach the replica before retention runs on it.
  warn(...(await worker.replicateAnnotations({ source, to }, to)).problems)

  // A failed verification is recorded in the replica repository, so the next run replicates the recovery point again.
  for (const id of [...copied, ...unverified]) {
    const input = { source, recoveryPoint: id, depth: target.verify, isReadBack: true, repository: to }
    const verification = await runChild('verifyRestore', `${to}/${id}`, input).catch(
      tolerateAndRetry(({ code, message }) =>
        warn(`the replica of ${id} ${DAMAGE_CODES.includes(code) ? 'is damaged' : 'was not verified'}: ${message}`),
      ),
    )
    if (!verification) continue
    warn(describeMissingRecord(verification))
    summary.verified += 1
  }
  if (remaining > 0)
    warn(
      `${remaining} more wait for the next run. To replicate them now: holdfast point replicate ${source} --to ${to}`,
    )

  // An unreadable record may protect recovery points that the replica has.
  if (newerRecord) warn(`the replica may be incomplete, and is not pruned until you upgrade Holdfast. ${newerRecord}`)
  else {
    // Retention is skipped if the recovery points are locked, for example by a restore.
    const reports = await runChild('retention', `${to}/retention`, { source, repository: to }).catch(
      tolerateAndRetry(({ code, message }) => warn(code === 'BUSY' ? undefined : `retention: ${message}`)),
    )
    if (reports) summary.pruned = unlessEmpty([...(summary.pruned ?? []), ...listPruned(reports)])
    await worker.removeIncompleteReplicas({ source, to }, to)
  }

  run.setStep(['named', to], 'done', `${summary.replicated.length} replicated, ${summary.verified} verified`)
  return toRetrieve.map((point) => ({ source, ...point }))
}

/** Like `tolerate`, but a scheduled replication also retries if the failure is an outage. */
const tolerateAndRetry = (handle: (failure: RootFailure) => void) =>
  tolerate((failure) => {
    noteOutage({ failure })
    handle(failure)
  })

function warnAboutReplica(run: Run, to: string, ...messages: (string | undefined)[]): void {
  run.addWarnings(attributeWarnings(to, toWarnings('not-replicated', ...messages)))
}
