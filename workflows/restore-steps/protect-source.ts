/** The steps around a restore in place: they stop and start the applications of the source, and back up its live data. */
import { formatRestoreCommand } from '../../src/contract/restore-request.ts'
import { identifyStep, type Step } from '../../src/contract/steps.ts'
import type { SourceDependents } from '../../activities/restore/applications.ts'
import { attributeWarnings } from '../../src/core/warnings.ts'
import { dataWorker, rollbackWorker } from '../lib/activity-options.ts'
import { runChild } from '../lib/define-workflow.ts'
import { toErrorCode, tolerate, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import type { RestoreJob, RestoreRequest } from './request.ts'

/**
 * Stops the applications that use the data to be replaced, in order. If the restore is rolled back, they are started again.
 *
 * @returns A function to call after the live data has been replaced. It starts the applications in reverse order, and then rebuilds the
 *   projections (read models that are derived from the restored data).
 */
export async function stopApplications(run: Run, { applications, projections }: SourceDependents): Promise<() => Promise<void>> {
  const restarts: (() => Promise<void>)[] = []
  for (const { name: application, host } of applications) {
    const worker = dataWorker(host, 'restore')
    const stop = async () => {
      const state = await worker.inspectApplication({ application }, application)
      run.onRollback(['start', application], () => rollbackWorker(host).startApplication({ application, state }))
      restarts.unshift(() => runStepAfterCommit(run, ['start', application], () => worker.startApplication({ application, state })))
      await worker.stopApplication({ application }, application)
      return state.replicas === undefined ? undefined : `${state.replicas} replicas before`
    }
    await run.step(['stop', application], stop, { describe: (detail) => detail })
  }

  return async () => {
    run.phase('applications')
    for (const restart of restarts) await restart()
    for (const { name: projection, host } of projections)
      await runStepAfterCommit(run, ['rebuild', projection], async () => {
        const { warnings } = await dataWorker(host, 'restore').rebuildProjection({ projection }, projection)
        run.addWarnings(warnings)
      })
  }
}

/** Runs a step that follows the commit of a restore. A failure becomes a warning, because the restore itself has succeeded. */
export async function runStepAfterCommit(run: Run, step: Step, action: () => Promise<unknown>): Promise<void> {
  await run.step(step, action).catch(tolerate(({ message }) => run.warn('step-failed', `${identifyStep(step).name} failed: ${message}`)))
}

/** Backs up the live data that is about to be replaced, and returns the id of that recovery point. */
export async function takeSafetyBackup({ run, request }: RestoreJob, id: string): Promise<string> {
  run.phase('safety backup')
  const description = `before the restore of ${id} by ${request.requestedBy}`
  const backUp = () => runChild('backup', 'safety', { source: request.source, kind: 'pre_restore', description })
  const backup = await run.step('safetyBackup', backUp, { describe: ({ id }) => id }).catch(
    tolerate((failure) => {
      throw safetyBackupError(request, id, failure)
    }),
  )
  if (backup.repository) run.addWarnings(attributeWarnings('safety backup', backup.warnings))
  return backup.id
}

/**
 * Builds the error for a restore in place that cannot back up the live data first. The error has the same code as its cause, and suggests
 * the command that restores without that safety backup. That command asks again, because the confirmation assumed a safety backup.
 */
export function safetyBackupError(request: RestoreRequest, id: string, cause: { code: string; reason: string; next?: string }): Error {
  const message = `Cannot restore ${request.source} in place, and nothing was replaced: the safety backup cannot be taken: ${cause.reason}`
  const command = formatRestoreCommand({ ...request, recoveryPoint: id, safetyBackup: false, confirm: undefined })
  return workflowFailure(toErrorCode(cause.code, 'PROCESS_FAILED'), message, {
    object: request.source,
    next: `${cause.next ?? 'fix that, then start the restore again'}. To restore without a backup of the live data: ${command}`,
  })
}
