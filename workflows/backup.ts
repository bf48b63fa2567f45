/** The backup workflow: preflight, capture, checksum and publish, followed by verification, replication and retention. */
import { CancellationScope, isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import { isDegrading } from '../src/core/omissions.ts'
import type { BackupActivities } from '../activities/backup.ts'
import type { BackupInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { BackupResult, Pruned } from '../src/contract/results.ts'
import type { Work } from '../src/contract/vocabulary.ts'
import type { PointKind } from '../src/core/ids.ts'
import { shrinkWarning } from '../src/core/shrink.ts'
import { runChild } from './lib/child.ts'
import { parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { cleanupOf, compensation, control, dataOn, undoOn } from './lib/options.ts'
import { listPruned } from './lib/pruned.ts'
import { recorded, warnIfNotRecorded } from './lib/record.ts'
import { createSaga } from './lib/saga.ts'
import { createView, type View } from './lib/view.ts'
import { inWindow } from './lib/windows.ts'

const light = proxyActivities<BackupActivities>(control)
const undo = proxyActivities<BackupActivities>(cleanupOf(compensation))

/**
 * Creates one recovery point. Failures after it is published make the outcome degraded instead of failing the run.
 *
 * @throws BUSY if another run holds the source.
 * @throws WINDOW_CLOSED if a scheduled backup does not finish within its backup window.
 */
export async function backup(given: BackupInput): Promise<BackupResult & Ended> {
  const input = parseInput('backup', given)
  const view = createView({ source: input.source, kind: input.kind })
  const { source } = input
  const started = Date.now()
  return recorded(
    view,
    { workflow: 'backup', source },
    async () => {
      const lock = { work: 'backup', wait: false, what: `backup of ${source}` } as const
      const { result, autoVerify, copies } = await inWindow(source, view, () =>
        withLocks([`source/${source}`], lock, () => take(input, view)),
      )
      // A safety backup is not verified automatically, because a restore is waiting for it.
      const verify = input.verify ?? (autoVerify && input.kind !== 'pre_restore' ? 'full' : undefined)
      // Restores and migrations do not wait for the replication of their backup either.
      const then = {
        source,
        kind: input.kind,
        verify,
        copies: input.kind === 'pre_restore' || input.kind === 'pre_migration' ? [] : copies,
      }
      await follow(then, view, result)
      result.seconds = (Date.now() - started) / 1000
      return result
    },
    outcomeOf,
  )
}

/**
 * Backups with a raised priority. Applications may be down during a backup before a restore or migration, and a new timeline has no base
 * backup yet.
 */
const WAITED_FOR: Partial<Record<PointKind, Work>> = { pre_restore: 'restore', pre_migration: 'migrate', post_failover: 'restore' }

const outcomeOf = ({ warnings, omissions }: BackupResult) => (warnings.length > 0 || omissions?.some(isDegrading) ? 'degraded' : 'success')

async function take(
  input: ReturnType<typeof parseInput<'backup'>>,
  view: View,
): Promise<{ result: BackupResult; autoVerify: boolean; copies: string[] }> {
  const saga = createSaga((name) => view.step(name, 'undone'))
  const { source, kind } = input
  view.phase('capture')
  try {
    const { host, driver, staged, autoVerify = false, copies = [] } = await light.resolveSource({ source })
    const work = WAITED_FOR[kind] ?? 'backup'
    const heavy = proxyActivities<BackupActivities>(dataOn(host, work))
    const { id } = await light.reserveId.executeWithOptions({ summary: `${source} ${kind}` }, [
      { source, kind, at: new Date(Date.now()).toISOString() },
    ])
    // Rollback runs in reverse order: `discard` first prevents publishing, and then the engine's backup is removed.
    if (host !== undefined)
      saga.undoBy('discardCapture', () =>
        proxyActivities<BackupActivities>(cleanupOf(undoOn(host))).discardCapture.executeWithOptions({ summary: id }, [{ source, id }]),
      )
    saga.undoBy('discard', () => undo.discard.executeWithOptions({ summary: `remove the unfinished ${id}` }, [{ source, id }]))
    const step = async <T>(name: string, act: () => Promise<T>, say?: (result: T) => string): Promise<T> => {
      view.step(name, 'running')
      const result = await act()
      view.step(name, 'done', say?.(result))
      return result
    }
    const preflight = await step('preflight', () => heavy.preflight.executeWithOptions({ summary: source }, [{ source, kind }]))
    const { crowded, versions, notes = [] } = preflight
    const uploaded = (c: Awaited<ReturnType<typeof heavy.dump>>) => `${c.storedBytes} bytes`
    const summary = `${driver} ${id}`
    const capture = async () => {
      if (!staged) return step('dump', () => heavy.dump.executeWithOptions({ summary }, [{ source, id, kind, versions }]), uploaded)
      saga.undoBy('removeSnapshot', () =>
        proxyActivities<BackupActivities>(cleanupOf(undoOn(host))).removeSnapshot.executeWithOptions({ summary: id }, [{ source, id }]),
      )
      const { snapshot } = await step('snapshot', () => heavy.snapshot.executeWithOptions({ summary }, [{ source, id, kind }]))
      return step('upload', () => heavy.upload.executeWithOptions({ summary }, [{ source, id, kind, versions, snapshot }]), uploaded)
    }
    const captured = await capture()
    await step(
      'checksum',
      () => light.checksum.executeWithOptions({ summary: id }, [{ source, id, attempt: captured.attempt, digest: captured.digest }]),
      (c) => `${c.objects} objects`,
    )
    const { workflowId, runId } = workflowInfo()
    const { shrink } = await step('publish', () =>
      light.publish.executeWithOptions({ summary: id }, [
        { ...input, id, attempt: captured.attempt, digest: captured.digest, preflightWarnings: preflight.warnings, workflowId, runId },
      ]),
    )
    const warnings = [...(crowded === undefined ? [] : [crowded]), ...preflight.warnings, ...captured.warnings]
    if (shrink && kind !== 'pre_restore') warnings.push(shrinkWarning(source, shrink))
    if (staged) {
      try {
        await step('removeSnapshot', () => heavy.removeSnapshot.executeWithOptions({ summary: id }, [{ source, id }]))
      } catch (error) {
        if (isCancellation(error)) throw error
        warnings.push(`Cannot remove the temporary files of ${id}: ${rootFailure(error).message}`)
      }
    }
    const { sizeBytes, storedBytes, omissions } = captured
    return { result: { source, id, driver, kind, sizeBytes, storedBytes, seconds: 0, warnings, omissions, notes }, autoVerify, copies }
  } catch (error) {
    const failed = await saga.compensate()
    view.step('backup', 'failed', [rootFailure(error).message, ...failed.map((f) => `${f.name} failed: ${f.error}`)].join('; '))
    throw error
  }
}

/** Verifies, replicates and prunes after publishing. Failures become warnings and never remove the recovery point. */
async function follow(
  input: Pick<BackupInput, 'source' | 'kind' | 'verify'> & { copies: string[] },
  view: View,
  result: BackupResult,
): Promise<void> {
  if (input.verify) {
    view.phase('verification')
    try {
      const proof = await runChild('verifyRestore', 'proof', { source: input.source, recoveryPoint: result.id, depth: input.verify })
      result.proof = { ok: proof.ok, depth: proof.depth }
      result.warnings.push(...warnIfNotRecorded(proof))
    } catch (error) {
      if (isCancellation(error)) throw error
      result.proof = { ok: false, depth: input.verify }
      result.warnings.push(`the verification failed: ${rootFailure(error).message}`)
    }
  }
  for (const to of input.copies) await copyTo({ source: input.source, to }, view, result)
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

function addPruned(result: BackupResult, pruned: Pruned[]): void {
  if (pruned.length > 0) result.pruned = [...(result.pruned ?? []), ...pruned]
}

/** Replicates to one repository. After a failure, the next replication run catches up. */
async function copyTo({ source, to }: { source: string; to: string }, view: View, result: BackupResult): Promise<void> {
  view.phase('copies')
  try {
    const { copies, warnings } = await runChild('copyPoints', `copies/${to}`, { source, to })
    if (copies.some(({ copied }) => copied.includes(result.id))) result.copies = [...(result.copies ?? []), to]
    addPruned(
      result,
      copies.flatMap(({ pruned = [] }) => pruned),
    )
    result.warnings.push(...warnings.map((warning) => `copy to ${warning}`))
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = rootFailure(error)
    if (code === 'BUSY') view.step('copies', 'skipped', `another run is already copying: ${message}`)
    else result.warnings.push(`copy to ${to}: ${message}`)
  }
}
