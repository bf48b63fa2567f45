/** The steps of a restore that write data: stage, commit and roll back. */
import { ActivityFailure, RetryState } from '@temporalio/common'
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { findGreaterLoss } from '../../src/contract/decisions.ts'
import { isDataWorker } from '../../src/contract/queues-and-roles.ts'
import { isLiveDestination } from '../../src/contract/restore-sequence.ts'
import { formatBytes, formatStopPosition } from '../../src/core/format.ts'
import { cleanupWorker, type DataWorker, dataWorker } from '../lib/activity-options.ts'
import { getStartedBy } from '../lib/audit.ts'
import { tolerate, workflowFailure } from '../lib/failure.ts'
import { withReplicaFallback } from '../lib/retry-on-replica.ts'
import type { Placement } from '../lib/retry-on-worker.ts'
import { type RestoreJob, toActivityInput } from './request.ts'
import type { RestorePoint } from './select-and-check.ts'

/**
 * The location of the staged data. `stageData` keeps it up to date, so that a rollback also finds the data of a failed
 * attempt.
 */
export interface StagingArea extends Placement {
  instance?: string
  repository?: string
}

/** Returns the activity that removes the staged data. */
export const getCleanupActivity = ({ request }: RestoreJob) =>
  isLiveDestination(request.destination) ? 'rollBackRestore' : 'discardInstance'

const locateStagedData = (
  { request }: RestoreJob,
  { id }: RestorePoint,
  { instance = '', repository }: StagingArea,
) => ({
  ...toActivityInput(request, { id, repository }),
  instance,
})

/** Removes the staged data, and undoes an unfinished commit. */
export const rollBackData = (job: RestoreJob, point: RestorePoint, area: StagingArea) =>
  cleanupWorker(area.host)[getCleanupActivity(job)](locateStagedData(job, point, area))

/**
 * Restores a recovery point to a new instance, or to a staging location for a later commit. Verifies checksums and does
 * not change the live data. If reading from one repository fails, falls back to the other repositories that have a copy
 * of the recovery point.
 */
export async function stageData(job: RestoreJob, point: RestorePoint, area: StagingArea) {
  const { run, request, host } = job
  const { destination, relatedTables, where, revert, allRows, requestedBy: owner = getStartedBy() } = request
  const replay = request.replay && { ...request.replay, timeline: point.timeline }
  const name = `${replay ? 'pitr' : 'restore'}-${workflowInfo().runId.slice(-12)}${'r'.repeat(area.restarts)}`

  let attempts = 0
  const stageFrom = async (repository?: string) => {
    // Cleans up through the new repository, because the failed one may be unable to provide the manifest.
    area.repository = repository
    if (attempts > 0) await rollBackData(job, point, area)

    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    area.instance = attempts === 0 ? name : `${name}${attempts}`
    attempts += 1
    const input = { ...locateStagedData(job, point, area), relatedTables, where, revert, allRows, owner, replay }
    return dataWorker(host, 'restore').stageRestore(
      input,
      replay ? JSON.stringify(replay.target) : `${point.id} ${destination.kind}`,
    )
  }
  run.phase('restore')
  const { result, repository } = await run.step('stage', () => withReplicaFallback(run, point, stageFrom), {
    describe: ({ result: { stoppedAt, bytes } }) =>
      stoppedAt ? `stopped at ${formatStopPosition(stoppedAt)}` : formatBytes(bytes),
  })

  // The later steps must run on the machine that has the staged data.
  const { staged: token, warnings, notes = [], ...report } = result
  area.host = report.host ?? host
  run.addWarnings(warnings)
  run.notes.push(...notes)
  return { report: { ...report, repository }, token }
}

/** The result of {@link stageData}. `token` is the value by which the driver recognizes the staged data. */
export type StagedData = Awaited<ReturnType<typeof stageData>>

/**
 * Compares the live data once more if no safety backup protects it, because waiting for locks and staging can take
 * hours.
 *
 * @throws CONFIRM_MISMATCH if the commit would destroy items that the confirmed preview did not show.
 */
export async function requireNoGreaterLoss(
  { request, host }: RestoreJob,
  { id }: RestorePoint,
  { repository }: StagingArea,
) {
  const shown = request.confirmedPreview?.atRisk
  if (!shown || shown.isBackedUp) return
  const atRisk = await dataWorker(host, 'restore').listItemsAtRisk(toActivityInput(request, { id, repository }), id)
  const problem = findGreaterLoss({ atRisk: shown }, { atRisk })
  if (problem)
    throw workflowFailure('CONFIRM_MISMATCH', `Nothing was replaced: since the confirmation, ${problem}`, {
      object: request.source,
    })
}

/**
 * Puts the staged data in place. Returns the name of the restored data, the name of the old data if the driver has kept
 * it, and the ISO time by which the old data had stopped accepting writes.
 */
export async function commitData(job: RestoreJob, point: RestorePoint, area: StagingArea, { token }: StagedData) {
  const { run, request } = job
  const { confirm = '', destination } = request
  const input = { ...locateStagedData(job, point, area), confirm, staged: token }
  const step = destination.kind === 'server' ? 'commitCopy' : 'commit'

  // The rollback actions stay registered, because they undo a commit that fails part-way.
  run.phase('commit')
  run.view.isIrreversible = true
  const onInterrupted = () =>
    run.setStep(step, 'running', `interrupted; only the data worker ${area.host} can continue`)
  const result = await run.step(step, () =>
    commitOnHost(area.host, (worker) => worker.commitRestore(input, confirm), onInterrupted),
  )

  // A driver does not know whether a safety backup was taken.
  const {
    needsCleanup,
    overwritten,
    warnings,
    notes = [],
    replacedAt = new Date().toISOString(),
    ...committed
  } = result
  run.addWarnings(warnings)
  run.notes.push(...notes)
  if (overwritten)
    run.notes.push(
      `${overwritten} ${request.safetyBackup ? 'is only in the safety backup' : 'is lost, because no safety backup was taken'}`,
    )

  // The journal must outlive the activity, because a retry needs it if the result of the commit is lost.
  if (needsCleanup)
    await cleanupWorker(area.host, { scheduleToCloseTimeout: '1m' })
      .rollBackRestore(input)
      .catch(tolerate(({ message }) => run.notes.push(`the commit's journal was not removed: ${message}`)))
  return { ...committed, replacedAt }
}

/**
 * Runs the commit where the data was staged. The restore can start again elsewhere only if the commit has provably not
 * begun, so the first attempt on a data worker is an activity of its own. Later attempts wait for that worker, whose
 * disk records the commit's progress.
 */
async function commitOnHost<T>(
  host: string | undefined,
  commit: (worker: DataWorker) => Promise<T>,
  onInterrupted: () => void,
): Promise<T> {
  if (!isDataWorker(host)) return commit(dataWorker(host, 'restore'))
  try {
    return await commit(dataWorker(host, 'restore', { retry: { maximumAttempts: 1 } }))
  } catch (error) {
    if (
      !(error instanceof ActivityFailure) ||
      error.retryState === RetryState.NON_RETRYABLE_FAILURE ||
      isCancellation(error)
    )
      throw error
    onInterrupted()
    return commit(dataWorker(host, 'restore', { scheduleToStartTimeout: '30d' }))
  }
}
