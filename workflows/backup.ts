/** The backup workflow: preflight, capture, checksum and publish, followed by verification, replication and retention. */
import { CancellationScope, isCancellation, proxyActivities, sleep, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { BackupInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { BackupResult, PruneSummary } from '../src/contract/results.ts'
import type { OperationKind } from '../src/contract/constants.ts'
import type { PointKind } from '../src/core/ids.ts'
import { isDegrading } from '../src/core/omissions.ts'
import { shrinkWarning } from '../src/core/shrink.ts'
import { runChild } from './lib/child.ts'
import { parseInput, rootFailure, workflowFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions, ROLLBACK_OPTIONS, rollbackOptions, withCleanupDeadline } from './lib/activities.ts'
import { withAuditRecord, warnIfNotRecorded } from './lib/audit.ts'
import { createSaga } from './lib/saga.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'
import { listPruned } from './retention.ts'

const controlActivities = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const cleanupActivities = proxyActivities<BackupActivities>(withCleanupDeadline(ROLLBACK_OPTIONS))

/**
 * Creates one recovery point. Failures after it is published make the outcome degraded instead of failing the run.
 *
 * @throws BUSY if another run holds the source.
 * @throws WINDOW_CLOSED if a scheduled backup does not finish within its backup window.
 */
export async function backup(given: BackupInput): Promise<BackupResult & RunCompletion> {
  const input = parseInput('backup', given)
  const view = createProgressReporter({ source: input.source, kind: input.kind })
  const { source } = input
  const started = Date.now()
  return withAuditRecord(
    view,
    { workflow: 'backup', source },
    async () => {
      const lock = { work: 'backup', wait: false, what: `backup of ${source}` } as const
      const { result, autoVerify, replicas } = await withinBackupWindow(source, view, () =>
        withLocks([`source/${source}`], lock, () => createRecoveryPoint(input, view)),
      )
      // A safety backup is not verified automatically, because a restore is waiting for it.
      const verify = input.verify ?? (autoVerify && input.kind !== 'pre_restore' ? 'full' : undefined)
      // Restores and migrations do not wait for the replication of their backup either.
      const followUp = {
        source,
        kind: input.kind,
        verify,
        replicas: input.kind === 'pre_restore' || input.kind === 'pre_migration' ? [] : replicas,
      }
      await runFollowUpSteps(followUp, view, result)
      result.seconds = (Date.now() - started) / 1000
      return result
    },
    getBackupOutcome,
  )
}

/**
 * Backups with a raised priority. Applications may be down during a backup before a restore or migration, and a new timeline has no base
 * backup yet.
 */
const PRIORITY_BY_KIND: Partial<Record<PointKind, OperationKind>> = {
  pre_restore: 'restore',
  pre_migration: 'migrate',
  post_failover: 'restore',
}

const getBackupOutcome = ({ warnings, omissions }: BackupResult) =>
  warnings.length > 0 || omissions?.some(isDegrading) ? 'degraded' : 'success'

async function createRecoveryPoint(
  input: ReturnType<typeof parseInput<'backup'>>,
  view: ProgressReporter,
): Promise<{ result: BackupResult; autoVerify: boolean; replicas: string[] }> {
  const saga = createSaga((name) => view.step(name, 'undone'))
  const { source, kind } = input
  view.phase('backup')
  try {
    const { host, driver, staged, autoVerify = false, replicas = [] } = await controlActivities.resolveSource({ source })
    const work = PRIORITY_BY_KIND[kind] ?? 'backup'
    const dataActivities = proxyActivities<BackupActivities>(dataOptions(host, work))
    const { id } = await controlActivities.reserveId.executeWithOptions({ summary: `${source} ${kind}` }, [
      { source, kind, at: new Date(Date.now()).toISOString() },
    ])
    // Rollback runs in reverse order: `discard` first prevents publishing, and then the engine's backup is removed.
    if (host !== undefined)
      saga.undoBy('discardBackup', () =>
        proxyActivities<BackupActivities>(withCleanupDeadline(rollbackOptions(host))).discardBackup.executeWithOptions({ summary: id }, [
          { source, id },
        ]),
      )
    saga.undoBy('discard', () => cleanupActivities.discard.executeWithOptions({ summary: `remove the unfinished ${id}` }, [{ source, id }]))
    const step = async <T>(name: string, act: () => Promise<T>, describe?: (result: T) => string): Promise<T> => {
      view.step(name, 'running')
      const result = await act()
      view.step(name, 'done', describe?.(result))
      return result
    }
    const preflight = await step('preflight', () => dataActivities.preflight.executeWithOptions({ summary: source }, [{ source, kind }]))
    const { crowded, versions, notes = [] } = preflight
    const uploaded = (c: Awaited<ReturnType<typeof dataActivities.dump>>) => `${c.storedBytes} bytes`
    const summary = `${driver} ${id}`
    const capture = async () => {
      if (!staged)
        return step('dump', () => dataActivities.dump.executeWithOptions({ summary }, [{ source, id, kind, versions }]), uploaded)
      saga.undoBy('removeSnapshot', () =>
        proxyActivities<BackupActivities>(withCleanupDeadline(rollbackOptions(host))).removeSnapshot.executeWithOptions({ summary: id }, [
          { source, id },
        ]),
      )
      const { snapshot } = await step('snapshot', () => dataActivities.snapshot.executeWithOptions({ summary }, [{ source, id, kind }]))
      return step(
        'upload',
        () => dataActivities.upload.executeWithOptions({ summary }, [{ source, id, kind, versions, snapshot }]),
        uploaded,
      )
    }
    const captured = await capture()
    await step(
      'checksum',
      () =>
        controlActivities.checksum.executeWithOptions({ summary: id }, [
          { source, id, attempt: captured.attempt, digest: captured.digest },
        ]),
      (c) => `${c.objects} objects`,
    )
    const { workflowId, runId } = workflowInfo()
    const { shrink } = await step('publish', () =>
      controlActivities.publish.executeWithOptions({ summary: id }, [
        { ...input, id, attempt: captured.attempt, digest: captured.digest, preflightWarnings: preflight.warnings, workflowId, runId },
      ]),
    )
    const warnings = [...(crowded === undefined ? [] : [crowded]), ...preflight.warnings, ...captured.warnings]
    if (shrink && kind !== 'pre_restore') warnings.push(shrinkWarning(source, shrink))
    if (staged) {
      try {
        await step('removeSnapshot', () => dataActivities.removeSnapshot.executeWithOptions({ summary: id }, [{ source, id }]))
      } catch (error) {
        if (isCancellation(error)) throw error
        warnings.push(`Cannot remove the temporary files of ${id}: ${rootFailure(error).message}`)
      }
    }
    const { sizeBytes, storedBytes, omissions } = captured
    return { result: { source, id, driver, kind, sizeBytes, storedBytes, seconds: 0, warnings, omissions, notes }, autoVerify, replicas }
  } catch (error) {
    const failed = await saga.compensate()
    view.step('backup', 'failed', [rootFailure(error).message, ...failed.map((f) => `${f.name} failed: ${f.error}`)].join('; '))
    throw error
  }
}

/** Verifies, replicates and prunes after publishing. Failures become warnings and never remove the recovery point. */
async function runFollowUpSteps(
  input: Pick<BackupInput, 'source' | 'kind' | 'verify'> & { replicas: string[] },
  view: ProgressReporter,
  result: BackupResult,
): Promise<void> {
  if (input.verify) {
    view.phase('verification')
    try {
      const verification = await runChild('verifyRestore', 'verification', {
        source: input.source,
        recoveryPoint: result.id,
        depth: input.verify,
      })
      result.verification = { ok: verification.ok, depth: verification.depth }
      result.warnings.push(...warnIfNotRecorded(verification))
    } catch (error) {
      if (isCancellation(error)) throw error
      result.verification = { ok: false, depth: input.verify }
      result.warnings.push(`the verification failed: ${rootFailure(error).message}`)
    }
  }
  for (const to of input.replicas) await replicateTo({ source: input.source, to }, view, result)
  // The restore that takes this backup holds the lock that retention needs.
  if (input.kind === 'pre_restore') return
  view.phase('retention')
  await CancellationScope.nonCancellable(async () => {
    try {
      addPruned(result, listPruned(await runChild('retention', 'retention', { source: input.source })))
    } catch (error) {
      const { code, message } = rootFailure(error)
      if (code === 'BUSY') view.step('retention', 'skipped', `postponed to the next run: ${message}`)
      else result.warnings.push(`retention: ${message}`)
    }
  })
}

function addPruned(result: BackupResult, pruned: PruneSummary[]): void {
  if (pruned.length > 0) result.pruned = [...(result.pruned ?? []), ...pruned]
}

/** Replicates to one repository. After a failure, the next replication run catches up. */
async function replicateTo({ source, to }: { source: string; to: string }, view: ProgressReporter, result: BackupResult): Promise<void> {
  view.phase('replicas')
  try {
    const { replicas, warnings } = await runChild('replicate', `replicas/${to}`, { source, to })
    if (replicas.some(({ copied }) => copied.includes(result.id))) result.replicas = [...(result.replicas ?? []), to]
    addPruned(
      result,
      replicas.flatMap(({ pruned = [] }) => pruned),
    )
    result.warnings.push(...warnings.map((warning) => `copy to ${warning}`))
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = rootFailure(error)
    if (code === 'BUSY') view.step('replicas', 'skipped', `another run is already copying: ${message}`)
    else result.warnings.push(`copy to ${to}: ${message}`)
  }
}

const { windowOf } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Runs `body` within the source's backup window if a schedule started the run, and immediately otherwise.
 *
 * @throws WINDOW_CLOSED if `body` was cancelled because the window closed.
 */
async function withinBackupWindow<T>(source: string, view: ProgressReporter, body: () => Promise<T>): Promise<T> {
  const isScheduled = workflowInfo().searchAttributes['TemporalScheduledById'] !== undefined
  const closesAt = isScheduled ? await waitForBackupWindow(source, view) : undefined
  if (closesAt === undefined) return body()
  const scope = new CancellationScope({ cancellable: true, timeout: Math.max(1, closesAt - Date.now()) })
  try {
    return await scope.run(body)
  } catch (error) {
    if (!isCancellation(error) || Date.now() < closesAt) throw error
    throw workflowFailure(
      'WINDOW_CLOSED',
      `the backup of ${source} did not finish before its backup window closed at ${new Date(closesAt).toISOString()}`,
      {
        object: source,
      },
    )
  }
}

/** Waits until a backup window is open. Returns the deadline in epoch milliseconds, if there is one. */
async function waitForBackupWindow(source: string, view: ProgressReporter): Promise<number | undefined> {
  for (;;) {
    const { opensAt, closesAt } = await windowOf({ source, at: new Date(Date.now()).toISOString() })
    if (opensAt === undefined) return closesAt === undefined ? undefined : Date.parse(closesAt)
    view.phase('window')
    view.step('window', 'running', `opens at ${opensAt}`)
    await sleep(Math.max(1, Date.parse(opensAt) - Date.now()))
    view.step('window', 'done')
  }
}
