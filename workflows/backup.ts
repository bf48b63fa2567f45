/** The backup workflow: preflight, dump and publish, followed by verification, replication and retention. */
import { CancellationScope, isCancellation, sleep, workflowInfo } from '@temporalio/workflow'
import type { ResolvedSource } from '../activities/backup/backup.ts'
import type { OperationKind } from '../src/contract/queues-and-roles.ts'
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { BackupResult, PruneSummary } from '../src/contract/results.ts'
import { formatBytes } from '../src/core/format.ts'
import type { PointKind } from '../src/core/ids.ts'
import { isDegrading } from '../src/core/omissions.ts'
import type { VerificationDepth } from '../src/core/records.ts'
import { shrinkWarning } from '../src/core/shrink.ts'
import { cleanupWorker, control, controlCleanup, dataWorker, lookup } from './lib/activity-options.ts'
import { describeMissingRecord } from './lib/audit.ts'
import { defineWorkflow, runChild } from './lib/define-workflow.ts'
import { rootFailure, tolerate, workflowFailure } from './lib/failure.ts'
import { withLocks } from './lib/with-locks.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'
import { listPruned } from './retention.ts'

/**
 * Maps each urgent kind of backup to the operation whose queue priority it uses. Applications may be stopped while a backup before a
 * restore or migration runs. After a failover, the new PostgreSQL timeline has no base backup yet.
 */
const PRIORITY_BY_KIND: Partial<Record<PointKind, OperationKind>> = {
  pre_restore: 'restore',
  pre_migration: 'migrate',
  post_failover: 'restore',
}

/**
 * Backs up a source as one recovery point. If a step fails after the recovery point is published, the run ends as degraded instead of
 * failed.
 *
 * @throws BUSY if another run holds the source.
 * @throws WINDOW_CLOSED if a scheduled backup does not finish within its backup window.
 */
export const backup = defineWorkflow('backup', {
  kind: ({ kind }) => kind,
  async execute(input, run) {
    const { source, kind } = input
    const { point, resolved, isRetentionDue } = await withinBackupWindow(run, source, () =>
      withLocks(run, { resources: [`source/${source}`], operation: 'backup', wait: input.wait, description: `backup of ${source}` }, () =>
        backUpOrDiscard(run, input),
      ),
    )
    // A restore is waiting for its safety backup, and holds the lock that retention needs.
    const isSafetyBackup = kind === 'pre_restore'
    const depth = input.verify ?? (resolved.autoVerify && !isSafetyBackup ? 'full' : undefined)
    const verification = depth && (await verify(run, point, depth))
    // Restores and migrations do not wait for the replication of their backup.
    const { replicas, pruned } = await replicate(run, point, isSafetyBackup || kind === 'pre_migration' ? [] : resolved.replicas)
    // A verification or a new replica can change the retention plan.
    const mayPrune = isRetentionDue !== false || verification !== undefined || replicas.length > 0
    if (!isSafetyBackup && mayPrune) pruned.push(...(await applyRetention(run, source)))
    run.degradeIf(point.omissions?.some(isDegrading))
    const { seconds, warnings, notes } = run
    return { ...point, verification, replicas: unlessEmpty(replicas), pruned: unlessEmpty(pruned), seconds, warnings, notes }
  },
})

type PublishedPoint = Omit<BackupResult, 'seconds' | 'warnings'>

/**
 * Creates a recovery point, and discards its partial data if the backup fails. A failed cleanup does not change the run's error, because
 * later backups remove the leftovers.
 */
async function backUpOrDiscard(run: Run, input: ParsedInput<'backup'>) {
  run.phase('backup')
  try {
    const resolved = await lookup.resolveSource({ source: input.source })
    return { resolved, ...(await createRecoveryPoint(run, input, resolved)) }
  } catch (error) {
    const failures = (await run.rollBack()).map(({ name, message }) => `${name} failed: ${message}`)
    if (failures.length > 0) run.setStep('backup', 'failed', [rootFailure(error).message, ...failures].join('; '))
    throw error
  }
}

