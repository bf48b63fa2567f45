/** The workflow that recovers a source to a point in time on a new instance. */
import { workflowInfo } from '@temporalio/workflow'
import type { ParsedInput } from '../src/contract/inputs.ts'
import { cleanupWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { getStartedBy } from './lib/audit.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { measureRestore, measureRestoreLoss } from './lib/measure-restore.ts'
import { withReplicaFallback } from './lib/retry-on-replica.ts'
import { requireReadable, withLocksAndRetrieval } from './lib/await-retrieval.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Restores a base backup to a new instance and replays WAL up to the target. The report shows where replay stopped, and the commands that
 * copy tables back.
 */
export const pointInTimeRecovery = defineWorkflow('pointInTimeRecovery', {
  kind: 'pitr',
  execute(input, run) {
    const description = `point-in-time recovery of ${input.source}`
    run.phase('recover')
    return withLocksAndRetrieval(run, { resources: [`points/${input.source}`], operation: 'restore', wait: true, description }, () =>
      recover(run, input),
    )
  },
})

/** Selects the base backup and runs the point-in-time recovery. Falls back to a replica if the backup is damaged or unavailable. */
async function recover(run: Run, input: ParsedInput<'pointInTimeRecovery'>) {
  const { source, target } = input
  const { runId } = workflowInfo()
  const summary = JSON.stringify(target)
  const { host, worker, objectives } = await findRepositoryWorker(source, 'restore', input.scenario)
  const base = await worker.planRecovery({ source, target, repository: input.repository, switchWal: input.switchWal }, summary)
  await requireReadable({ source, ...base })
  run.warn(base.fallbackWarning)

  let attempts = 0
  const point = { source, id: base.id, repository: base.repository, isFixed: input.repository !== undefined }
  const { result, repository } = await withReplicaFallback(run, point, (repository) => {
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    const instance = `pitr-${runId.slice(-12)}${attempts++ || ''}`
    run.onRollback('discardInstance', () => cleanupWorker(host).discardInstance({ source, instance }))
    const request = { ...input, base, repository, instance, owner: getStartedBy() }
    return run.step('recoverToPoint', () => worker.recoverToPoint(request, summary), {
      detail: summary,
      describe: ({ stoppedAt: { time, lsn, sequence } }) => `stopped at ${sequence === undefined ? (time ?? lsn) : `event ${sequence}`}`,
    })
  })
  run.warn(...(result.warnings ?? []))
  const measurement = measureRestore(run, objectives, measureRestoreLoss(run, result.dataTime))
  return { ...result, repository, measurement, warnings: run.warnings }
}
