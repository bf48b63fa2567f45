/** The workflows that delete one recovery point, and place or release a hold on it. */
import { control, dataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { workflowFailure } from './lib/failure.ts'
import { requireNamedPoint } from './lib/retry-on-replica.ts'
import { withLocks } from './lib/with-locks.ts'

/**
 * Deletes one recovery point. Without `confirm`, waits for a confirmation first. The outcome is degraded if an object
 * lock prevents the deletion, or if a hold or a dependent backup is found only after the initial check.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is not the ID of the recovery point.
 * @throws POINT_PROTECTED if the initial check finds that the recovery point is on hold, is needed by another backup,
 *   or is the last verified recovery point.
 */
export const deleteRecoveryPoint = defineWorkflow('deleteRecoveryPoint', {
  kind: 'delete',
  async execute(input, run) {
    const { source, recoveryPoint: id, repository, confirm, requestedBy } = input
    let shownRepository: string | undefined
    const preview = async () => {
      const { ownRepository, ...shown } = await control.previewDeletion({ source, id, repository }, id)
      shownRepository ??= ownRepository
      return shown
    }
    if (!confirm) await awaitConfirmation(run, input, preview)
    else if (confirm !== id)
      throw workflowFailure(
        'CONFIRM_MISMATCH',
        `Cannot delete ${id}: the confirmation names another recovery point, ${confirm}`,
        {
          object: id,
          next: `holdfast point delete ${source} ${id}${repository === undefined ? '' : ` --repository ${repository}`}`,
        },
      )
    run.phase('retention')
    return withLocks(
      run,
      { resources: [`points/${source}`], operation: 'retention', description: `delete ${id}` },
      async () => {
        const { label, ownRepository, ...located } = await control.checkDeletable({ source, id, repository })
        const worker = located.pruneHost
          ? dataWorker(located.pruneHost, 'retention')
          : (await findRepositoryWorker(source, 'retention')).worker
        const point = { id, reason: `requested by ${requestedBy}`, label }
        const plan = {
          source,
          repository,
          ...located,
          ownRepository: shownRepository ?? ownRepository,
          keep: [],
          delete: [point],
          locked: [],
          held: [],
        }
        run.passPointOfNoReturn()
        const report = await run.step('delete', () => worker.deletePoints(plan, id))
        run.degradeIf(report.locked.length + report.held.length > 0 || report.withDependents !== undefined)
        return report
      },
    )
  },
})

/**
 * Places or releases a hold, which protects a recovery point from deletion. Holdfast also places a hold automatically
 * when a source suddenly shrinks, in case data was lost. `acceptShrink` confirms that the shrinkage was intended and
 * releases that hold.
 */
export const holdRecoveryPoint = defineWorkflow('holdRecoveryPoint', {
  kind: 'hold',
  lock: ({ source, recoveryPoint: id, repository }) => ({
    resources: [`points/${source}`],
    operation: 'verify',
    wait: true,
    description: `hold ${id}`,
    beforeWait: () => requireNamedPoint({ source, recoveryPoint: id, repository }),
  }),
  async execute({ recoveryPoint, acceptShrink, requestedBy: actor, ...input }) {
    const held = input.held && !acceptShrink
    await control.holdPoint({
      ...input,
      actor,
      id: recoveryPoint,
      held,
      acceptShrink: acceptShrink || undefined,
      at: new Date().toISOString(),
    })
    return {
      source: input.source,
      recoveryPoint,
      repository: input.repository,
      held,
      acceptShrink: acceptShrink || undefined,
    }
  },
})