async function createRecoveryPoint(
  run: Run,
  input: ParsedInput<'backup'>,
  { host, driver, staged }: ResolvedSource,
): Promise<{ point: PublishedPoint; isRetentionDue?: boolean }> {
  const { source, kind } = input
  const { workflowId, runId } = workflowInfo()
  const worker = dataWorker(host, PRIORITY_BY_KIND[kind] ?? 'backup')

  const { id } = await control.reserveId({ source, kind, at: new Date().toISOString() }, `${source} ${kind}`)
  // Rollback runs in reverse order: `discard` first prevents publishing, and then the engine's backup is removed.
  if (host !== undefined) run.onRollback('discardBackup', () => cleanupWorker(host).discardBackup({ source, id }, id))
  run.onRollback('discard', () => controlCleanup.discard({ source, id }, `remove the unfinished ${id}`))

  const preflight = await run.step('preflight', () => worker.preflight({ source, kind }, source))

  const summary = `${driver} ${id}`
  if (staged) run.onRollback('removeSnapshot', () => cleanupWorker(host).removeSnapshot({ source, id }, id))
  const { snapshot } = staged ? await run.step('snapshot', () => worker.snapshot({ source, id, kind }, summary)) : {}

  const transfer = staged ? 'upload' : 'dump'
  const stored = await run.step(
    transfer,
    () => worker[transfer]({ source, id, kind, versions: preflight.versions, estimateBytes: preflight.estimateBytes, snapshot }, summary),
    {
      describe: ({ storedBytes }) => `${formatBytes(storedBytes)} stored`,
    },
  )

  const { attempt, digest, sizeBytes, storedBytes, omissions } = stored
  const manifest = { ...input, id, attempt, digest, preflightWarnings: preflight.warnings, workflowId, runId }
  const { parents = [], shrink, isRetentionDue, lockWarning } = await run.step('publish', () => control.publish(manifest, id))

  run.notes.push(...(preflight.notes ?? []), ...(stored.note ? [stored.note] : []))
  run.warn(preflight.quotaWarning, ...preflight.warnings, ...stored.warnings, lockWarning)
  if (shrink && kind !== 'pre_restore') run.warn(shrinkWarning(source, shrink))
  if (staged)
    await run
      .step('removeSnapshot', () => worker.removeSnapshot({ source, id }, id))
      .catch(tolerate(({ message }) => run.warn(`Cannot remove the temporary files of ${id}: ${message}`)))
  return { point: { source, id, driver, kind, sizeBytes, storedBytes, omissions, parents: unlessEmpty(parents) }, isRetentionDue }
}

async function verify(run: Run, { source, id }: PublishedPoint, depth: VerificationDepth): Promise<BackupResult['verification']> {
  run.phase('verification')
  const result = await run
    .step('verification', () => runChild('verifyRestore', 'verification', { source, recoveryPoint: id, depth }))
    .catch(tolerate(({ message }) => run.warn(`the verification failed: ${message}`)))
  if (result) run.warn(describeMissingRecord(result))
  run.notes.push(...(result?.notes ?? []))
  return { ok: result?.ok ?? false, depth }
}

/**
 * Replicates a source to each of the given repositories after a backup. A failure becomes a warning, and the next replication catches up.
 */
async function replicate(run: Run, { source, id }: PublishedPoint, repositories: string[] = []) {
  const replicas: string[] = []
  const pruned: PruneSummary[] = []
  for (const to of repositories) {
    run.phase('replicas')
    const step = `replicate to ${to}`
    const report = await run
      .step(step, () => runChild('replicate', `replicas/${to}`, { source, to }))
      .catch(
        tolerate(({ code, message }) => {
          if (code === 'BUSY') run.setStep(step, 'skipped', `another run is already replicating: ${message}`)
          else run.warn(`replication to ${to}: ${message}`)
        }),
      )
    if (!report) continue
    if (report.replicas.some(({ replicated }) => replicated.includes(id))) replicas.push(to)
    pruned.push(...report.replicas.flatMap((replica) => replica.pruned ?? []))
    run.warn(...report.warnings.map((warning) => `replication to ${warning}`))
  }
  return { replicas, pruned }
}

async function applyRetention(run: Run, source: string): Promise<PruneSummary[]> {
  run.phase('retention')
  try {
    const prune = () => CancellationScope.nonCancellable(() => runChild('retention', 'retention', { source }))
    return listPruned(await run.step('retention', prune))
  } catch (error) {
    const { code, message } = rootFailure(error)
    if (code === 'BUSY') run.setStep('retention', 'skipped', `postponed to the next run: ${message}`)
    else run.warn(`retention: ${message}`)
    return []
  }
}

/**
 * Runs `body` within the source's backup window if a schedule started the run, and immediately otherwise.
 *
 * @throws WINDOW_CLOSED if `body` was cancelled because the window closed.
 */
async function withinBackupWindow<T>(run: Run, source: string, body: () => Promise<T>): Promise<T> {
  const isScheduled = workflowInfo().searchAttributes['TemporalScheduledById'] !== undefined
  const closesAt = isScheduled ? await waitForBackupWindow(run, source) : undefined
  if (closesAt === undefined) return body()
  try {
    return await CancellationScope.withTimeout(Math.max(1, Date.parse(closesAt) - Date.now()), body)
  } catch (error) {
    if (!isCancellation(error) || Date.now() < Date.parse(closesAt)) throw error
    const message = `the backup of ${source} did not finish before its backup window closed at ${closesAt}`
    throw workflowFailure('WINDOW_CLOSED', message, { object: source })
  }
}

/** Waits until a backup window is open. Returns the ISO time by which the backup must finish, or undefined if it has no deadline. */
async function waitForBackupWindow(run: Run, source: string): Promise<string | undefined> {
  while (true) {
    const { opensAt, closesAt } = await lookup.checkBackupWindow({ source, at: new Date().toISOString() })
    if (opensAt === undefined) return closesAt
    run.phase('window')
    await run.step('window', () => sleep(Math.max(1, Date.parse(opensAt) - Date.now())), { detail: `opens at ${opensAt}` })
  }
}
